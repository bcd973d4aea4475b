package input

import (
	"crypto/rand"
	"errors"
	"io"
	"strings"
	"sync"
	"testing"
	"testing/iotest"
)

func TestSetReturnsEachContent(t *testing.T) {
	t.Parallel()
	a := strings.Repeat("a", chunkSize)
	b := strings.Repeat("b", chunkSize)
	set := NewSet("the total", MaxBytes)
	for i, want := range []string{"", "x", a[1:], a, a + "x", b + "x", a + b, b + a, a + a, a, ""} {
		if got, err := set.Read(iotest.HalfReader(strings.NewReader(want))); got != want || err != nil {
			t.Errorf("stream %d: got %d bytes and %v, want its content of %d bytes", i, len(got), err, len(want))
		}
	}
}

func TestSetCountsEqualStreamsOnce(t *testing.T) {
	t.Parallel()
	want := strings.Repeat("abc", chunkSize)
	set := NewSet("the total", int64(len(want)))
	var wg sync.WaitGroup
	for range 10 {
		wg.Go(func() {
			if got, err := set.Read(strings.NewReader(want)); got != want || err != nil {
				t.Errorf("got %d bytes and %v, want the content", len(got), err)
			}
		})
	}
	wg.Wait()
	var tooLarge *TooLargeError
	if _, err := set.Read(strings.NewReader(want[:chunkSize])); !errors.As(err, &tooLarge) {
		t.Errorf("got %v, want a TooLargeError, because a prefix is a distinct content", err)
	}
}

func TestSetStopsReadingAtItsLimit(t *testing.T) {
	t.Parallel()
	stream := io.MultiReader(io.LimitReader(rand.Reader, 2*chunkSize), iotest.ErrReader(errors.New("read too far")))
	var tooLarge *TooLargeError
	if _, err := NewSet("the total", chunkSize).Read(stream); !errors.As(err, &tooLarge) {
		t.Errorf("got %v, want a TooLargeError", err)
	}
}

func TestSetReportsATruncatedStream(t *testing.T) {
	t.Parallel()
	stream := io.MultiReader(strings.NewReader("start"), iotest.ErrReader(io.ErrUnexpectedEOF))
	if _, err := NewSet("the total", MaxBytes).Read(stream); !errors.Is(err, io.ErrUnexpectedEOF) {
		t.Errorf("got %v, want the error of the stream", err)
	}
}
