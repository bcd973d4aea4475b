package released

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// requireOnlyExceptions fails for each break that exceptions.txt does not list, and for each line of that file that
// matches nothing.
func requireOnlyExceptions(t *testing.T, broken []string) {
	t.Helper()
	exceptions, err := os.ReadFile("exceptions.txt")
	requireNoError(t, err)
	for line := range strings.Lines(string(exceptions)) {
		pattern, isForTest := strings.CutPrefix(strings.TrimSpace(line), t.Name()+" ")
		if !isForTest {
			continue
		}
		before := len(broken)
		broken = slices.DeleteFunc(broken, regexp.MustCompile(pattern).MatchString)
		if len(broken) == before {
			t.Errorf("remove this unused line from exceptions.txt: %s", line)
		}
	}
	if len(broken) > 0 {
		t.Errorf("%s\nIf users gain from a break, list it in exceptions.txt, and give its step in the changelog.", strings.Join(broken, "\n"))
	}
}
