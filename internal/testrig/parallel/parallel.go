// Package parallel runs more tests at once on a machine with few cores. It imports only the standard library.
package parallel

import (
	"flag"
	"runtime"
	"strconv"
	"testing"
)

// minTests is low enough for the tests to stay within the connection limits of their servers.
const minTests = 4

// Main is the TestMain of a package whose tests spend much of their time waiting, for a server or for a timeout. By
// default, go test runs only one test per core. An explicit -parallel flag still applies, because m.Run parses it later.
func Main(m *testing.M) {
	tests := max(minTests, runtime.GOMAXPROCS(0))
	if err := flag.Set("test.parallel", strconv.Itoa(tests)); err != nil {
		panic(err)
	}
	m.Run()
}
