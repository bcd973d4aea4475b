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

	// maxSuffixBytes is enough for the rest of a marker with the longest names.
	maxSuffixBytes = 256
)

// landmark is a text to search for, and an anchored pattern that must match what follows it.
type landmark struct {
	text   string
	suffix *regexp.Regexp
}

// scanFile searches a file for landmarks, each after the previous one. It returns the suffix of each occurrence of the last.
func scanFile(path string, landmarks ...landmark) (suffixes []string, err error) {
	file, err := os.Open(path) //nolint:gosec // The caller chose the directory.
	if err != nil {
		return nil, err
	}
	defer file.Close()

	text := transform.NewReader(file, unicode.BOMOverride(transform.Nop)) // An editor may have saved the file as UTF-16.
	reader := bufio.NewReaderSize(text, scanBufferBytes)
	for {
		suffix, err := landmarks[0].find(reader)
		switch {
		case err != nil:
			return suffixes, ignoreEOF(err)
		case len(landmarks) > 1:
			landmarks = landmarks[1:]
		default:
			suffixes = append(suffixes, suffix)
		}
	}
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
