package main

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"
)

// workers is the number of mutants that are tested concurrently. Some are killed only when a test gives up waiting, and
// leave their core idle until then.
const workers = 3

// testTimeout limits each run of go test.
const testTimeout = 5 * time.Minute

// byTimeout is the killer of a mutant whose tests were still running at the runner's timeout, and had reported no
// failure. They may have hung because of the mutant, but a slow machine has the same result.
const byTimeout = "the runner's timeout"

// Patterns in the output of go test.
var (
	buildFailure = regexp.MustCompile(`(?m)^FAIL\s.*\[(build|setup) failed\]$`)
	testFailure  = regexp.MustCompile(`(?m)^--- FAIL: (\S+)`)
	timeoutPanic = regexp.MustCompile(`(?m)^panic: test timed out after `)
	crash        = regexp.MustCompile(`(?m)^(panic|fatal error): .*`)
)

var testDeclaration = regexp.MustCompile(`(?m)^func (Test\w+)\(t \*testing\.T\)`)

// overlay holds the contents that replace files during a build, by the files' absolute paths.
type overlay map[string]string

// runner tests mutants and prints a line for each.
type runner struct {
	// root is the absolute path of the repository.
	root string
	out  io.Writer
	// timeout limits each run of go test.
	timeout time.Duration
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
	killed, timedOut := r.killAll(ctx, valid)
	if len(timedOut) > 0 {
		fmt.Fprintf(r.out, "killed only by %s of %v: %s\n", byTimeout, r.timeout, strings.Join(timedOut, ", "))
	}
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
		if log, err := r.goTest(ctx, s, names, overlay{}); err != nil {
			return fmt.Errorf("the tests in %s fail without a mutation: %w\n%s", s.pkg, err, log)
		}
	}
	return nil
}

// killAll tests the mutants concurrently. It returns how many were killed, and the names of those among them that only
// the runner's timeout has killed.
func (r runner) killAll(ctx context.Context, mutants []mutant) (killed int, timedOut []string) {
	var (
		mu    sync.Mutex // guards the results and r.out
		group sync.WaitGroup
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
				if killer == byTimeout {
					timedOut = append(timedOut, m.name)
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
	return killed, timedOut
}

// kill runs the tests with the mutation applied. It returns what killed the mutant: a failed test, a panic or
// byTimeout. It returns an error if nothing did.
func (r runner) kill(ctx context.Context, m mutant) (string, error) {
	source, err := m.mutatedSource(r.root)
	if err != nil {
		return "", err
	}
	log, err := r.goTest(ctx, m.suite(), m.tests, overlay{filepath.Join(r.root, m.file): source})
	if err == nil {
		return "", fmt.Errorf("SURVIVED: %s: %q", m.file, m.old)
	}
	if buildFailure.MatchString(log) {
		return "", fmt.Errorf("DOES NOT COMPILE:\n%s", log)
	}
	if match := testFailure.FindStringSubmatch(log); match != nil {
		return match[1], nil
	}
	if timeoutPanic.MatchString(log) {
		return byTimeout, nil
	}
	if message := crash.FindString(log); message != "" {
		return message, nil
	}
	return "", fmt.Errorf("NO TEST RESULT: %w\n%s", err, log)
}

// goTest runs tests and returns their output. It runs in the package's directory, which may belong to another module.
func (r runner) goTest(ctx context.Context, s suite, tests []string, files overlay) (string, error) {
	packageDir := filepath.Join(r.root, s.pkg)
	args := []string{"test", "-tags=exhaustive", "-count=1", "-vet=off", "-ldflags=-s -w", "-failfast", "-timeout=" + r.timeout.String()}
	if !r.allTests {
		args = append(args, "-run=^("+strings.Join(tests, "|")+")$")
		if err := files.omitOtherTests(packageDir, tests); err != nil {
			return "", err
		}
	}

	dir, err := os.MkdirTemp("", "mutant")
	if err != nil {
		return "", err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	config, err := files.write(dir)
	if err != nil {
		return "", err
	}

	command := exec.CommandContext(ctx, "go", append(args, "-overlay", config)...)
	command.Dir = packageDir
	command.Env = append(command.Environ(), "IDEMPOTENCY_TEST_DATABASES="+s.databases)
	log, err := command.CombinedOutput()
	return strings.TrimSpace(string(log)), err
}

func (r runner) report(m mutant, elapsed time.Duration, result string) {
	fmt.Fprintf(r.out, "%-48s %3.0fs  %s\n", m.name, elapsed.Seconds(), result)
}

// omitOtherTests renames the package's other tests to _. The compiler generates no code for such functions, which saves
// two thirds of the time to compile a large package of tests.
func (o overlay) omitOtherTests(packageDir string, tests []string) error {
	files, err := fs.Glob(os.DirFS(packageDir), "*_test.go")
	if err != nil {
		return err
	}
	for _, name := range files {
		file := filepath.Join(packageDir, name)
		source, err := os.ReadFile(file)
		if err != nil {
			return err
		}
		content := cmp.Or(o[file], string(source))
		o[file] = testDeclaration.ReplaceAllStringFunc(content, func(declaration string) string {
			if slices.Contains(tests, testDeclaration.FindStringSubmatch(declaration)[1]) {
				return declaration
			}
			return "func _(t *testing.T)"
		})
	}
	return nil
}

// write writes the contents to dir, and returns the path of a configuration file for the -overlay flag.
func (o overlay) write(dir string) (string, error) {
	replacements := make(map[string]string)
	for file, content := range o {
		replacement := filepath.Join(dir, fmt.Sprintf("%d_%s", len(replacements), filepath.Base(file)))
		if err := os.WriteFile(replacement, []byte(content), 0o600); err != nil {
			return "", err
		}
		replacements[file] = replacement
	}
	config, err := json.Marshal(map[string]map[string]string{"Replace": replacements})
	if err != nil {
		return "", err
	}
	path := filepath.Join(dir, "overlay.json")
	return path, os.WriteFile(path, config, 0o600)
}
