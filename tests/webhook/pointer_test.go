package webhook_test

import (
	"testing"

	"github.com/gorm-idempotency/idempotency/webhook"
)

func TestFieldIDReadsIndexesAsRFC6901Does(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ name, body, want string }{
		{"/0/id", `[{"id":"a"}]`, "a"},
		{"/1", ` ["a", 7] `, "7"},
		{"/0/id", `{"0":{"id":"member"}}`, "member"},
		{"/a/01", `{"a":{"01":"member","1":"other"}}`, "member"},
		{"/a/10", `{"a":[0,1,2,3,4,5,6,7,8,9,"tenth"]}`, "tenth"},
		{"/a/01", `{"a":["x","y"]}`, ""},
		{"/a/00", `{"a":["x","y"]}`, ""},
		{"/a/+1", `{"a":["x","y"]}`, ""},
		{"/01", `["x","y"]`, ""},
		{"/-", `["x"]`, ""},
		{"/0/id", `[]`, ""},
		{"/0/id", `[{"id":"null"}]`, ""},
		{"/0/id", `[{"id":"a"}] trailing`, ""},
		{"/0/id", `[{"id":"a"}`, ""},
		{"/0", `"text"`, ""},
		{"/0", `null`, ""},
		{"0", `["a name is not an index"]`, ""},
	} {
		got, err := webhook.FieldID(c.name)(nil, []byte(c.body))
		if (err != nil) != (c.want == "") || err == nil && got != c.want {
			t.Errorf("%s in %s: got %q and the error %v, want %q", c.name, c.body, got, err, c.want)
		}
	}
}
