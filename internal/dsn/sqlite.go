package dsn

import (
	"cmp"
	"errors"
	"net/url"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// DefaultBusyTimeout is how long to wait for another connection's lock on a SQLite file, unless the DSN specifies it.
const DefaultBusyTimeout = 10 * time.Second

// The errors of [ParseSQLite].
var (
	ErrInMemory = errors.New("the DSN names an in-memory or temporary SQLite database, which only the process that " +
		"created it can access: specify the path of a database file")

	ErrNotAFile = errors.New("the DSN has an unknown URL scheme or a password, so it is not the path of a SQLite file: " +
		"use postgres://user:password@host/database, mysql://user:password@host/database or sqlite:PATH")

	ErrBusyTimeout = errors.New("the busy timeout in the DSN must be a number of milliseconds")
)

var (
	sqliteScheme = regexp.MustCompile(`^sqlite3?:(//)?`)

	// fileScheme includes the only host that SQLite accepts.
	fileScheme = regexp.MustCompile(`^file:(//localhost(/)|//)?`)

	// parameterStart distinguishes the question mark that begins the parameters from one in a file name.
	parameterStart = regexp.MustCompile(`\?([\w-]+(=|&|$)|&|$)`)

	// serverPrefix matches a URL scheme, or a user and password. A single letter is a Windows drive.
	serverPrefix = regexp.MustCompile(`^[\w+:-]{2,}://|^[^/\\:?]{2,}:.*@|^\w:[^/\\].*@|\spassword\s*=`)

	percentEscape = regexp.MustCompile(`%[[:xdigit:]]{2}`)

	// pragmaPattern matches both "name(value)" and "name = value".
	pragmaPattern = regexp.MustCompile(`^\s*(\w+)\s*[(=]\s*['"]?([^'")]*?)['"]?\s*\)?\s*$`)
)

// SQLite is a database file, and the DSN parameters that matter to a second process.
//
// Other parameters are ignored. They tune the application's connections, and some, such as journal_mode, would change
// the file.
type SQLite struct {
	Path string

	// ReadOnly is set by mode=ro, query_only and immutable.
	ReadOnly bool

	// Immutable declares that no process changes the file, so it needs no locks.
	Immutable bool

	// VFS determines how the file is locked, so all processes must use the same one.
	VFS string

	// ForeignKeys is true unless the DSN disables them, so that deleting a key has the same effect as on a server.
	ForeignKeys bool

	BusyTimeout time.Duration
}

// ParseSQLite parses a path, a file: URI, or a URL with the scheme sqlite or sqlite3. Each may have the parameters of
// mattn/go-sqlite3 or of the pure-Go drivers. Its errors never contain any part of text.
func ParseSQLite(text string) (SQLite, error) {
	path, query := splitSQLite(strings.TrimSpace(text))
	settings := parseSettings(query)
	inMemory := path == "" || path == ":memory:" || settings["mode"] == "memory" || settings["vfs"] == "memdb"
	if inMemory {
		return SQLite{}, ErrInMemory
	}
	if serverPrefix.MatchString(path + "?" + query) { // Callers print the path, and a password may contain "?".
		return SQLite{}, ErrNotAFile
	}

	file := SQLite{
		Path:        path,
		Immutable:   isOn(settings["immutable"]),
		VFS:         settings["vfs"],
		ForeignKeys: settings["foreign_keys"] == "" || isOn(settings["foreign_keys"]),
		BusyTimeout: DefaultBusyTimeout,
	}
	file.ReadOnly = file.Immutable || settings["mode"] == "ro" || isOn(settings["query_only"])
	if timeout, isSet := settings["busy_timeout"]; isSet {
		milliseconds, err := strconv.ParseUint(timeout, 10, 31)
		if err != nil {
			return SQLite{}, ErrBusyTimeout
		}
		file.BusyTimeout = time.Duration(milliseconds) * time.Millisecond
	}
	return file, nil
}

// splitSQLite returns the decoded path and the raw parameters of a DSN.
func splitSQLite(text string) (path, query string) {
	isURL := sqliteScheme.MatchString(text)
	text = sqliteScheme.ReplaceAllString(text, "")
	if fileScheme.MatchString(text) { // SQLite defines this format, so it must name the file that the application opens.
		text, _, _ = strings.Cut(text, "#")
		path, query, _ = strings.Cut(fileScheme.ReplaceAllString(text, "$2"), "?")
		return decodePath(path), query
	}

	path = text
	if start := parameterStart.FindStringIndex(text); start != nil {
		path = text[:start[0]]
		query = text[start[0]+1:]
	}
	if isURL {
		return decodePath(path), query
	}
	return path, query
}

// decodePath converts the path of a URL to that of a file. Like SQLite, it keeps a percent sign that begins no escape.
func decodePath(path string) string {
	path = percentEscape.ReplaceAllStringFunc(path, func(escape string) string {
		decoded, _ := url.PathUnescape(escape) // The pattern matches only valid escapes.
		return decoded
	})
	relative := strings.TrimPrefix(path, "/")
	if filepath.VolumeName(relative) != "" { // On Windows, /C:/shop.db is C:/shop.db.
		return relative
	}
	return path
}

// parseSettings returns the parameters and pragmas of a DSN. It renames the parameters of mattn/go-sqlite3 to
// the corresponding pragmas.
func parseSettings(query string) map[string]string {
	aliases := map[string]string{"timeout": "busy_timeout", "fk": "foreign_keys"}
	settings := make(map[string]string)
	for parameter := range strings.SplitSeq(query, "&") {
		if decoded, err := url.QueryUnescape(parameter); err == nil {
			parameter = decoded
		}
		name, value, _ := strings.Cut(parameter, "=")
		if pragma := pragmaPattern.FindStringSubmatch(value); name == "_pragma" && pragma != nil {
			name = pragma[1]
			value = pragma[2]
		}
		name = strings.ToLower(strings.TrimPrefix(name, "_"))
		settings[cmp.Or(aliases[name], name)] = value
	}
	return settings
}

func isOn(value string) bool {
	return slices.Contains([]string{"1", "on", "true", "yes"}, strings.ToLower(value))
}
