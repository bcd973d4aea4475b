package install

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// shell runs commands in a directory, with additional environment variables.
type shell struct {
	t   *testing.T
	dir string
	env []string
}

// run returns a command's standard output, without surrounding space. It fails the test if the command fails.
func (s shell) run(name string, args ...string) string {
	s.t.Helper()
	return s.runContext(s.t.Context(), name, args...)
}

func (s shell) runContext(ctx context.Context, name string, args ...string) string {
	s.t.Helper()
	var stderr strings.Builder
	command := s.command(ctx, name, args...)
	command.Stderr = &stderr
	stdout, err := command.Output()
	if err != nil {
		s.t.Fatalf("%s %s: %v\n%s%s", name, strings.Join(args, " "), err, stdout, &stderr)
	}
	return strings.TrimSpace(string(stdout))
}

func (s shell) command(ctx context.Context, name string, args ...string) *exec.Cmd {
	command := exec.CommandContext(ctx, name, args...)
	command.Dir = s.dir
	command.Env = append(command.Environ(), s.env...)
	return command
}

func (s shell) write(name, content string) {
	s.t.Helper()
	requireNoError(s.t, os.WriteFile(filepath.Join(s.dir, name), []byte(content), 0o600))
}

func requireNoError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
