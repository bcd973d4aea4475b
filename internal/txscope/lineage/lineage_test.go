package lineage

import (
	"context"
	"net/http"
	"testing"
	"time"
)

type (
	// embedding is a custom context whose parent can be found.
	embedding struct{ context.Context }

	hidden = context.Context
	// opaque is a custom context whose parent cannot be found, because its field is not named Context.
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
		caller    context.Context
		statement context.Context
		want      bool
	}{
		"Background":                      {caller: request, statement: background, want: false},
		"TODO with a timeout":             {caller: request, statement: timeout(context.TODO()), want: false},
		"the caller's":                    {caller: request, statement: request, want: false},
		"derived from the caller's":       {caller: request, statement: value(context.WithoutCancel(request)), want: false},
		"ancestor of the caller's":        {caller: value(request), statement: timeout(request), want: false},
		"sibling of the caller's timeout": {caller: timeout(request), statement: value(request), want: false},
		"unknown type":                    {caller: request, statement: value(opaque{request}), want: false},
		"caller of an unknown type":       {caller: opaque{request}, statement: request, want: false},
		"sibling that ends with it":       {caller: value(request), statement: value(request), want: false},
		"sibling of a detached caller":    {caller: timeout(context.WithoutCancel(value(request))), statement: value(request), want: false},
		"sibling that outlasts it":        {caller: value(request), statement: value(context.WithoutCancel(request)), want: true},
		"base of a detached caller":       {caller: context.WithoutCancel(timeout(value(request))), statement: value(request), want: true},
		"own values":                      {caller: request, statement: value(background), want: true},
		"caller without a context":        {caller: background, statement: value(background), want: true},
		"sibling with own values":         {caller: value(app), statement: value(app), want: true},
		"another connection":              {caller: request, statement: timeout(connection(app)), want: true},
		"another stream":                  {caller: request, statement: timeout(shared), want: true},
		"request on the caller's base":    {caller: app, statement: request, want: true},
		"wrapped":                         {caller: &embedding{request}, statement: context.WithoutCancel(embedding{value(background)}), want: true},
	} {
		if got := Of(test.statement).UnrelatedTo(Of(test.caller)); got != test.want {
			t.Errorf("%s: UnrelatedTo: got %v, want %v", name, got, test.want)
		}
	}
}
