// Package gen tests the plugin with queries that gorm.io/gen has generated. It is a module of its own, so that users do not
// download that generator. After changing package model or the version of gorm.io/gen, run go generate.
package gen

//go:generate go run ./generate
