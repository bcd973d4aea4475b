package gormtest

import (
	"database/sql/driver"

	"github.com/DATA-DOG/go-sqlmock"

	"github.com/gorm-idempotency/idempotency/internal/store/mysql"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// mysqlScript is the script of a call on MySQL or MariaDB.
type mysqlScript struct{ portableScript }

func newMySQLScript(c call, dialect mysql.Dialect) *mysqlScript {
	s := &mysqlScript{}
	s.portableScript = portableScript{call: c, database: sqlbase.New(dialect, c.on.table), steps: s}
	return s
}

func (s *mysqlScript) begin() {
	if !s.joined() {
		s.prepare()
		s.on.mock.ExpectBegin()
		return
	}
	s.join()
	if s.firstCall() {
		s.checkColumns()
		s.setSavepoint() // txpool treats the next query as a possible write
		s.checkProblems()
	} else {
		s.setSavepoint()
	}
	s.on.exec(mysql.BeforeClaim)
}

func (s *mysqlScript) win() {
	s.claim(sqlmock.AnyArg()).WillReturnResult(sqlmock.NewResult(portableClaimedAt.UnixMicro(), 1))
	s.afterClaim()
}

func (s *mysqlScript) lose(digest sqlmock.Argument) {
	s.claim(digest)
	s.afterClaim()
}

func (s *mysqlScript) failClaim(err error) {
	s.claim(sqlmock.AnyArg()).WillReturnError(err)
	s.afterClaim()
	if s.joined() {
		s.checkAlive()
	}
}

// claim expects a claim, which inserts no row by default. It probes for a holder only in a transaction that the plugin
// began, because that is known to be READ COMMITTED.
func (s *mysqlScript) claim(digest sqlmock.Argument) *sqlmock.ExpectedExec {
	pluginBegan := s.on.depth == s.on.handlers
	claim := sqlbase.Claim{IDs: []string{s.eventID}, Probe: pluginBegan}
	statement, _ := mysql.Dialect{}.ClaimStatement(s.database.QuotedTable(), claim)
	args := []driver.Value{s.source, sqlmock.AnyArg(), s.eventID, s.digestArgument(digest)}
	if claim.Probe {
		args = append(args, s.source, s.eventID)
	}
	return s.on.exec(statement).WithArgs(args...)
}

func (s *mysqlScript) afterClaim() {
	if s.joined() {
		s.on.exec(mysql.AfterClaim)
	}
}

func (s *mysqlScript) checkAlive() {
	s.on.exec(mysql.SetAlive)
	s.on.exec(mysql.ReleaseAlive)
}
