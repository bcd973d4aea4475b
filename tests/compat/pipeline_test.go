package compat_test

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

// pipeline.New interprets its configuration in the same way as each version of GORM's driver. Since 1.6.0, that driver
// reads a timestamp in the DSN's time zone, but in UTC if it was given an existing pool.
func TestPipelineMatchesGORMDriver(t *testing.T) {
	t.Parallel()
	for name, setting := range map[string]struct {
		config postgres.Config
		gorm   gorm.Config
	}{
		"TimeZone":             {},
		"PreferSimpleProtocol": {config: postgres.Config{PreferSimpleProtocol: true}},
		"PrepareStmt":          {gorm: gorm.Config{PrepareStmt: true}},
		"DriverName":           {config: postgres.Config{DriverName: "pgx"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			setting.config.DSN = withParams(gormtest.DSN(t), "TimeZone=Asia/Shanghai")
			setting.gorm.TranslateError = true
			want := describeHandle(t, open(t, postgres.New(setting.config), setting.gorm))
			if got := describeHandle(t, open(t, pipeline.New(setting.config), setting.gorm)); got != want {
				t.Errorf("got\n%s\nwant, as with GORM's driver,\n%s", got, want)
			}
		})
	}
}

type reading struct {
	ID      uint
	Without time.Time `gorm:"type:timestamp"`
	With    time.Time `gorm:"type:timestamptz"`
}

// describeHandle describes what an application can observe on a handle: rows and times as they are read and as they are
// stored, an error, and the query mode of pgx.
func describeHandle(t *testing.T, db *gorm.DB) string {
	t.Helper()
	noon := time.Date(2026, 7, 1, 12, 0, 0, 0, time.FixedZone("", 2*60*60))
	written := reading{Without: noon, With: noon}
	var read reading
	var text string
	requireNoError(t, errors.Join(
		db.Migrator().DropTable(&reading{}), db.AutoMigrate(&reading{}), db.Create(&written).Error, db.Take(&read).Error,
		db.Raw("SELECT concat_ws(' ', r, current_setting('TimeZone')) FROM readings r").Scan(&text).Error,
	))
	pool, err := db.DB()
	requireNoError(t, err)
	single, err := pool.Conn(t.Context())
	requireNoError(t, err)
	defer single.Close()
	var mode pgx.QueryExecMode
	requireNoError(t, single.Raw(func(raw any) error {
		mode = raw.(interface{ Conn() *pgx.Conn }).Conn().Config().DefaultQueryExecMode
		return nil
	}))
	return fmt.Sprintln(written.ID, read, text, db.Create(&reading{ID: 1}).Error, mode)
}
