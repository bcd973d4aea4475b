//go:build exhaustive

package sharedtx

import "testing"

func TestManyTransactionsMatchModel(t *testing.T) {
	t.Parallel()
	compareWithModel(t, sequences)
}
