// Package install tests that each module in contrib/ installs outside the checkout, and that the program in its README
// works. It also follows the manual's ways to install the CLI, and measures what the root module makes an application
// download. The project's URL is mapped to a temporary repository, so the tests never contact GitHub.
//
// It may import only the standard library and testpg.
package install

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	_ "github.com/gorm-idempotency/idempotency/internal/testrig/testpg" // It removes the caller's PG* variables.
)

const (
	rootModule = "github.com/gorm-idempotency/idempotency"
	checkout   = "../../.."
)

// frameworks maps each directory in contrib/ to the module path of the framework that it integrates.
var frameworks = map[string]string{
	"idempotencyecho":  "github.com/labstack/echo/v5",
	"idempotencyecho4": "github.com/labstack/echo/v4",
	"idempotencyfiber": "github.com/gofiber/fiber",
	"idempotencygin":   "github.com/gin-gonic/gin",
	"idempotencygrpc":  "google.golang.org/grpc",
	"idempotencyotel":  "go.opentelemetry.io",
}

// examplesOnly lists the brokers and routers that have an example but no module.
var examplesOnly = []string{
	"github.com/ThreeDotsLabs",
	"github.com/go-chi",
	"github.com/gorilla/mux",
	"github.com/nats-io",
	"github.com/riverqueue",
	"github.com/twmb",
}

func TestRootRequiresNoFrameworkOrBroker(t *testing.T) {
	t.Parallel()
	for path := range requirements(t, checkout) {
		if isForeign(path, "") {
			t.Errorf("the root go.mod requires %s", path)
		}
	}
}

func TestModuleInstallsAndItsProgramRuns(t *testing.T) {
	t.Parallel()
	files, err := filepath.Glob(checkout + "/contrib/*/go.mod")
	requireNoError(t, err)
	if len(files) == 0 {
		t.Fatal("found no modules in contrib/")
	}
	env := userEnvironment(t, publish(t), moduleCache(t))
	for _, file := range files {
		source := filepath.Dir(file)
		name := filepath.Base(source)
		// The subtests run sequentially. With a cold build cache, each would otherwise compile SQLite.
		t.Run(name, func(t *testing.T) {
			if frameworks[name] == "" {
				t.Fatalf("add %s to the variable frameworks", name)
			}
			doc := parseReadme(t, source)
			user := shell{t: t, dir: t.TempDir(), env: env}
			install(user, source, doc)
			checkRootVersion(user, source)
			checkModuleGraph(user, name)
			if strings.Contains(doc.program, documentedAddress) {
				checkServer(user, doc.program)
			} else {
				checkOutput(user, doc)
			}
		})
	}
}

// install follows the README of the module in the directory source, in a new module.
func install(user shell, source string, doc readme) {
	t := user.t
	if requirements(t, source)[rootModule] == "v0.0.0" {
		t.Fatal("go.mod requires the root module at v0.0.0, which does not exist: run contrib/require-root")
	}
	// Fill the shared cache to avoid downloads in later runs, and copy go.sum to avoid checksum database lookups.
	shell{t: t, dir: source}.run("go", "mod", "download")
	sums, err := os.ReadFile(filepath.Join(source, "go.sum"))
	requireNoError(t, err)
	user.write("go.sum", string(sums))

	user.run("go", "mod", "init", "example.com/shop")
	user.run("go", append([]string{"get"}, doc.getArguments...)...)
	user.write("main.go", doc.program)
	user.run("go", "mod", "tidy")
}

// checkRootVersion checks that the program is built with the oldest root module that a user can get.
func checkRootVersion(user shell, source string) {
	want := requirements(user.t, source)[rootModule]
	if got := user.run("go", "list", "-m", "-f", "{{.Version}}", rootModule); got != want {
		user.t.Fatalf("got the root module at %s, want %s: the README's go get must not name the root module", got, want)
	}
}

// checkModuleGraph checks the requirements of the user's module and the project's modules, which include every module
// that provides a package to their builds. It ignores requirements that third parties have only for unused packages,
// such as goose's on gRPC and OpenTelemetry.
func checkModuleGraph(user shell, name string) {
	hasOwnFramework := false
	for edge := range strings.Lines(user.run("go", "mod", "graph")) {
		from, to, _ := strings.Cut(strings.TrimSpace(edge), " ")
		fromPath, _, _ := strings.Cut(from, "@")
		toPath, _, _ := strings.Cut(to, "@")
		if fromPath != "example.com/shop" && !isWithin(fromPath, rootModule) {
			continue
		}
		if isForeign(toPath, name) {
			user.t.Errorf("%s requires %s", from, to)
		}
		hasOwnFramework = hasOwnFramework || isWithin(toPath, frameworks[name])
	}
	if !hasOwnFramework {
		user.t.Errorf("the module graph lacks %s", frameworks[name])
	}
}

// isForeign reports whether a module is a broker or a framework. It ignores the framework of contrib/<own>.
func isForeign(path, own string) bool {
	for name, framework := range frameworks {
		if name != own && isWithin(path, framework) {
			return true
		}
	}
	return slices.ContainsFunc(examplesOnly, func(prefix string) bool { return isWithin(path, prefix) })
}

func isWithin(path, prefix string) bool { return strings.HasPrefix(path+"/", prefix+"/") }

// requirements returns the versions that the go.mod in dir requires, by module path.
func requirements(t *testing.T, dir string) map[string]string {
	t.Helper()
	var file struct {
		Require []struct{ Path, Version string }
	}
	requireNoError(t, json.Unmarshal([]byte(shell{t: t, dir: dir}.run("go", "mod", "edit", "-json")), &file)) //nolint:musttag // The names are go's.
	versions := map[string]string{}
	for _, required := range file.Require {
		versions[required.Path] = required.Version
	}
	return versions
}
