package sqlbase

import "regexp"

// ErrorCondition is a kind of database error, as the failures table describes it.
type ErrorCondition struct {
	// Name is the same on every database, such as "unique violation".
	Name string

	// Objects finds names in the error's text, in groups called constraint, table and column. It must not be able to
	// match a part of a value that the text quotes. It may be nil.
	Objects *regexp.Regexp
}

// Describe returns the condition's name, followed by those of the objects that an error's text is about.
func (c ErrorCondition) Describe(text string) string {
	if c.Objects == nil {
		return c.Name
	}
	groups := c.Objects.FindStringSubmatch(text)
	if groups == nil {
		return c.Name
	}
	description := c.Name
	for _, kind := range []string{"constraint", "table", "column"} {
		if index := c.Objects.SubexpIndex(kind); index >= 0 && groups[index] != "" {
			description += ", " + kind + " " + groups[index]
		}
	}
	return description
}
