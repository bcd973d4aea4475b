package mysql

import "github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"

func (d Dialect) SessionIsolation() string { return d.Isolation() }

func (Dialect) CurrentRead(query string) string { return sqltext.WithShareLock(query) }
