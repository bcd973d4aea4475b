package migrations

import (
	"bufio"
	"bytes"
	"errors"
	"io"
	"os"
)

const (
	// scanBufferBytes is how much of an application's migration is in memory at a time. It may be a dump of any size.
	scanBufferBytes = 64 << 10

	// excerptBytes is enough for what follows a marker or the keyword MODULUS.
	excerptBytes = 64
)

// scanFile searches a file for several texts, each after the previous one. It returns an excerpt of what follows the last.
func scanFile(path string, texts ...string) (excerpt string, found bool, err error) {
	file, err := os.Open(path) //nolint:gosec // The caller chose the directory.
	if err != nil {
		return "", false, err
	}
	defer file.Close()

	reader := bufio.NewReaderSize(file, scanBufferBytes)
	for _, text := range texts {
		if err := skipPast(reader, []byte(text)); err != nil {
			return "", false, ignoreEOF(err)
		}
	}
	following, err := reader.Peek(excerptBytes)
	return string(following), true, ignoreEOF(err)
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
