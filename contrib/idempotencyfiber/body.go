package idempotencyfiber

import (
	"bytes"
	"errors"
	"io"
	"maps"
	"mime/multipart"
	"slices"
	"sync"

	"github.com/gofiber/fiber/v3"
)

// requestBody reads the body of a Fiber request as it was received, without decompressing it. It does nothing until the
// first Read, so a request that the middleware passes through keeps its stream.
type requestBody struct {
	c fiber.Ctx

	// reader is nil until the first Read.
	reader io.Reader

	// streamed holds what has been read from the request's stream, if Fiber's StreamRequestBody is set.
	streamed bytes.Buffer

	// drained is true once the body has been read to its end.
	drained bool

	// form is the output of encoder, which encodes a parsed form only as far as it is read. It is nil for other bodies.
	form    *io.PipeReader
	encoder sync.WaitGroup
}

func (b *requestBody) Read(p []byte) (int, error) {
	if b.reader == nil {
		reader, err := b.open()
		if err != nil {
			return 0, err
		}
		b.reader = reader
	}
	n, err := b.reader.Read(p)
	b.drained = errors.Is(err, io.EOF)
	return n, err
}

func (b *requestBody) open() (io.Reader, error) {
	request := b.c.Request()
	if request.IsBodyStream() {
		return io.TeeReader(request.BodyStream(), &b.streamed), nil
	}
	boundary := string(request.Header.MultipartFormBoundary())
	isCompressed := len(request.Header.ContentEncoding()) > 0
	if boundary == "" || isCompressed || b.c.App().Config().DisablePreParseMultipartForm {
		return bytes.NewReader(request.Body()), nil
	}
	// Fiber has parsed the form and discarded its bytes. Body would encode the fields in random order, so a retry would
	// look like a different request.
	form, err := b.c.MultipartForm()
	if err != nil {
		return nil, err
	}
	reader, writer := io.Pipe()
	b.form = reader
	b.encoder.Go(func() { writer.CloseWithError(encodeForm(writer, form, boundary)) })
	return reader, nil
}

// release stops reading from the request, which Fiber will reuse.
func (b *requestBody) release() {
	if b.form != nil {
		_ = b.form.Close()
		b.encoder.Wait()
	}
}

// restoreStream gives the handler a new stream if the middleware has consumed the request's.
func (b *requestBody) restoreStream() {
	if b.drained && b.c.Request().IsBodyStream() {
		b.c.Request().SetBodyStream(&b.streamed, b.streamed.Len())
	}
}

// hasUnreadStream reports whether part of the body may still be on the connection.
func (b *requestBody) hasUnreadStream() bool {
	return !b.drained && b.c.Request().IsBodyStream()
}

// encodeForm encodes a form with its fields, and then its files, sorted by name. Stored digests depend on this order.
func encodeForm(w io.Writer, form *multipart.Form, boundary string) error {
	writer := multipart.NewWriter(w)
	if err := writer.SetBoundary(boundary); err != nil {
		return err
	}
	for _, name := range slices.Sorted(maps.Keys(form.Value)) {
		for _, value := range form.Value[name] {
			if err := writer.WriteField(name, value); err != nil {
				return err
			}
		}
	}
	for _, name := range slices.Sorted(maps.Keys(form.File)) {
		for _, file := range form.File[name] {
			if err := encodeFile(writer, file); err != nil {
				return err
			}
		}
	}
	return writer.Close()
}

func encodeFile(writer *multipart.Writer, file *multipart.FileHeader) error {
	part, err := writer.CreatePart(file.Header)
	if err != nil {
		return err
	}
	content, err := file.Open()
	if err != nil {
		return err
	}
	_, err = io.Copy(part, content)
	return errors.Join(err, content.Close())
}
