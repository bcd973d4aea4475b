package delivery

// String makes the messages of failed tests readable.
func (o Outcome) String() string {
	return [...]string{Failed: "failed", Executed: "executed", Replayed: "replayed", Mismatch: "mismatch", InFlight: "in flight", NotFound: "not found"}[o]
}
