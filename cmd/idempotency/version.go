package main

import (
	"fmt"
	"runtime/debug"
)

// version returns the module version that the binary was built from. Binaries built by go run, or by go build without
// Git, have no version number.
func version() string {
	build, ok := debug.ReadBuildInfo()
	if !ok {
		return "of an unknown version"
	}
	return fmt.Sprintf("%s, built by %s", build.Main.Version, build.GoVersion)
}
