package sqlbase

// MissingObject reports whether a statement needs a table or column that does not exist.
func (d *Database) MissingObject(err error) bool { return d.Meaning(err) == Missing }
