package idempotencygrpc_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
)

// rawLogger records what a logger receives, without formatting it.
type rawLogger struct {
	logger.Interface

	messages, arguments string
}

func (l *rawLogger) Warn(ctx context.Context, message string, args ...any) {
	l.Error(ctx, message, args...)
}

func (l *rawLogger) Error(_ context.Context, message string, args ...any) {
	l.messages += message + "\n"
	l.arguments += fmt.Sprint(args...)
}

func fails(context.Context, any) (any, error) { return nil, errors.New("declined") }

func TestLoggerGetsWholeMessagesWithoutAPanicsValue(t *testing.T) {
	t.Parallel()
	s := newShop(t, idempotency.Config{Observe: func(context.Context, idempotency.Observation) { panic("secret") }})
	raw := &rawLogger{Interface: logger.Discard}
	s.db = s.db.Session(&gorm.Session{Logger: raw})
	for _, key := range []string{"", "k", "100%"} {
		_, _ = intercept(s.interceptor(), key, tea(), fails)
	}
	for _, want := range []string{"idempotencygrpc: Config.Observe panicked with a string", "metadata is empty", `k" of source "grpc"`, `%" of source "grpc"`} {
		if !strings.Contains(raw.messages, want) {
			t.Errorf("got the messages %q, want %q", raw.messages, want)
		}
	}
	if strings.Contains(raw.messages+raw.arguments, "secret") {
		t.Errorf("the logger got the panic's value: %q, %q", raw.messages, raw.arguments)
	}
}

func TestPercentSignIsNotFormattedTwice(t *testing.T) {
	t.Parallel()
	s := newShop(t, idempotency.Config{})
	_, _ = intercept(s.interceptor(), "100%d", tea(), fails)
	s.requireLogged(`100%d" of source "grpc": returned Unknown: rolled back because the handler returned an error` + "\n")
}
