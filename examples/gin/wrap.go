package main

import (
	"context"
	"net/http"
	"reflect"

	"github.com/gin-gonic/gin"
)

// wrap adapts net/http middleware that must see the handler's response.
func wrap(middleware func(http.Handler) http.Handler) gin.HandlerFunc {
	engine := gin.New()
	var protect gin.HandlerFunc
	protect = func(c *gin.Context) {
		if c.FullPath() != "" && reflect.ValueOf(c.Handler()).Pointer() == reflect.ValueOf(protect).Pointer() {
			panic("wrap comes before the handler: behind it nothing is protected")
		}
		writer := c.Writer
		request := c.Request
		// Restore them on a panic too, for the recovery middleware.
		defer func() {
			c.Writer = writer
			c.Request = request
		}()
		middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			// Wrap w in gin's own writer.
			c.Writer = gin.CreateTestContextOnly(w, engine).Writer
			c.Request = r
			c.Next()
			if len(c.Errors) > 0 && !c.Writer.Written() { // An outer middleware will write the error response.
				c.Status(http.StatusInternalServerError)
			}
			c.Writer.WriteHeaderNow()
		})).ServeHTTP(writer, request.WithContext(context.WithValue(request.Context(), ginContext{}, c)))
		c.Abort() // The handler has either run already or must not run.
	}
	return protect
}

// ginContext is the key under which a request's context stores gin's context.
type ginContext struct{}

// customer returns the customer that authenticate identified.
func customer(r *http.Request) string {
	c, wrapped := r.Context().Value(ginContext{}).(*gin.Context)
	if !wrapped {
		panic("customer needs middleware that is in wrap")
	}
	return c.GetString("customer")
}
