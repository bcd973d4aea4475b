package postgres

// DetectsHolders implements store.Admin.
func (admin) DetectsHolders() bool { return true }
