//go:build lint

package docs

import (
	"go/scanner"
	"go/token"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// Package sharedtx gets all that differs between databases from store.Dialect and store.Traits. Only its comments may name one.
func TestSharedTxKnowsNoDatabase(t *testing.T) {
	t.Parallel()
	specific := regexp.MustCompile(`(?i)postgres|pg_|pgx|pgtype|mysql|maria|sqlite|mock|search_path|^"\d\d[0-9A-Z]{3}"$`)
	paths, err := filepath.Glob(filepath.Join(root, "internal", "sharedtx", "*.go"))
	requireNoError(t, err)
	if len(paths) == 0 {
		t.Fatal("found no files")
	}
	for _, path := range paths {
		if strings.HasSuffix(path, "_test.go") {
			continue
		}
		source, err := os.ReadFile(path)
		requireNoError(t, err)
		file := token.NewFileSet().AddFile(path, -1, len(source))
		var tokens scanner.Scanner
		tokens.Init(file, source, nil, 0)
		for position, kind, text := tokens.Scan(); kind != token.EOF; position, kind, text = tokens.Scan() {
			if specific.MatchString(text) {
				t.Errorf("%v: %s is specific to a database or a mock; add a field to store.Traits", file.Position(position), text)
			}
		}
	}
}
