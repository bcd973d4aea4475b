package gormtest

import (
	"testing"
	"time"
)

func TestOverlapLimitsTheHold(t *testing.T) {
	t.Parallel()
	const timeout = time.Minute
	for name, c := range map[string]struct{ handlerTimeout, wantLimit time.Duration }{
		"no handler timeout":    {wantLimit: timeout + idleLimit},
		"short handler timeout": {handlerTimeout: 10 * time.Second, wantLimit: 5 * time.Second},
		"long handler timeout":  {handlerTimeout: time.Hour, wantLimit: timeout + idleLimit},
	} {
		o := &overlap{timeout: timeout, handlerTimeout: c.handlerTimeout}
		if o.hasHeldTooLong(c.wantLimit) {
			t.Errorf("%s: the hold ends before %v", name, c.wantLimit)
		}
		if !o.hasHeldTooLong(c.wantLimit + time.Millisecond) {
			t.Errorf("%s: the hold continues after %v", name, c.wantLimit)
		}
	}
}
