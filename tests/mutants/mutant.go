package main

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
)

// mutant is a deliberate bug. Its paths are relative to the repository's root, with forward slashes.
type mutant struct {
	name string
	// file is the source file to change.
	file string
	// old is the text to replace. It must occur exactly once in file.
	old string
	// new is the replacement.
	new string
	// pkg is the directory of the package with the tests. It may belong to another module.
	pkg string
	// tests are top-level test functions, at least one of which must fail.
	tests []string
	// databases is the value of IDEMPOTENCY_TEST_DATABASES for the tests. The default is "postgres".
	databases string
}

var allMutants = slices.Concat(
	protocolMutants, joinedMutants, batchMutants, beforeMutants, responseMutants,
	handlerMutants, contextMutants, sharedTxMutants, connectionMutants,
	queueMutants, inboxMutants, recoveryMutants,
	mysqlAndSQLiteMutants, clusterMutants, pipelineMutants,
	webhookMutants,
	sweeperMutants, operationsMutants, testToolMutants, stressMutants,
)

// suite is a test package together with the databases that it runs on.
type suite struct {
	pkg       string
	databases string
}

func (m mutant) suite() suite {
	return suite{pkg: m.pkg, databases: cmp.Or(m.databases, "postgres")}
}

// validate returns an error if the mutant is out of date: its pattern does not match, or one of its tests is missing.
func (m mutant) validate(root string) error {
	_, patternErr := m.mutatedSource(root)
	_, testErr := m.testFiles(root)
	return errors.Join(patternErr, testErr)
}

// mutatedSource returns the content of the source file with the change applied.
func (m mutant) mutatedSource(root string) (string, error) {
	source, err := os.ReadFile(filepath.Join(root, m.file))
	if err != nil {
		return "", err
	}
	if matches := strings.Count(string(source), m.old); matches != 1 {
		return "", fmt.Errorf("%s: got %d matches of %q, want 1", m.file, matches, m.old)
	}
	return strings.Replace(string(source), m.old, m.new, 1), nil
}

// testFiles returns the files that declare the mutant's tests.
func (m mutant) testFiles(root string) ([]string, error) {
	if len(m.tests) == 0 {
		return nil, errors.New("the mutant names no test")
	}
	var files []string
	for _, test := range m.tests {
		file, err := findTest(os.DirFS(root), m.pkg, test)
		if err != nil {
			return nil, err
		}
		files = append(files, file)
	}
	return files, nil
}

// findTest returns the file of a package that declares a test.
func findTest(repository fs.FS, pkg, test string) (string, error) {
	files, err := fs.Glob(repository, path.Join(pkg, "*_test.go"))
	if err != nil {
		return "", err
	}
	for _, file := range files {
		source, err := fs.ReadFile(repository, file)
		if err != nil {
			return "", err
		}
		if strings.Contains(string(source), "\nfunc "+test+"(") {
			return file, nil
		}
	}
	return "", fmt.Errorf("%s has no test %s", pkg, test)
}
