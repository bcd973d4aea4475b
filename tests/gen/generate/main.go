// Command generate writes package query with gorm.io/gen.
package main

import (
	"gorm.io/gen"

	"github.com/gorm-idempotency/idempotency/tests/gen/model"
)

func main() {
	generator := gen.NewGenerator(gen.Config{OutPath: "query"})
	generator.ApplyInterface(func(model.NoteQueries) {}, model.Note{})
	generator.Execute()
}
