//go:build !race

package sharedtx

// sequences is the number of random sequences that the model test runs.
const sequences = 20_000
