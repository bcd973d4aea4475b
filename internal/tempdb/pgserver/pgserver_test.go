//go:build unix

package pgserver

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func TestStartHonorsContext(t *testing.T) {
	silent := filepath.Join(t.TempDir(), "silent")
	must(t, os.WriteFile(silent, []byte("#!/bin/sh\nwhile read -r line; do :; done\n"), 0o700))
	t.Setenv(supervisorEnv, silent)
	ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	if _, err := Start(ctx, Options{}); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("got %v, want context.DeadlineExceeded", err)
	}
}

func TestSetupErrorsNameTheCauseAndTheFix(t *testing.T) {
	file := filepath.Join(t.TempDir(), "file")
	must(t, os.WriteFile(file, nil, 0o600))
	tests := map[string]struct {
		env   map[string]string
		cause string
		fix   string
	}{
		"no home directory": {env: map[string]string{"HOME": ""}, cause: "$HOME", fix: "set HOME"},
		"unusable cache":    {env: map[string]string{"HOME": file}, cause: "not a directory", fix: "writable"},
		"Go is missing":     {env: map[string]string{"PATH": t.TempDir()}, cause: "executable file not found", fix: "install Go"},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			t.Setenv(supervisorEnv, "")
			t.Setenv("XDG_CACHE_HOME", "")
			t.Setenv("HOME", t.TempDir())
			for variable, value := range test.env {
				t.Setenv(variable, value)
			}
			_, err := Start(t.Context(), Options{})
			for _, want := range []string{test.cause, test.fix, supervisorEnv} {
				if !strings.Contains(fmt.Sprint(err), want) {
					t.Errorf("got %v, want an error containing %q", err, want)
				}
			}
		})
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
