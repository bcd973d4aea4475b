package migrations

import (
	"bufio"
	"bytes"
	"errors"
	"io"
	"os"
	"regexp"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

const (
	// scanBufferBytes is how much of an application's migration is in memory at a time. It may be a dump of any size.
	scanBufferBytes = 64 << 10

	// maxSuffixBytes is enough for what follows a marker or the keyword MODULUS.
	maxSuffixBytes = 64
)

// landmark is a text to search for, and an anchored pattern that must match what follows it.
type landmark struct {
	text   string
	suffix *regexp.Regexp
}

// scanFile searches a file for landmarks, each after the previous one. It returns the suffix of the last.
func scanFile(path string, landmarks ...landmark) (suffix string, found bool, err error) {
	file, err := os.Open(path) //nolint:gosec // The caller chose the directory.
	if err != nil {
		return "", false, err
	}
	defer file.Close()

	text := transform.NewReader(file, unicode.BOMOverride(transform.Nop)) // An editor may have saved the file as UTF-16.
	reader := bufio.NewReaderSize(text, scanBufferBytes)
	for _, l := range landmarks {
		suffix, err = l.find(reader)
		if err != nil {
			return "", false, ignoreEOF(err)
		}
	}
	return suffix, true, nil
}

// find returns the suffix of the landmark's next occurrence, or io.EOF.
func (l landmark) find(reader *bufio.Reader) (suffix string, err error) {
	for {
		if err := skipPast(reader, []byte(l.text)); err != nil {
			return "", err
		}
		following, err := reader.Peek(maxSuffixBytes)
		if ignoreEOF(err) != nil {
			return "", err
		}
		if l.suffix.Match(following) {
			return string(l.suffix.Find(following)), nil
		}
	}
}

// skipPast advances to the end of the next occurrence of text. It returns io.EOF if there is none.
func skipPast(reader *bufio.Reader, text []byte) error {
	for {
		buffered, err := reader.Peek(reader.Size())
		if i := bytes.Index(buffered, text); i >= 0 {
			_, err := reader.Discard(i + len(text))
			return err
		}
		if err != nil {
			return err
		}
		// The end of the buffer may be the start of the text.
		if _, err := reader.Discard(len(buffered) - len(text)); err != nil {
			return err
		}
	}
}

func ignoreEOF(err error) error {
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}
