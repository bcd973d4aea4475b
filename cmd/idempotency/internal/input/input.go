// Package input reads files and streams into memory, up to a limit. It may import nothing else of this module.
package input

import (
	"fmt"
	"io"
	"os"

	"github.com/dustin/go-humanize"
)

// MaxBytes is the CLI's limit for one input. It equals the largest response that the library can store, and is ten times
// the largest payload of a webhook provider.
const MaxBytes = 256 << 20

// TooLargeError reports that an input exceeds its limit.
type TooLargeError struct {
	// Name describes the input, and is the subject of the message.
	Name  string
	Limit int64
}

func (e *TooLargeError) Error() string {
	return fmt.Sprintf("%s exceeds the limit of %s", e.Name, humanize.IBytes(uint64(e.Limit))) //nolint:gosec // A limit is positive.
}

// Read is [io.ReadAll], but returns a [TooLargeError] as soon as it has read more than limit bytes.
func Read(r io.Reader, name string, limit int64) ([]byte, error) {
	data, err := io.ReadAll(io.LimitReader(r, limit+1))
	if err != nil {
		return nil, err
	}
	if int64(len(data)) > limit {
		return nil, &TooLargeError{Name: name, Limit: limit}
	}
	return data, nil
}

// ReadPayloadFile is [Read] for a file, which may be a pipe. It rejects a regular file by its size, without reading it.
func ReadPayloadFile(path string, limit int64) ([]byte, error) {
	file, err := os.Open(path) //nolint:gosec // The user chooses the file.
	if err != nil {
		return nil, err
	}
	defer file.Close()
	name := path + ": the payload"
	if info, err := file.Stat(); err == nil && info.Size() > limit {
		return nil, &TooLargeError{Name: name, Limit: limit}
	}
	return Read(file, name, limit)
}
