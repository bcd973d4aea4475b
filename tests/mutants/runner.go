package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"time"
)

// workers is the number of mutants that are tested concurrently.
const workers = 2

// Patterns in the output of go test.
var (
	buildFailure = regexp.MustCompile(`(?m)^FAIL\s.*\[(build|setup) failed\]$`)
	testFailure  = regexp.MustCompile(`(?m)^--- FAIL: (\S+)`)
	crash        = regexp.MustCompile(`(?m)^(panic|fatal error): .*`) // A test timeout is a panic too.
)

// runner tests mutants and prints a line for each.
type runner struct {
	// root is the absolute path of the repository.
	root string
	out  io.Writer
	// allTests makes the runner ignore the test names of the mutants, and run their whole packages.
	allTests bool
}

// run returns an error unless the tests pass without a mutation and kill every mutant.
func (r runner) run(ctx context.Context, mutants []mutant) error {
	var valid []mutant
	for _, m := range mutants {
		if err := m.validate(r.root); err != nil {
			r.report(m, 0, "OUT OF DATE: "+err.Error())
			continue
		}
		valid = append(valid, m)
	}
	if err := r.checkBaseline(ctx, valid); err != nil {
		return err
	}
	killed := r.killAll(ctx, valid)
	if killed < len(mutants) {
		return fmt.Errorf("only %d of %d mutants were killed", killed, len(mutants))
	}
	fmt.Fprintf(r.out, "%d of %d mutants were killed\n", killed, len(mutants))
	return nil
}

// checkBaseline runs the mutants' tests without a mutation. A test that always fails would kill every mutant.
func (r runner) checkBaseline(ctx context.Context, mutants []mutant) error {
	tests := make(map[suite][]string)
	for _, m := range mutants {
		tests[m.suite()] = append(tests[m.suite()], m.tests...)
	}
	for s, names := range tests {
		if log, err := r.goTest(ctx, s, names); err != nil {
			return fmt.Errorf("the tests in %s fail without a mutation: %w\n%s", s.pkg, err, log)
		}
	}
	return nil
}

// killAll tests the mutants concurrently, and returns how many were killed.
func (r runner) killAll(ctx context.Context, mutants []mutant) int {
	var (
		mu     sync.Mutex // guards killed and r.out
		killed int
		group  sync.WaitGroup
	)
	queue := make(chan mutant)
	for range workers {
		group.Go(func() {
			for m := range queue {
				start := time.Now()
				killer, err := r.kill(ctx, m)

				mu.Lock()
				if err != nil {
					r.report(m, time.Since(start), err.Error())
				} else {
					r.report(m, time.Since(start), "killed by "+killer)
					killed++
				}
				mu.Unlock()
			}
		})
	}
	for _, m := range mutants {
		if ctx.Err() != nil {
			break
		}
		queue <- m
	}
	close(queue)
	group.Wait()
	return killed
}

// kill runs the tests with the mutation applied. It returns the failed test or the panic that killed the mutant, or an
// error if nothing did.
func (r runner) kill(ctx context.Context, m mutant) (string, error) {
	dir, err := os.MkdirTemp("", "mutant")
	if err != nil {
		return "", err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	overlay, err := r.writeOverlay(dir, m)
	if err != nil {
		return "", err
	}

	log, err := r.goTest(ctx, m.suite(), m.tests, "-overlay", overlay)
	if err == nil {
		return "", fmt.Errorf("SURVIVED: %s: %q", m.file, m.old)
	}
	if buildFailure.MatchString(log) {
		return "", fmt.Errorf("DOES NOT COMPILE:\n%s", log)
	}
	if match := testFailure.FindStringSubmatch(log); match != nil {
		return match[1], nil
	}
	if message := crash.FindString(log); message != "" {
		return message, nil
	}
	return "", fmt.Errorf("NO TEST RESULT: %w\n%s", err, log)
}

// writeOverlay writes the mutated source file and an overlay file for it to dir. It returns the overlay file's path.
func (r runner) writeOverlay(dir string, m mutant) (string, error) {
	source, err := m.mutatedSource(r.root)
	if err != nil {
		return "", err
	}
	mutated := filepath.Join(dir, filepath.Base(m.file))
	if err := os.WriteFile(mutated, []byte(source), 0o600); err != nil {
		return "", err
	}
	config, err := json.Marshal(map[string]map[string]string{"Replace": {filepath.Join(r.root, m.file): mutated}})
	if err != nil {
		return "", err
	}
	overlay := filepath.Join(dir, "overlay.json")
	return overlay, os.WriteFile(overlay, config, 0o600)
}

// goTest runs tests and returns their output. It runs in the package's directory, which may belong to another module.
func (r runner) goTest(ctx context.Context, s suite, tests []string, flags ...string) (string, error) {
	args := []string{"test", "-count=1", "-vet=off", "-ldflags=-s -w", "-failfast", "-timeout=5m"}
	if !r.allTests {
		args = append(args, "-run=^("+strings.Join(tests, "|")+")$")
	}
	command := exec.CommandContext(ctx, "go", append(args, flags...)...)
	command.Dir = filepath.Join(r.root, s.pkg)
	command.Env = append(command.Environ(), "IDEMPOTENCY_TEST_DATABASES="+s.databases)
	log, err := command.CombinedOutput()
	return strings.TrimSpace(string(log)), err
}

func (r runner) report(m mutant, elapsed time.Duration, result string) {
	fmt.Fprintf(r.out, "%-48s %3.0fs  %s\n", m.name, elapsed.Seconds(), result)
}
