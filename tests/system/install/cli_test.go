package install

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

var shellBlock = regexp.MustCompile("(?ms)^ *```(?:sh|text)\n(.*?)^ *```$")

// documentedScript returns the first block of a page that contains a text.
func documentedScript(t *testing.T, page, text string) string {
	t.Helper()
	content, err := os.ReadFile(filepath.Join(checkout, page))
	requireNoError(t, err)
	for _, block := range shellBlock.FindAllStringSubmatch(string(content), -1) {
		if strings.Contains(block[1], text) {
			return block[1]
		}
	}
	t.Fatalf("%s has no block with %q", page, text)
	return ""
}

const (
	installationPage = "docs/reference/recipes.md"
	getLibrary       = "go get " + rootModule + "\n"
)

var applicationImports = []string{"gorm.io/driver/postgres", "gorm.io/gorm"}

// newApplication returns a module that uses GORM. It has its own GOBIN, and the repository is also its Git mirror.
func newApplication(t *testing.T, repository, cache string) shell {
	t.Helper()
	bin := t.TempDir()
	const mirror = "git.example.com"
	env := append(userEnvironment(t, repository, cache),
		"GOBIN="+bin,
		"GIT_ALLOW_PROTOCOL=file:https", // The go command checks the mirror's scheme before Git rewrites its URL.
		"GIT_CONFIG_COUNT=3",
		"GIT_CONFIG_KEY_1=url."+fileURL(repository)+".insteadOf",
		"GIT_CONFIG_VALUE_1=https://"+mirror+"/mirrors/idempotency",
		"GIT_CONFIG_KEY_2=url."+fileURL(repository)+".insteadOf",
		"GIT_CONFIG_VALUE_2=https://"+mirror+"/mirrors/idempotency.git",
		"GONOPROXY="+rootModule+","+mirror,
		"GONOSUMDB="+rootModule+","+mirror,
		strings.TrimSpace(documentedScript(t, installationPage, "MODULE=github.com")),
	)
	user := shell{t: t, dir: filepath.Join(t.TempDir(), "shop"), env: env}
	requireNoError(t, os.Mkdir(user.dir, 0o700))
	startApplication(user)
	tidy(user, applicationImports)
	addChecksums(user)
	return user
}

// checkExport runs the README's export with a command that starts the CLI.
func checkExport(user shell, cli string) {
	script := documentedScript(user.t, "README.md", "migrate export")
	output := user.run("sh", "-ec", strings.Replace(script, "idempotency", cli, 1))
	if !strings.HasPrefix(output, "Wrote 1 migration ") {
		user.t.Errorf("the export printed %q, want one migration", output)
	}
}

func TestInstallationAddsOneRequirement(t *testing.T) {
	t.Parallel()
	repository := publish(t)
	cache := moduleCache(t)
	commit := shell{t: t, dir: repository}.run("git", "rev-parse", "main")
	for name, script := range map[string]string{
		"latest": documentedScript(t, "README.md", "@latest"),
		"pinned": getLibrary + documentedScript(t, "docs/migrations.md", "{{.Version}}"),
		"clone":  "git clone " + fileURL(repository) + " ../idempotency\n" + documentedScript(t, "README.md", "-replace"),
		"mirror": strings.Replace(documentedScript(t, installationPage, "GOPRIVATE"), "COMMIT", commit, 1),
	} {
		t.Run(name, func(t *testing.T) { // In parallel, each subtest would compile SQLite.
			user := newApplication(t, repository, cache)
			before := requirements(t, user.dir)
			user.run("sh", "-ec", script)
			tidy(user, append(slices.Clone(applicationImports), rootModule))
			checkExport(user, `"$GOBIN/idempotency"`)

			var added []string
			for path := range requirements(t, user.dir) {
				if before[path] == "" {
					added = append(added, path)
				}
			}
			if !slices.Equal(added, []string{rootModule}) {
				t.Errorf("go.mod gained %q, want only the library", added)
			}
		})
	}
}

func TestGoToolWorksOfflineInAVendoredProject(t *testing.T) {
	t.Parallel()
	user := newApplication(t, publish(t), moduleCache(t))
	user.run("sh", "-ec", getLibrary+documentedScript(t, installationPage, "-tool"))
	user.run("go", "mod", "vendor")
	user.env = append(user.env, "GOMODCACHE="+t.TempDir(), "GOPROXY=off")
	checkExport(user, "go tool idempotency")
}
