package webhook

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"testing"
)

func TestSecretsAreRecognizedByName(t *testing.T) {
	t.Parallel()
	secrets := []string{
		"Authorization", "X-Gitlab-Token", "X-Api-Key", "apiKey", "verif-hash", "X-Auth", "hub.sig", "hubSig", "userPass", "basicAuth",
		"code", "KEY", "Referer", "X-Original-Url",
	}
	others := []string{
		"X-Github-Event", "X-Event-Key", "Idempotency-Key", "I-Twilio-Idempotency-Token", "Author", "ErrorCode", "signup", "Content-Type",
	}
	for _, name := range secrets {
		if !isSecretName(name) {
			t.Errorf("%s would be stored, want it removed", name)
		}
	}
	for _, name := range others {
		if isSecretName(name) {
			t.Errorf("%s would be removed, want it stored", name)
		}
	}
}

func TestStoredURLHasNoSecrets(t *testing.T) {
	t.Parallel()
	var got string
	mux := http.NewServeMux()
	mux.HandleFunc("/hooks/{tenant}/{token}", func(_ http.ResponseWriter, r *http.Request) { got = urlWithoutSecrets(r).String() })
	r := httptest.NewRequest(http.MethodPost, "https://user:hunter2@example.com/hooks/acme/hunter%32?b=2&%74oken=hunter2&a=1", nil)
	mux.ServeHTTP(httptest.NewRecorder(), r)
	if want := "https://example.com/hooks/acme/-?b=2&%74oken=&a=1"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

// Without that header, a worker would not find the key of an event that an earlier version has processed.
func TestEventIsNotStoredWithoutTheHeaderOfItsEarlierID(t *testing.T) {
	t.Parallel()
	const name = "X-Delivery-Token"
	sender := Sender{EarlierID: HeaderID(name)}
	r := httptest.NewRequest(http.MethodPost, "/", nil)
	r.Header.Set(name, "1")
	event := Event{Header: r.Header, URL: r.URL}
	if _, err := sender.storableEvent(r, event); !errors.Is(err, errEarlierIDRemoved) {
		t.Errorf("got %v, want %v", err, errEarlierIDRemoved)
	}

	sender.BeforeStore = func(r *http.Request, event *Event) { event.Header.Set(name, r.Header.Get(name)) }
	if _, err := sender.storableEvent(r, event); err != nil {
		t.Errorf("got %v after BeforeStore has restored the header, want nil", err)
	}
}
