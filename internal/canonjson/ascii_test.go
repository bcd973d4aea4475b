package canonjson_test

import (
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
)

func TestASCII(t *testing.T) {
	t.Parallel()
	const want = `["a\n","\u00e9\u009b","\ud83d\ude00"]`
	if got := canonjson.ASCII([]string{"a\n", "é\u009b", "😀"}); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
