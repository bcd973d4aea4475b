// Mutants checks that the tests detect deliberate bugs. A mutant is a small change to one source file, and the tests that
// it names must fail with that change ("kill" it). Run the mutants before you delete or weaken a test:
//
//	go run ./tests/mutants                 # all mutants
//	go run ./tests/mutants NAME...         # the named mutants
//	go run ./tests/mutants -changed main   # those whose source file or test file differs from a git revision
//	go run ./tests/mutants -all-tests NAME # run all tests of the mutant's package, not only those it names
//
// The changes are applied with go test -overlay, so the checkout is never modified. The exit status is 1 if a mutant
// survives, does not compile or is out of date, or if the tests fail without a mutation. A mutant whose tests run for
// five minutes counts as killed, and the summary names it: check that it hangs, and that the machine was not just slow.
//
// The mutants are listed in the table_*.go files. The command imports only the standard library.
package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
)

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "mutants:", err)
		os.Exit(1)
	}
}

func run() error {
	revision := flag.String("changed", "", "run the mutants whose source file or test file differs from this git `revision`")
	allTests := flag.Bool("all-tests", false, "run all tests of each mutant's package")
	flag.Parse()

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()

	goMod, err := output(ctx, ".", "go", "env", "GOMOD")
	if err != nil {
		return err
	}
	root := filepath.Dir(goMod)

	selected := allMutants
	if flag.NArg() > 0 {
		selected, err = selectByName(selected, flag.Args())
		if err != nil {
			return err
		}
	}
	if *revision != "" {
		changed, err := changedFiles(ctx, root, *revision)
		if err != nil {
			return err
		}
		selected = selectByFile(root, selected, changed)
	}
	r := runner{root: root, out: os.Stdout, timeout: testTimeout, allTests: *allTests}
	return r.run(ctx, selected)
}

// selectByName returns the mutants with the given names.
func selectByName(mutants []mutant, names []string) ([]mutant, error) {
	var selected []mutant
	for _, name := range names {
		i := slices.IndexFunc(mutants, func(m mutant) bool { return m.name == name })
		if i < 0 {
			return nil, fmt.Errorf("unknown mutant %q: see tests/mutants/table_*.go", name)
		}
		selected = append(selected, mutants[i])
	}
	return selected, nil
}

// selectByFile returns the mutants whose source file or test file is among the given files. It includes a mutant whose
// test is missing, because the change may have deleted that test.
func selectByFile(root string, mutants []mutant, files []string) []mutant {
	isListed := func(file string) bool { return slices.Contains(files, file) }
	var selected []mutant
	for _, m := range mutants {
		testFiles, err := m.testFiles(root)
		if err != nil || isListed(m.file) || slices.ContainsFunc(testFiles, isListed) {
			selected = append(selected, m)
		}
	}
	return selected
}

// changedFiles returns the files that differ between a revision and the working tree, including untracked files.
func changedFiles(ctx context.Context, root, revision string) ([]string, error) {
	modified, err := output(ctx, root, "git", "diff", "--name-only", "--no-renames", "--relative", revision, "--")
	if err != nil {
		return nil, err
	}
	untracked, err := output(ctx, root, "git", "ls-files", "--others", "--exclude-standard")
	if err != nil {
		return nil, err
	}
	return strings.Split(modified+"\n"+untracked, "\n"), nil
}

// output runs a command in dir and returns its trimmed standard output.
func output(ctx context.Context, dir, name string, args ...string) (string, error) {
	command := exec.CommandContext(ctx, name, args...)
	command.Dir = dir
	command.Stderr = os.Stderr
	printed, err := command.Output()
	if err != nil {
		return "", fmt.Errorf("%s: %w", command, err)
	}
	return strings.TrimSpace(string(printed)), nil
}
