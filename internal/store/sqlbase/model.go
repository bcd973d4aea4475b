package sqlbase

import (
	"slices"

	"gorm.io/gorm/schema"
)

// SetColumnTypes replaces the PostgreSQL types in the model of the key table. types has the type of each column by name.
func SetColumnTypes(model *schema.Schema, types map[string]string) {
	for name, columnType := range types {
		field := model.FieldsByDBName[name]
		field.NotNull = field.NotNull || field.PrimaryKey // SQLite allows NULL in a primary key.
		field.DataType = schema.DataType(columnType)
		field.DefaultValue = ""
		field.HasDefaultValue = false
		field.Tag = ""
		field.TagSettings = map[string]string{"TYPE": columnType}
		if name == "claimed_at" || name == "expires_at" {
			field.TagSettings["INDEX"] = "INDEX"
			field.Tag = `gorm:"index"` // GORM reads an index's definition only from the tag.
		}
	}
	const postgresOnly = "response_body"
	model.FieldsByDBName[postgresOnly].IgnoreMigration = true
	model.DBNames = slices.DeleteFunc(model.DBNames, func(name string) bool { return name == postgresOnly })
}
