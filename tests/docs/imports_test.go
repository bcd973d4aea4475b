package docs

import (
	osexec "os/exec"
	"regexp"
	"strings"
	"testing"
)

// An application that registers the plugin links GORM, what that needs, and our internal packages: no driver, no
// migration tool, no web server.
func TestRootPackageImportsGormAlone(t *testing.T) {
	t.Parallel()
	const named = `{{if or (not .Standard) (eq .ImportPath "net/http" "testing")}}{{.ImportPath}}{{end}}`
	output, err := osexec.CommandContext(t.Context(), "go", "list", "-deps", "-f", named, root).Output()
	requireNoError(t, err)
	allowed := regexp.MustCompile(`^(gorm\.io/gorm|github\.com/jinzhu/(inflection|now)|golang\.org/x/text|` +
		`github\.com/gorm-idempotency/idempotency(/internal/.*)?)(/|$)`)
	paths := strings.Fields(string(output))
	for _, path := range paths {
		if !allowed.MatchString(path) || strings.Contains(path, "/internal/tooling/") || strings.Contains(path, "/internal/testrig/") {
			t.Errorf("the root package depends on %s", path)
		}
	}
	if len(paths) < 5 {
		t.Errorf("go list names %q", paths)
	}
}
