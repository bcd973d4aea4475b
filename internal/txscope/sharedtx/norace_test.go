//go:build !race

package sharedtx

const sequences = 20_000
