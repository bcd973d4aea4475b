package postgres

import (
	"context"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// replayFunctions are called only by Statements.Peek, which an application may never need. The functions of a
// reservation are not listed, because batches work without them.
var replayFunctions = []string{"pg_try_advisory_xact_lock_shared(bigint)"}

// checkPrivileges reports the most severe consequence of revoked functions.
func (h health) checkPrivileges(ctx context.Context, report *store.HealthReport) error {
	for _, use := range []struct {
		functions   []string
		severity    store.Severity
		consequence string
	}{
		{deliveryFunctions, store.Critical, "its deliveries fail"},
		{replayFunctions, store.Warning, "Replay fails, and so do webhooks that look up an event's earlier ID"},
	} {
		grant, err := missingGrant(ctx, h.q, h.table, use.functions)
		if err != nil {
			return err
		}
		if grant == "" {
			continue
		}
		report.Add(store.Finding{
			Check:    "privileges",
			Severity: use.severity,
			Message:  "This role may not execute a built-in function, so " + use.consequence + ".",
			Remedy:   "As a superuser, run: " + grant + ";",
		})
		return nil
	}
	return nil
}

// APIAccessRemedy returns the instructions that revoke the access of the API roles, or "" if they have none.
func APIAccessRemedy(ctx context.Context, q store.Querier, keys store.Table, versionTables ...store.Table) (string, error) {
	statements, err := store.ReadCatalog(ctx, q)(apiAccessQuery(keys, versionTables...))
	if err != nil || len(statements) == 0 {
		return "", err
	}
	return "As the tables' owner, run: " + strings.Join(statements, "; ") +
		"; If this finding remains, the access comes from a grant to PUBLIC, or from another role.", nil
}

func (h health) checkAPIAccess(ctx context.Context, report *store.HealthReport) error {
	remedy, err := APIAccessRemedy(ctx, h.q, h.table)
	if remedy == "" {
		return err
	}
	report.Add(store.Finding{
		Check:    "api-access",
		Severity: store.Critical,
		Message:  "The roles of an HTTP API may use the plugin's tables, so its clients could read responses and delete keys.",
		Remedy:   remedy,
	})
	return nil
}
