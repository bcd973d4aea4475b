package sqltext

import (
	"strings"
	"testing"
)

func TestParseSearch(t *testing.T) {
	t.Parallel()
	const none = ""
	for query, want := range map[string]string{
		"SELECT * FROM `w` WHERE `w`.`id` = ? AND `w`.`deleted_at` IS NULL ORDER BY `w`.`id` LIMIT ? FOR UPDATE": "`w`: id",

		"SELECT a FROM db.w AS x WHERE (x.a = 1 AND b = 'b') AND (c = ? OR d = ?) LOCK IN SHARE MODE": "db.w: a b",
		"SELECT 1 FROM w x WHERE id IN (1);":                                    "w: id",
		"UPDATE w SET a = IF(b = 1, 2, 3), c = 4 WHERE id = ? AND balance >= ?": "w: id",
		"DELETE FROM w WHERE (w.a, w.b) IN ((?, 2))":                            "w: a b",
		"UPDATE IGNORE w SET a = 1 WHERE id = ?":                                "w: id",
		"DELETE FROM w WHERE id = ?":                                            "w: id",

		"SELECT * FROM w WHERE id = 1 OR a = 2":            "w: ",
		"SELECT * FROM w WHERE id = 1 AND a = 2 || b":      "w: ",
		"SELECT * FROM w WHERE (id = 1) OR (a = 2)":        "w: ",
		"SELECT * FROM w WHERE a BETWEEN 1 AND id = 2":     "w: ",
		"SELECT * FROM w WHERE id NOT IN (1, 2)":           "w: ",
		"DELETE FROM w WHERE (a, b) IN ((1, 2), (3, 4))":   "w: ",
		"SELECT * FROM w WHERE NOT id = 1":                 "w: ",
		"SELECT * FROM w WHERE (id = 1) = 0":               "w: ",
		"SELECT * FROM w WHERE id = parent AND a >= 1":     "w: ",
		"SELECT * FROM w WHERE id = 1 + a AND b IN (1, 2)": "w: ",

		"SELECT count(*) FROM w WHERE id = 1":                           none,
		"SELECT * FROM w FOR UPDATE":                                    none,
		"SELECT * FROM w JOIN e ON e.w = w.id WHERE w.id = 1":           none,
		"SELECT * FROM w, e WHERE w.id = 1":                             none,
		"SELECT (SELECT 1 FROM e FOR UPDATE) FROM w WHERE id = 1":       none,
		"SELECT * FROM w WHERE id = 1; DELETE FROM e":                   none,
		"UPDATE w JOIN e ON e.w = w.id SET a = 1 WHERE w.id = 1":        none,
		"UPDATE w SET a = (SELECT sum(a) FROM e) WHERE id = 1":          none,
		"SELECT * FROM w WHERE (id = 1":                                 none,
		"INSERT INTO w SELECT * FROM e WHERE id = 1 LOCK IN SHARE MODE": none,
	} {
		got := none
		if search, ok := ParseSearch(query); ok {
			got = search.Table + ": " + strings.Join(search.Fixed, " ")
		}
		if got != want {
			t.Errorf("%s: got %q, want %q", query, got, want)
		}
	}
}

func TestHasLockingSelect(t *testing.T) {
	t.Parallel()
	for query, want := range map[string]bool{
		"SELECT 1 FROM w FOR SHARE":                            true,
		"(SELECT 1 FROM w FOR UPDATE)":                         true,
		"SET STATEMENT a=1 FOR SELECT 1 FROM w FOR UPDATE":     true,
		"DELETE FROM w WHERE id IN (SELECT w FROM e)":          true,
		"WITH e AS (SELECT 1) UPDATE w SET a = 1":              true,
		"SELECT 'FOR UPDATE' FROM w":                           false,
		"SELECT 1 FROM w /*!80000 FOR SHARE*/":                 false,
		"INSERT INTO w VALUES (1) ON DUPLICATE KEY UPDATE a=1": false,
	} {
		if got := HasLockingSelect(query); got != want {
			t.Errorf("%s: got %t, want %t", query, got, want)
		}
	}
}
