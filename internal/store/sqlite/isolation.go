package sqlite

func (Dialect) SessionIsolation() string { return "" }

// CurrentRead changes nothing: a handler holds the write lock, so its snapshot is current.
func (Dialect) CurrentRead(query string) string { return query }
