package lineage

import (
	"context"
	"net/http"
	"testing"
	"time"
)

type (
	embedding struct{ context.Context }

	hidden = context.Context
	opaque struct{ hidden }
)

func TestUnrelatedTo(t *testing.T) {
	t.Parallel()
	value := func(parent context.Context) context.Context { return context.WithValue(parent, probeKey{}, 1) }
	connection := func(parent context.Context) context.Context {
		return context.WithValue(parent, http.LocalAddrContextKey, 1)
	}
	timeout := func(parent context.Context) context.Context {
		ctx, cancel := context.WithTimeout(parent, time.Hour)
		t.Cleanup(cancel)
		return ctx
	}
	background := context.Background()
	app := value(background)
	shared := connection(app)
	request := timeout(shared)
	for name, test := range map[string]struct {
		caller, statement context.Context
		want              bool
	}{
		"Background":                      {request, background, false},
		"TODO with a timeout":             {request, timeout(context.TODO()), false},
		"the caller's":                    {request, request, false},
		"derived from the caller's":       {request, value(context.WithoutCancel(request)), false},
		"ancestor of the caller's":        {value(request), timeout(request), false},
		"sibling of the caller's timeout": {timeout(request), value(request), false},
		"unknown type":                    {request, value(opaque{request}), false},
		"caller of an unknown type":       {opaque{request}, request, false},
		"own values":                      {request, value(background), true},
		"caller without a context":        {background, value(background), true},
		"sibling with own values":         {value(app), value(app), true},
		"another connection":              {request, timeout(connection(app)), true},
		"another stream":                  {request, timeout(shared), true},
		"request on the caller's base":    {app, request, true},
		"wrapped":                         {&embedding{request}, context.WithoutCancel(embedding{value(background)}), true},
	} {
		if got := Of(test.statement).UnrelatedTo(Of(test.caller)); got != test.want {
			t.Errorf("%s: got %v", name, got)
		}
	}
}
