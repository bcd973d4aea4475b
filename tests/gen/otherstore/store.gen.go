// Package otherstore stands for the output of another generator, whose files have the same suffix as those of gorm.io/gen.
package otherstore

import (
	"context"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/tests/gen/model"
	"github.com/gorm-idempotency/idempotency/tests/gen/query"
)

// AddWithGORM inserts a note.
func AddWithGORM(ctx context.Context, db *gorm.DB) error {
	return db.WithContext(ctx).Create(&model.Note{}).Error
}

// AddWithGen inserts a note with a query of gorm.io/gen.
func AddWithGen(ctx context.Context, db *gorm.DB) error {
	return query.Use(db).Note.WithContext(ctx).Create(&model.Note{})
}
