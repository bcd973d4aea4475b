package idempotencyfiber

import (
	"bytes"
	"net/http"
	"slices"

	"github.com/gofiber/fiber/v3"
)

// responseBuffer is the http.ResponseWriter that receives the middleware's response.
type responseBuffer struct {
	header http.Header
	body   bytes.Buffer

	// status is 0 until the middleware responds.
	status int
}

func (b *responseBuffer) Header() http.Header { return b.header }

func (b *responseBuffer) WriteHeader(status int) {
	if b.status == 0 {
		b.status = status
	}
}

func (b *responseBuffer) Write(data []byte) (int, error) {
	b.WriteHeader(http.StatusOK)
	return b.body.Write(data)
}

// keepChanges adopts the headers that differ between before and after.
func (b *responseBuffer) keepChanges(before, after http.Header) {
	for _, header := range []http.Header{before, after} {
		for name := range header {
			if !slices.Equal(before[name], after[name]) {
				b.header[name] = after[name]
			}
		}
	}
}

// copyTo replaces c's response.
func (b *responseBuffer) copyTo(c fiber.Ctx) {
	setResponseHeader(c, b.header)
	c.Response().SetStatusCode(b.status)
	c.Response().SetBody(b.body.Bytes())
}

// responseHeader returns a copy of the headers that have been set on c's response. It omits the default Content-Type,
// so that the middleware can tell whether a handler has set one.
func responseHeader(c fiber.Ctx) http.Header {
	source := &c.Response().Header
	source.SetNoDefaultContentType(true)
	defer source.SetNoDefaultContentType(c.App().Config().DisableDefaultContentType)

	header := http.Header{}
	for name, value := range source.All() {
		key := string(name) // Add would canonicalize it, even with DisableHeaderNormalizing.
		header[key] = append(header[key], string(value))
	}
	return header
}

// setResponseHeader makes the headers of c's response equal to header.
func setResponseHeader(c fiber.Ctx, header http.Header) {
	target := &c.Response().Header
	current := responseHeader(c)
	for name, values := range current {
		if !slices.Equal(values, header[name]) {
			target.Del(name)
		}
	}
	for name, values := range header {
		if slices.Equal(values, current[name]) {
			continue
		}
		for _, value := range values {
			target.Add(name, value)
		}
	}
}
