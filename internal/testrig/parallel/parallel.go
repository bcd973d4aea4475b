// Package parallel runs more tests at once on a machine with few cores, and spends less time on their garbage. It imports
// only the standard library.
package parallel

import (
	"flag"
	"os"
	"runtime"
	"runtime/debug"
	"strconv"
	"testing"
)

// minTests is low enough for the tests to stay within the connection limits of their servers.
const minTests = 4

// Main is the TestMain of a package whose tests spend much of their time waiting, for a server or for a timeout. By
// default, go test runs only one test per core. An explicit -parallel flag still applies, because it is parsed later.
func Main(m *testing.M) {
	tests := max(minTests, runtime.GOMAXPROCS(0))
	if err := flag.Set("test.parallel", strconv.Itoa(tests)); err != nil {
		panic(err)
	}
	flag.Parse()
	collectLessOften()
	m.Run()
}

// collectLessOften lets the heap grow further between collections. The live heap of a test is so small that the default
// collects it constantly. Benchmarks keep the default, which applications have.
func collectLessOften() {
	const gcPercent = 400
	runsBenchmarks := flag.Lookup("test.bench").Value.String() != ""
	isConfigured := os.Getenv("GOGC") != ""
	if !runsBenchmarks && !isConfigured {
		debug.SetGCPercent(gcPercent)
	}
}
