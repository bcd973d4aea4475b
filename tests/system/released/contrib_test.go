package released

import (
	"os/exec"
	"regexp"
	"testing"
)

// rootRequirement matches the root module's line in a go.mod. Its groups are the commit of a pseudo-version, and a tag.
var rootRequirement = regexp.MustCompile(regexp.QuoteMeta(module) + ` (?:v\S+\d{14}-([0-9a-f]{12})|(v\S+))`)

// An application that installs only an integration gets the version of the root that the integration requires.
func TestIntegrationsRequireTheLastRelease(t *testing.T) {
	t.Parallel()
	files := readFiles(t, head, "contrib/*/go.mod")
	if len(files) == 0 {
		t.Fatal("contrib/ has no module")
	}
	for file, text := range files {
		match := rootRequirement.FindStringSubmatch(text)
		if match == nil {
			t.Errorf("%s does not require the root module", file)
			continue
		}
		required := match[1] + match[2]
		if _, err := output(exec.Command("git", "merge-base", "--is-ancestor", lastRelease.commit, required)); err != nil {
			t.Errorf("%s requires %s, which does not contain %s (%v): run contrib/require-root %s", file, required, lastRelease.name, err, lastRelease.commit)
		}
	}
}
