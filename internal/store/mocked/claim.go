package mocked

// ClaimID is what a mock returns for a claim on PostgreSQL: the encoded time 2000-01-01 00:00 UTC.
const ClaimID = "0000000000000000"

// IsClaim reports whether a mock returned a claim's ID. Unlike [Is], it also recognizes a mock behind a wrapping driver.
func IsClaim(id any) bool { return marker != nil && id == ClaimID }
