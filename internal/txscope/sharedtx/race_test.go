//go:build race

package sharedtx

// sequences is how many the model test runs. The race detector makes each of them ten times as long.
const sequences = 2_000
