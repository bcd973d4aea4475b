package input

import (
	"crypto/rand"
	"errors"
	"os"
	"path/filepath"
	"testing"
)

func TestReadStopsAnEndlessStream(t *testing.T) {
	t.Parallel()
	_, err := Read(rand.Reader, "standard input", 16<<10)
	if err == nil || err.Error() != "standard input exceeds the limit of 16 KiB" {
		t.Errorf("got %v, want an error with the input and its limit", err)
	}
}

func TestLimitIsInclusive(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "event.json")
	if err := os.WriteFile(path, []byte("1234"), 0o600); err != nil {
		t.Fatal(err)
	}
	if got, err := ReadPayloadFile(path, 4); string(got) != "1234" || err != nil {
		t.Errorf("at the limit: got %q and %v, want the file", got, err)
	}
	var tooLarge *TooLargeError
	if _, err := ReadPayloadFile(path, 3); !errors.As(err, &tooLarge) || tooLarge.Name != path+": the payload" {
		t.Errorf("over the limit: got %v, want an error that names the file", err)
	}
}
