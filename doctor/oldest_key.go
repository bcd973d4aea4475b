package doctor

import (
	"encoding/json"
	"time"
)

// OldestKey compares the oldest key of a source with its idempotency.SourceConfig.RetryHorizon. If the key is younger,
// something may be deleting keys while their provider still retries. A new source looks the same, so that is not a finding.
//
// Check Problem before you rely on Age.
type OldestKey struct {
	// Source is the source's name.
	Source string

	// Age is the time since the key was claimed. It is zero if the source has no keys, or if there is a Problem.
	//
	// On PostgreSQL, it is the age of the key that expires first. That can be a younger key after the source's retention
	// was shortened, or if older keys have no expiry time.
	Age time.Duration

	// RetryHorizon is how long the source's provider retries.
	RetryHorizon time.Duration

	// Note explains an Age that is known and less than RetryHorizon, and says what to do. It is otherwise empty.
	Note string

	// Problem is the reason why the source was not checked, such as a query that timed out. It is otherwise empty.
	Problem string
}

// oldestKeyJSON has the names of the Prometheus metrics, like sourceJSON.
type oldestKeyJSON struct {
	Source       string   `json:"source"`
	Age          *float64 `json:"oldest_key_seconds"`
	RetryHorizon *float64 `json:"retry_horizon_seconds"`
	Note         string   `json:"note,omitempty"`
	Problem      string   `json:"problem,omitempty"`
}

// MarshalJSON writes durations as seconds, and an unknown age as null.
func (k OldestKey) MarshalJSON() ([]byte, error) {
	encoded := oldestKeyJSON{Source: k.Source, RetryHorizon: new(k.RetryHorizon.Seconds()), Note: k.Note, Problem: k.Problem}
	if k.Problem == "" {
		encoded.Age = new(k.Age.Seconds())
	}
	return json.Marshal(encoded)
}

// UnmarshalJSON is the inverse of MarshalJSON.
func (k *OldestKey) UnmarshalJSON(text []byte) error {
	var encoded oldestKeyJSON
	if err := json.Unmarshal(text, &encoded); err != nil {
		return err
	}
	*k = OldestKey{
		Source:       encoded.Source,
		Age:          fromSeconds(encoded.Age),
		RetryHorizon: fromSeconds(encoded.RetryHorizon),
		Note:         encoded.Note,
		Problem:      encoded.Problem,
	}
	return nil
}
