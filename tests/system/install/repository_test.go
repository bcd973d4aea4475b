package install

import (
	"net/url"
	"os"
	"path"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

// publish returns a new bare repository with the checkout's history, and its working tree as the last commit. It has
// the root module's tags but not those of contrib/, so the latest version of a nested module is the working tree.
func publish(t *testing.T) string {
	t.Helper()
	workTree, err := filepath.Abs(checkout)
	requireNoError(t, err)
	if (shell{t: t, dir: workTree}).run("git", "rev-parse", "--is-shallow-repository") == "true" {
		t.Fatal("the test needs the project's history: run git fetch --unshallow --tags")
	}

	repository := t.TempDir()
	shell{t: t, dir: repository}.run("git", "init", "--bare", "--initial-branch=main")
	git := shell{t: t, dir: workTree, env: []string{
		"GIT_DIR=" + repository,
		"GIT_WORK_TREE=" + workTree,
		"GIT_INDEX_FILE=" + filepath.Join(repository, "index"),
		"GIT_AUTHOR_NAME=test",
		"GIT_AUTHOR_EMAIL=test@example.com",
		"GIT_COMMITTER_NAME=test",
		"GIT_COMMITTER_EMAIL=test@example.com",
	}}
	git.run("git", "fetch", "--no-tags", "--no-auto-gc", workTree, "HEAD:refs/heads/history", "refs/tags/v*:refs/tags/v*")
	git.run("git", "read-tree", "history")
	git.run("git", "add", "--all")
	commit := git.run("git", "commit-tree", "--no-gpg-sign", "-p", "history", "-m", "Working tree", git.run("git", "write-tree"))
	git.run("git", "update-ref", "refs/heads/main", commit)
	return repository
}

// userEnvironment returns environment variables that make go download the project from repository. They select a
// separate module cache, which keeps unpublished versions out of the shared one. The shared cache is the first proxy.
func userEnvironment(t *testing.T, repository, cache string) []string {
	t.Helper()
	developer := shell{t: t, dir: checkout}
	proxies := []string{fileURL(filepath.Join(developer.run("go", "env", "GOMODCACHE"), "cache", "download"))}
	for _, proxy := range strings.FieldsFunc(developer.run("go", "env", "GOPROXY"), func(c rune) bool { return c == ',' || c == '|' }) {
		if proxy != "direct" {
			proxies = append(proxies, proxy)
		}
	}
	return []string{
		"GIT_ALLOW_PROTOCOL=file",
		"GIT_CONFIG_COUNT=1",
		"GIT_CONFIG_KEY_0=url." + fileURL(repository) + ".insteadOf",
		"GIT_CONFIG_VALUE_0=https://" + rootModule,
		"GOPRIVATE=" + rootModule,
		"GONOPROXY=" + rootModule, // The developer's own value would override GOPRIVATE.
		"GONOSUMDB=" + rootModule,
		"GOPROXY=" + strings.Join(proxies, ","),
		"GOMODCACHE=" + cache,
		// With -trimpath, the build cache does not depend on the directory of the user's module.
		"GOFLAGS=-modcacherw -trimpath -buildvcs=false",
		"GOWORK=off",
	}
}

// moduleCache returns a module cache that has no version of the project, and locks it until the test ends. Its path is
// fixed, because the build cache would otherwise compile SQLite's C source in every run.
func moduleCache(t *testing.T) string {
	t.Helper()
	parent, err := os.UserCacheDir()
	requireNoError(t, err)
	dir := filepath.Join(parent, "idempotency-install-test")
	requireNoError(t, os.MkdirAll(dir, 0o700))
	lock, err := os.Open(dir)
	requireNoError(t, err)
	t.Cleanup(func() { lock.Close() })
	requireNoError(t, syscall.Flock(int(lock.Fd()), syscall.LOCK_EX))

	// A version from an earlier run may no longer exist in the repository.
	owner := path.Dir(rootModule)
	for _, stale := range []string{owner, "cache/download/" + owner, "cache/vcs"} {
		requireNoError(t, os.RemoveAll(filepath.Join(dir, stale)))
	}
	return dir
}

func fileURL(dir string) string {
	return (&url.URL{Scheme: "file", Path: filepath.ToSlash(dir)}).String()
}
