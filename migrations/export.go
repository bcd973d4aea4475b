package migrations

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/pressly/goose/v3"
)

// Export writes the migrations as goose files into dir, an existing folder of the application's own migrations, and
// returns the paths of those that it wrote. They are numbered to come last, in the folder's way: where its newest file
// has a timestamp, or there is none, by the time in UTC, as goose create does; otherwise by the next number, with as
// many digits.
//
// A migration that the folder has already, for the same table, is left alone, whatever its number and its partitions:
// so a second Export returns no paths, and one after an update of the library writes what is new.
//
// The application's goose runs and records the files, so [WithVersionTable] means nothing here, and the application
// need not call [Up]; it should call [Validate]. A name without a schema means the first schema of the search path.
func Export(dir string, opts ...Option) (written []string, err error) {
	defer explain(&err, "export migrations")
	t, err := newTarget(gather(opts))
	if err != nil {
		return nil, err
	}
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	var last int64 // the highest version
	var digits int // how it is written
	var texts strings.Builder
	for _, entry := range entries {
		version, err := goose.NumericComponent(entry.Name())
		if err != nil || entry.IsDir() {
			continue // goose passes over it, too
		}
		if version > last {
			number, _, _ := strings.Cut(entry.Name(), "_")
			last, digits = version, len(number)
		}
		text, err := os.ReadFile(filepath.Join(dir, entry.Name())) //nolint:gosec // from the folder that the caller names
		if err != nil {
			return nil, err
		}
		texts.Write(text)
	}
	var on string
	if t.folder != "." {
		on = " on " + t.folder
	}
	for _, m := range t.migrations() {
		// By this line the file is known again: its name is the application's to change.
		mark := fmt.Sprintf("-- gorm-idempotency %s for %s", m.name, t.table.Quoted())
		if _, rest, there := strings.Cut(texts.String(), mark); there {
			if onDialect.FindString(rest) != on {
				return written, fmt.Errorf("%s has %s for another database: name that dialect, or delete the exported files", dir, m.name)
			}
			continue
		}
		if last++; digits == 0 || digits >= len(timestamp) {
			now, _ := strconv.ParseInt(time.Now().UTC().Format(timestamp), 10, 64) // digits alone
			last = max(last, now)
		}
		_, title, _ := strings.Cut(m.name, "_")
		path := filepath.Join(dir, fmt.Sprintf("%0*d_%s", digits, last, title))
		if err := os.WriteFile(path, []byte(mark+on+"\n"+m.text), 0o644); err != nil { //nolint:gosec // into the folder that the caller names
			return written, err
		}
		written = append(written, path)
	}
	return written, nil
}

// onDialect follows the mark, but on PostgreSQL. The first version has written the partitions there.
var onDialect = regexp.MustCompile(`^ on \w+`)

const timestamp = "20060102150405" // goose's
