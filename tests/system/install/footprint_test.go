package install

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

const (
	megabyte = 1e6

	// downloadLimit is what adding the library may cost an application, including the library's own source.
	downloadLimit = 5 * megabyte
)

// An application on GORM and PostgreSQL adds the library, with a module cache that has only what it needed before.
func TestTidyDownloadsLittle(t *testing.T) {
	t.Parallel()
	repository := publish(t)
	for name, test := range map[string]struct {
		// before holds the modules that the application imports besides GORM and its driver.
		before []string
		added  []string
	}{
		"root":     {added: []string{rootModule}},
		"webhook":  {added: []string{rootModule, rootModule + "/webhook"}},
		"pipeline": {added: []string{rootModule, rootModule + "/pipeline"}},
		"doctor":   {added: []string{rootModule, rootModule + "/doctor"}},
		// goose's own tests import a SQLite driver, which every application that imports goose downloads.
		"migrations": {before: []string{"github.com/pressly/goose/v3"}, added: []string{rootModule, rootModule + "/migrations"}},
	} {
		t.Run(name, func(t *testing.T) {
			cache := t.TempDir()
			user := shell{t: t, dir: t.TempDir(), env: userEnvironment(t, repository, cache)}
			imports := slices.Concat([]string{"gorm.io/driver/postgres", "gorm.io/gorm"}, test.before)
			startApplication(user)
			tidy(user, imports)
			before := downloadedBytes(t, cache)

			addChecksums(user)
			user.run("go", "get", rootModule)
			tidy(user, slices.Concat(imports, test.added))
			added := downloadedBytes(t, cache) - before

			t.Logf("downloaded %.1f MB before, and %.1f MB for the library", before/megabyte, added/megabyte)
			if added == 0 || added >= downloadLimit {
				t.Errorf("want more than 0 and less than %.0f MB for the library", downloadLimit/megabyte)
			}
		})
	}
}

// startApplication writes a go.mod that is as current as the library's. The limit thus excludes upgrades of modules that the
// application has already downloaded. go mod tidy then removes the requirements that the application does not need.
func startApplication(user shell) {
	user.run("cp", absolute(user.t, "go.mod"), "go.mod")
	user.run("go", "mod", "edit", "-module", "example.com/shop")
}

func tidy(user shell, imports []string) {
	var program strings.Builder
	program.WriteString("package main\n\n")
	for _, path := range imports {
		fmt.Fprintf(&program, "import _ %q\n", path)
	}
	user.write("main.go", program.String()+"\nfunc main() {}\n")
	addChecksums(user)
	user.run("go", "mod", "tidy")
}

// addChecksums appends the project's checksums to go.sum, to avoid checksum database lookups.
func addChecksums(user shell) {
	user.run("sh", "-c", `cat "$@" >> go.sum`, "sh", absolute(user.t, "go.sum"))
}

func absolute(t *testing.T, name string) string {
	t.Helper()
	path, err := filepath.Abs(filepath.Join(checkout, name))
	requireNoError(t, err)
	return path
}

// downloadedBytes returns the size of the archives and other files that a module cache has downloaded.
func downloadedBytes(t *testing.T, cache string) (total float64) {
	t.Helper()
	downloads := os.DirFS(filepath.Join(cache, "cache", "download"))
	requireNoError(t, fs.WalkDir(downloads, ".", func(_ string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		info, err := entry.Info()
		if err == nil {
			total += float64(info.Size())
		}
		return err
	}))
	return total
}
