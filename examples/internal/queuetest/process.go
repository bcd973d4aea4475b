package queuetest

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"sync"
	"testing"
)

// process is the test's side of a consumer process. See [Main] for the other side.
type process struct {
	t       *testing.T
	name    string
	command *exec.Cmd
	input   io.Writer
	notices syncBuffer
	log     syncBuffer

	// exited is closed after exitErr is set.
	exited  chan struct{}
	exitErr error
}

// startProcess returns a process that has connected, and begins to consume at the first call of resume.
func startProcess(t *testing.T, name, broker, dsn string, holds ...hold) *process {
	t.Helper()
	encoded, err := json.Marshal(plan{Test: t.Name(), Broker: broker, DSN: dsn, Holds: holds})
	Must(t, err)
	executable, err := os.Executable()
	Must(t, err)

	p := &process{t: t, name: name, exited: make(chan struct{})}
	p.command = exec.CommandContext(t.Context(), executable) //nolint:gosec // It is this test's own binary.
	p.command.Env = append(os.Environ(), planVariable+"="+string(encoded))
	p.command.Stdout = &p.notices
	p.command.Stderr = &p.log
	p.input, err = p.command.StdinPipe()
	Must(t, err)
	Must(t, p.command.Start())
	go func() {
		p.exitErr = p.command.Wait()
		close(p.exited)
	}()
	t.Cleanup(func() {
		<-p.exited
		if log := p.log.bytes(); t.Failed() {
			t.Logf("end of the log of process %s:\n%s", name, log[max(len(log)-4000, 0):])
		}
	})
	p.await(ready, 1)
	return p
}

// resume ends the current hold, or else the next one.
func (p *process) resume() {
	p.t.Helper()
	_, err := fmt.Fprintln(p.input)
	Must(p.t, err)
}

func (p *process) count(n notice) int { return bytes.Count(p.notices.bytes(), []byte(n+"\n")) }

// await waits until the process has printed a notice the given number of times.
func (p *process) await(n notice, times int) {
	p.t.Helper()
	Await(p.t, fmt.Sprintf("process %s is %s", p.name, n), func() bool {
		select {
		case <-p.exited:
			p.t.Fatalf("process %s exited before it was %s: %v", p.name, n, p.exitErr)
		default:
		}
		return p.count(n) >= times
	})
}

func (p *process) signal(signal os.Signal) {
	p.t.Helper()
	Must(p.t, p.command.Process.Signal(signal))
}

func (p *process) kill() {
	p.t.Helper()
	p.signal(os.Kill)
	<-p.exited
}

func (p *process) requireCleanExit() {
	p.t.Helper()
	select {
	case <-p.exited:
		Must(p.t, p.exitErr)
	case <-Context(p.t).Done():
		p.t.Fatalf("process %s did not exit", p.name)
	}
}

type syncBuffer struct {
	mu   sync.Mutex
	data []byte
}

func (b *syncBuffer) Write(data []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.data = append(b.data, data...)
	return len(data), nil
}

func (b *syncBuffer) bytes() []byte {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.data
}
