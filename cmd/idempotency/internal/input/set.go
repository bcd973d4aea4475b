package input

import (
	"bytes"
	"io"
	"slices"
	"strings"
	"sync"
)

const chunkSize = 64 << 10

// Set reads streams concurrently, and limits the total size of their distinct contents. Equal streams share their memory
// even while they are read, so a Set keeps at most twice its limit, and no stream waits for another to end.
type Set struct {
	name  string
	limit int64

	mu           sync.Mutex
	chunks       map[chunk]*chunk
	chunkBytes   int64
	contents     map[*chunk]string // The key is the last chunk.
	contentBytes int64
}

// chunk is a part of a stream. Streams share their chunks up to the first one that differs.
type chunk struct {
	previous *chunk
	data     string
}

// NewSet returns an empty Set. The name describes the total in a [TooLargeError].
func NewSet(name string, limit int64) *Set {
	return &Set{name: name, limit: limit, chunks: map[chunk]*chunk{}, contents: map[*chunk]string{}}
}

// Read returns the content of r, or a [TooLargeError] if the set would exceed its limit.
func (s *Set) Read(r io.Reader) (string, error) {
	var buffer bytes.Buffer
	var last *chunk
	for {
		buffer.Reset()
		n, err := buffer.ReadFrom(io.LimitReader(r, chunkSize))
		if err != nil {
			return "", err
		}
		last, err = s.addChunk(chunk{previous: last, data: buffer.String()})
		if err != nil {
			return "", err
		}
		if n < chunkSize {
			return s.addContent(last)
		}
	}
}

// addChunk returns the set's only copy of c.
func (s *Set) addChunk(c chunk) (*chunk, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if known, ok := s.chunks[c]; ok {
		return known, nil
	}
	s.chunkBytes += int64(len(c.data))
	if s.chunkBytes > s.limit {
		return nil, &TooLargeError{Name: s.name, Limit: s.limit}
	}
	s.chunks[c] = &c
	return &c, nil
}

// addContent returns the set's only copy of the stream that ends with last.
func (s *Set) addContent(last *chunk) (string, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if known, ok := s.contents[last]; ok {
		return known, nil
	}
	var parts []string
	for c := last; c != nil; c = c.previous {
		parts = append(parts, c.data)
		s.contentBytes += int64(len(c.data))
	}
	if s.contentBytes > s.limit {
		return "", &TooLargeError{Name: s.name, Limit: s.limit}
	}
	slices.Reverse(parts)
	s.contents[last] = strings.Join(parts, "")
	return s.contents[last], nil
}
