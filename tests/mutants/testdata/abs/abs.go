// Package abs is what the runner's own tests mutate.
package abs

// Abs returns the absolute value of n.
func Abs(n int) int {
	if n < 0 {
		return -n
	}
	return n
}
