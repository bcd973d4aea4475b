package released

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// process runs a version's worker on a database.
type process struct {
	t *testing.T
	version
	db database
}

func (p process) command(args ...string) *exec.Cmd {
	command := exec.CommandContext(p.t.Context(), filepath.Join(p.binDir, "worker"), args...)
	command.Env = append(os.Environ(), "DATABASE_DIALECT="+p.db.Name(), "DATABASE_URL="+p.db.dsn)
	return command
}

// run runs the worker and returns its output.
func (p process) run(args ...string) string {
	p.t.Helper()
	printed, err := output(p.command(args...))
	if err != nil {
		p.t.Fatalf("%s: %s: %v", p.name, strings.Join(args, " "), err)
	}
	return printed
}

// cli runs the version's CLI on the database, and checks that it succeeds.
func (p process) cli(args ...string) string {
	p.t.Helper()
	command := exec.CommandContext(p.t.Context(), filepath.Join(p.binDir, "idempotency"), args...)
	command.Env = append(os.Environ(), "DATABASE_URL="+p.db.dsn)
	printed, err := output(command)
	if err != nil {
		p.t.Fatalf("%s: idempotency %s: %s%v", p.name, strings.Join(args, " "), printed, err)
	}
	return printed
}

// deliveries records processed events.
type deliveries struct {
	// prefix is the prefix of the event IDs.
	prefix string
	// responses holds the output of each workload, with one line per event.
	responses map[string]string
}

// fill delivers new events with each of the version's workloads, and checks that each event is processed once.
func (p process) fill(prefix string) deliveries {
	p.t.Helper()
	responses := make(map[string]string)
	want := p.db.count(p.t, "effects")
	for _, workload := range p.workloads() {
		responses[workload] = p.run("deliver", workload, prefix)
		want += strings.Count(responses[workload], "\n")
	}
	p.requireEffects(want)
	return deliveries{prefix: prefix, responses: responses}
}

// requireReplayed redelivers the events of the workloads that the version has, and checks that the responses are
// identical and that no event is reprocessed.
func (p process) requireReplayed(stored deliveries) {
	p.t.Helper()
	effects := p.db.count(p.t, "effects")
	for _, workload := range p.workloads() {
		if want, delivered := stored.responses[workload]; delivered {
			requireSame(p.t, want, p.run("deliver", workload, stored.prefix))
		}
	}
	p.requireEffects(effects)
}

// fail delivers an event whose handler returns an error, and checks that its write is rolled back.
func (p process) fail(id string) {
	p.t.Helper()
	effects := p.db.count(p.t, "effects")
	p.run("fail", id)
	p.requireEffects(effects)
}

func (p process) requireEffects(want int) {
	p.t.Helper()
	if got := p.db.count(p.t, "effects"); got != want {
		p.t.Fatalf("%s: handlers wrote %d rows, want %d", p.name, got, want)
	}
}

func requireSame(t *testing.T, want, got string) {
	t.Helper()
	wantLines := strings.Split(want, "\n")
	gotLines := strings.Split(got, "\n")
	if len(gotLines) != len(wantLines) {
		t.Fatalf("the worker printed\n%s\nwant\n%s", got, want)
	}
	for i := range wantLines {
		if gotLines[i] != wantLines[i] {
			t.Errorf("the worker printed\n%s\nwant\n%s", gotLines[i], wantLines[i])
		}
	}
}
