// Package plainmock tests hand-written go-sqlmock expectations, in a program that does not import gormtest.
package plainmock

import (
	"context"
	"database/sql"
	"encoding/base64"
	"errors"
	"log"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/DATA-DOG/go-sqlmock"
	"github.com/jackc/pgx/v5/pgconn"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
)

const claimedAt = "0002f0a1b2c3d4e5"

// open returns a handle on a mock. The test fails if an expectation is unmet, or anything is logged.
func open(t *testing.T) (*gorm.DB, sqlmock.Sqlmock) {
	t.Helper()
	pool, mock, err := sqlmock.New()
	if err != nil {
		t.Fatal(err)
	}
	var logged strings.Builder
	db, err := gorm.Open(postgres.New(postgres.Config{Conn: pool}), &gorm.Config{
		Logger: logger.New(log.New(&logged, "", 0), logger.Config{LogLevel: logger.Warn}),
	})
	if err != nil {
		t.Fatal(err)
	}
	if err := db.Use(idempotency.New(idempotency.Config{})); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := mock.ExpectationsWereMet(); err != nil || logged.Len() > 0 {
			t.Errorf("got the error %v and the log %q, want neither", err, &logged)
		}
		_ = pool.Close()
	})
	return db, mock
}

func TestHandWrittenMockOfABatch(t *testing.T) {
	t.Parallel()
	db, mock := open(t)
	events := make([]idempotency.Event, 100) // A real server would be asked for room for their locks.
	for i := range events {
		events[i].ID = strconv.Itoa(i)
	}
	claimed := sqlmock.NewRows([]string{"claimed_at", "event_id"})
	for _, event := range events {
		claimed.AddRow(claimedAt, base64.StdEncoding.EncodeToString([]byte(event.ID)))
	}
	mock.ExpectBegin()
	mock.ExpectQuery(`INSERT INTO "idempotency_keys"`).WillReturnRows(claimed)
	mock.ExpectExec("DELETE FROM carts").WillReturnResult(sqlmock.NewResult(0, 2))
	mock.ExpectCommit()

	_, err := idempotency.DoBatch(db, "shop", events, func(tx *gorm.DB, _ []idempotency.Event) error {
		return tx.Exec("DELETE FROM carts").Error
	})
	if err != nil {
		t.Error(err)
	}
}

func TestRecordOfAFailureIsOptionalOnAMock(t *testing.T) {
	t.Parallel()
	errDeclined := errors.New("declined")
	for _, expectsRecord := range []bool{false, true} {
		db, mock := open(t)
		mock.ExpectBegin()
		mock.ExpectQuery(`INSERT INTO "idempotency_keys"`).WillReturnRows(sqlmock.NewRows([]string{"claimed_at"}).AddRow(claimedAt))
		mock.ExpectRollback()
		if expectsRecord {
			mock.ExpectExec(`INSERT INTO "idempotency_keys_failures"`).WillReturnResult(sqlmock.NewResult(0, 1))
		}

		_, err := idempotency.Do(db, "shop", "a", nil, func(*gorm.DB) error { return errDeclined })
		if !errors.Is(err, errDeclined) {
			t.Errorf("got %v, want %v", err, errDeclined)
		}
		// Do waits only a second for the record, which is written in the background.
		for began := time.Now(); mock.ExpectationsWereMet() != nil && time.Since(began) < time.Minute; {
			time.Sleep(time.Millisecond)
		}
	}
}

// A real connection would be checked after the read, which no test could expect.
func TestHandWrittenMockOfAReadThatTimesOut(t *testing.T) {
	t.Parallel()
	db, mock := open(t)
	mock.ExpectBegin()
	mock.ExpectQuery(`INSERT INTO "idempotency_keys"`).WillReturnRows(sqlmock.NewRows([]string{"claimed_at"}).AddRow(claimedAt))
	mock.ExpectQuery(`SELECT count`).WillReturnError(context.DeadlineExceeded)
	mock.ExpectCommit()

	_, err := idempotency.Do(db, "shop", "e", nil, func(tx *gorm.DB) error {
		quiet := tx.Session(&gorm.Session{Logger: logger.Discard})
		if err := quiet.Table("carts").Count(new(int64)).Error; !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("the read returned %v, want DeadlineExceeded", err)
		}
		return nil
	})
	if err != nil {
		t.Error(err)
	}
}

func TestPluginAcceptsAPoolThatWasNeverOpened(t *testing.T) {
	t.Parallel()
	db, err := gorm.Open(postgres.New(postgres.Config{Conn: &sql.DB{}}), &gorm.Config{DryRun: true, DisableAutomaticPing: true})
	if err != nil {
		t.Fatal(err)
	}
	if err := db.Use(idempotency.New(idempotency.Config{})); err != nil {
		t.Error(err)
	}
}

// A real connection would be discarded, but that of a mock cannot be reopened.
func TestMockSurvivesAReadOnlyError(t *testing.T) {
	t.Parallel()
	db, mock := open(t)
	db = db.Session(&gorm.Session{Logger: logger.Discard})
	readOnly := &pgconn.PgError{Code: "25006"}
	for range 2 {
		mock.ExpectBegin()
		mock.ExpectQuery(`INSERT INTO "idempotency_keys"`).WillReturnError(readOnly)
		mock.ExpectRollback()

		_, err := idempotency.Do(db, "shop", "1", nil, func(*gorm.DB) error { return nil })
		if !errors.Is(err, readOnly) {
			t.Fatalf("got error %v, want %v", err, readOnly)
		}
	}
}
