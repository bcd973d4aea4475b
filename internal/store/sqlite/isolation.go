package sqlite

func (Dialect) SessionIsolationQuery() string { return "" }

// CurrentRead changes nothing: a handler holds the write lock, so its snapshot is current.
func (Dialect) CurrentRead(query string) string { return query }
