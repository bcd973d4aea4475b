package gormtest

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"

	"github.com/gorm-idempotency/idempotency/internal/tooling/pgserver"
	"github.com/gorm-idempotency/idempotency/internal/tooling/pgtemplate"
)

// dsnVariable is the environment variable that selects the server. If it is empty, a local server is started.
const dsnVariable = "IDEMPOTENCY_TEST_DSN"

// sharedTemplate returns the template for all tests in the process. If there is no server, every test gets the same error.
var sharedTemplate = sync.OnceValues(func() (*pgtemplate.Template, error) {
	configured := os.Getenv(dsnVariable)
	if configured != "" {
		return openTemplate(configured)
	}
	local, err := pgserver.Start(context.Background(), pgserver.Options{
		Tell: func(what string) { fmt.Fprintln(os.Stderr, "gormtest:", what) },
	})
	switch {
	case errors.Is(err, pgserver.ErrNoPrograms), errors.Is(err, pgserver.ErrUnsupported):
		return nil, fmt.Errorf("%w in %s", err, dsnVariable) // This completes the text of those errors.
	case err != nil:
		return nil, err
	}
	return openTemplate(local.DSN("postgres"))
})

func openTemplate(serverDSN string) (*pgtemplate.Template, error) {
	const maxIdle = 0 // Nothing could close a connection after the last test.
	template, err := pgtemplate.Open(serverDSN, maxIdle)
	if err != nil {
		return nil, fmt.Errorf("prepare the test server (%s): %w", dsnVariable, err)
	}
	return template, nil
}
