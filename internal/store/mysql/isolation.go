package mysql

import "github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"

func (d Dialect) SessionIsolationQuery() string { return d.IsolationQuery() }

func (Dialect) CurrentRead(query string) string { return sqltext.WithShareLock(query) }
