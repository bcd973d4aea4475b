package main

import (
	"context"
	"net/http"
	"net/http/httptest"

	"github.com/gofiber/fiber/v3"
	"github.com/gofiber/fiber/v3/middleware/adaptor"
)

// wrap adapts net/http middleware that must see the handler's response, including error responses.
func wrap(middleware func(http.Handler) http.Handler) fiber.Handler {
	return func(c fiber.Ctx) error {
		request, err := adaptor.ConvertRequest(c, true)
		if err != nil {
			return err
		}
		outer := c.Context()
		defer c.SetContext(outer)
		recorder := httptest.NewRecorder()
		copyHeader(recorder.Header(), c) // Keep the headers that other middleware has set.
		middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			c.SetContext(r.Context())
			if err := c.Next(); err != nil {
				_ = c.App().ErrorHandler(c, err) // Fiber would do this after all middleware, which is too late.
			}
			copyHeader(w.Header(), c)
			w.WriteHeader(c.Response().StatusCode())
			_, _ = w.Write(c.Response().Body())
		})).ServeHTTP(recorder, request.WithContext(context.WithValue(outer, fiberContext{}, c)))
		c.Response().Reset()
		for name, values := range recorder.Header() {
			for _, value := range values {
				c.Response().Header.Add(name, value)
			}
		}
		return c.Status(recorder.Code).Send(recorder.Body.Bytes())
	}
}

func copyHeader(header http.Header, c fiber.Ctx) {
	clear(header)
	for name, value := range c.Response().Header.All() {
		header.Add(string(name), string(value))
	}
}

// fiberContext is the key under which a request's context stores Fiber's context.
type fiberContext struct{}

// customer returns the customer that authenticate identified.
func customer(r *http.Request) string {
	return fiber.Locals[string](r.Context().Value(fiberContext{}).(fiber.Ctx), "customer")
}
