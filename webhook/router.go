package webhook

import (
	"errors"
	"net/http"
	"runtime"
	"strings"
)

// A middleware keeps the answer that the handler gives to its http.ResponseWriter. The usual lines by which people put
// middleware of net/http into gin, Echo and Fiber let the answer, or the handler's failure, pass that writer by. Then
// an effect would be kept without its answer, or an answer without its effect. So all is undone at the first request,
// with a sentence that names the cure.

const routerAdvice = `; gin, Echo and Fiber need the lines of docs/handlers.md, "Routers"`

var (
	errResponseBypassed = errors.New("webhook: the handler's answer did not come through the middleware, so all is undone" + routerAdvice)
	errHandlerDeferred  = errors.New("webhook: the router runs the handler when the middleware has returned, outside of the transaction" + routerAdvice)
)

// bypassed reports whether a handler that has returned has answered past the recorder.
func (a *recorder) bypassed() bool {
	return written(a.w) && !a.written || !a.touched && !equalHeaders(a.w.Header(), a.outer)
}

// leftToRouter reports whether a router may still answer for the handler.
func (a *recorder) leftToRouter() bool { return !a.touched && a.router && !wrapsHandler() }

// written reports whether an answer has begun, as far as gin's writer and similar ones tell.
func written(w http.ResponseWriter) bool {
	router, ok := w.(interface{ Written() bool })
	return ok && router.Written()
}

// answersErrors reports whether a writer is of gin or Echo, which answer a handler's error when all middleware has
// returned. There a handler that has written nothing may have failed.
func answersErrors(w http.ResponseWriter) bool {
	_, gin := w.(interface{ WriteHeaderNow() })
	_, echo := w.(interface {
		Before(fn func())
		After(fn func())
	})
	return gin || echo
}

// wrapsHandler reports whether gin or Echo has called the middleware by WrapH, WrapF or WrapHandler. Then the handler
// is one for net/http, and its silence is a 200. Should these functions get other names, it is refused, and nothing is
// lost.
func wrapsHandler() bool {
	callers := make([]uintptr, 64)
	frames := runtime.CallersFrames(callers[:runtime.Callers(1, callers)])
	for {
		frame, more := frames.Next()
		for _, name := range []string{".WrapH.", ".WrapF.", ".WrapHandler."} { // behind another package if it was inlined there
			if strings.Contains(frame.Function, name) {
				return true
			}
		}
		if !more {
			return false
		}
	}
}
