//go:build race

package sharedtx

// sequences is the number of random sequences that the model test runs. The race detector makes each ten times slower.
const sequences = 2_000
