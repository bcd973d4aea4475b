package store

import (
	"fmt"
	"strings"
)

// ParseDialect returns GORM's name for a database, given any name that GORM, goose or a driver uses for it.
func ParseDialect(name string) (string, error) {
	switch strings.ToLower(strings.TrimSpace(name)) {
	case "postgres", "postgresql", "pgx":
		return "postgres", nil
	case "mysql", "mariadb":
		return "mysql", nil
	case "sqlite", "sqlite3":
		return "sqlite", nil
	}
	return "", fmt.Errorf("unknown dialect %q: want postgres, mysql, mariadb or sqlite", name)
}
