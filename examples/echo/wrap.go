package main

import (
	"context"
	"net/http"

	"github.com/labstack/echo/v5"
)

// wrap adapts net/http middleware that must see the handler's response, including error responses.
func wrap(middleware func(http.Handler) http.Handler) echo.MiddlewareFunc {
	return func(next echo.HandlerFunc) echo.HandlerFunc {
		return func(c *echo.Context) (err error) {
			request := c.Request()
			response := c.Response()
			defer func() { // Restore them on a panic too, for the recovery middleware.
				c.SetRequest(request)
				c.SetResponse(response)
			}()
			middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				captured := echo.NewResponse(w, c.Logger())
				c.SetRequest(r)
				c.SetResponse(captured)
				if err = next(c); err != nil {
					c.Echo().HTTPErrorHandler(c, err) // Echo would do this after all middleware, which is too late.
				} else if !captured.Committed {
					captured.WriteHeader(http.StatusOK) // A handler that writes nothing has succeeded.
				}
			})).ServeHTTP(response, request.WithContext(context.WithValue(request.Context(), echoContext{}, c)))
			return err // The response has been written. The error is only for logging middleware.
		}
	}
}

// echoContext is the key under which a request's context stores Echo's context.
type echoContext struct{}

// customer returns the customer that authenticate identified.
func customer(r *http.Request) string {
	name, _ := r.Context().Value(echoContext{}).(*echo.Context).Get("customer").(string)
	return name
}
