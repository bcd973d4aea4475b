// Package dbname names the temporary databases of tests. It imports only the standard library.
package dbname

import (
	"crypto/rand"
	"fmt"
	"strings"
	"time"
)

// Pattern is a regular expression for the results of [New].
const Pattern = `^gormtest_[0-9]{10}_[0-9a-z]{26}$`

// New returns gormtest_<unix time>_<random>. The time lets a later process recognize a stale database.
func New() string {
	return fmt.Sprintf("gormtest_%d_%s", time.Now().Unix(), strings.ToLower(rand.Text()))
}
