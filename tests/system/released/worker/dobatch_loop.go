//go:build no_dobatch

package main

// doBatch calls Do in a loop, so that releases without DoBatch also store keys for DoBatch to replay.
var doBatch = doEach
