// Package model has what the queries in package query are generated from.
package model

// Note is the only model.
type Note struct {
	ID   int64
	Text string
}

// NoteQueries are the queries that are written as SQL templates.
type NoteQueries interface {
	// INSERT INTO @@table (text) VALUES (@text)
	Insert(text string) error
}
