//go:build lint

package docs

import (
	"os/exec"
	"regexp"
	"strings"
	"testing"
)

// An application that registers the plugin links only GORM, its dependencies and the library's core packages. It links no
// driver, migration tool or web server.
func TestRootPackageImportsOnlyGorm(t *testing.T) {
	t.Parallel()
	const format = `{{if or (not .Standard) (eq .ImportPath "net/http" "testing")}}{{.ImportPath}}{{end}}`
	output, err := exec.CommandContext(t.Context(), "go", "list", "-deps", "-f", format, root).Output()
	requireNoError(t, err)
	allowed := regexp.MustCompile(`^(gorm\.io/gorm|github\.com/jinzhu/(inflection|now)|golang\.org/x/text|` +
		`github\.com/gorm-idempotency/idempotency(/internal/.*)?)(/|$)`)
	paths := strings.Fields(string(output))
	for _, path := range paths {
		if !allowed.MatchString(path) {
			t.Errorf("the root package depends on %s", path)
		}
	}
	if len(paths) < 5 {
		t.Errorf("got dependencies %q, want at least 5", paths)
	}
}

func TestDeliveriesLinkNoTools(t *testing.T) {
	t.Parallel()
	output, err := exec.CommandContext(t.Context(), "go", "list", "-deps", root, root+"/webhook").Output()
	requireNoError(t, err)
	if !strings.Contains(string(output), "/internal/store\n") {
		t.Fatalf("got dependencies without package store:\n%s", output)
	}
	for _, tool := range regexp.MustCompile(`/internal/(operator|tempdb|testrig)/.*`).FindAllString(string(output), -1) {
		t.Errorf("the root package or package webhook depends on %s", tool)
	}
}
