package abs

import "testing"

func TestAbs(t *testing.T) {
	if got := Abs(-1); got != 1 {
		t.Errorf("got %d, want 1", got)
	}
}

func TestAlwaysFails(t *testing.T) {
	t.Error("this test fails without a mutation")
}
