package webui

import (
	"crypto/sha256"
	"net/url"
	"sync"
	"time"
)

// repeatWindow is how long after an action a repetition of its form gets the same result.
const repeatWindow = time.Minute

// submissions runs the action of a form only once. After a double click, a browser shows only the response to the second
// request, which would otherwise report what the first has left over.
type submissions struct {
	// actions maps the hash of a form to a func() (actionResult, error).
	actions sync.Map
}

// once calls run, or waits for the result of an earlier call with the same form. It forgets an action that has failed, so
// that the operator can repeat it.
func (s *submissions) once(form url.Values, run func() (actionResult, error)) (actionResult, error) {
	key := sha256.Sum256([]byte(form.Encode()))
	forget := func() { s.actions.Delete(key) }
	first, _ := s.actions.LoadOrStore(key, sync.OnceValues(func() (actionResult, error) {
		result, err := run()
		if err != nil {
			forget()
		} else {
			time.AfterFunc(repeatWindow, forget)
		}
		return result, err
	}))
	return first.(func() (actionResult, error))()
}
