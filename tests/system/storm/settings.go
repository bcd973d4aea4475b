//go:build unix

package main

import (
	"database/sql"
	"fmt"
)

// checkSettings compares the session settings of a pooled connection with those from before the first delivery.
func (a *application) checkSettings(pool *sql.DB, want string) {
	var got string
	err := pool.QueryRow(a.database.settings).Scan(&got)
	if err == nil && got != want {
		sendReport(violationReport, fmt.Sprintf("a pooled connection has the settings %q, want %q", got, want))
	}
}
