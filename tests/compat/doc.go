// Package compat runs the conformance suite with drivers and plugins that the library itself does not depend on.
//
// Its tests may import any driver or GORM plugin, and any package of the library, including internal ones.
package compat
