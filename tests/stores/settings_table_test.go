package stores_test

import (
	"context"
	"database/sql"
	"io"
	"log"
	"net"
	"strings"
	"time"

	mysqldriver "github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"gorm.io/gorm"
	"gorm.io/gorm/clause"
	"gorm.io/gorm/logger"
	"gorm.io/gorm/schema"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// setting is one field of the structs with which an application configures GORM and its drivers.
type setting struct {
	field string

	// value is assigned to the field. If it is a valueOf, its result is.
	value any

	// with sets another field, without which this one would have no effect.
	with func(*appSettings)

	// rejection is the text of the ErrUnsupported that a delivery returns. It is empty if the setting works.
	rejection string

	// modelLimit is the reason why queries of the model are not tested. Everything else is.
	modelLimit string

	// omitted is the reason why the setting is not tested.
	omitted string
}

// valueOf returns a value that depends on the test's database, or that tests must not share.
type valueOf func(a *appSettings) any

const (
	dryRunRejection = "dry-run mode"
	setByEveryCase  = "every case sets it"
	onlyForLogin    = "it affects only how a connection is opened and authenticated"
)

func withPrepareStmt(a *appSettings) { a.config.PrepareStmt = true }

// lastYear must not affect expiry, for which the plugin uses the database's clock.
func lastYear() time.Time { return time.Now().AddDate(-1, 0, 0) }

// verboseLogger formats every statement with its arguments.
var verboseLogger = logger.New(log.New(io.Discard, "", 0), logger.Config{LogLevel: logger.Info})

// upperCaseNamer is a schema.Namer whose names match none of the migrations'.
type upperCaseNamer struct{ schema.NamingStrategy }

func (upperCaseNamer) ColumnName(_, column string) string { return strings.ToUpper(column) }

func (upperCaseNamer) IndexName(table, column string) string {
	return strings.ToUpper("ix_" + table + "_" + column)
}

var gormConfigSettings = []setting{
	{field: "SkipDefaultTransaction", value: true},
	{field: "DefaultTransactionTimeout", value: time.Hour},
	{field: "DefaultContextTimeout", value: time.Hour},
	{field: "NamingStrategy", value: upperCaseNamer{}},
	{field: "FullSaveAssociations", value: true},
	{field: "Logger", value: verboseLogger},
	{field: "NowFunc", value: lastYear},
	{field: "DryRun", value: true, rejection: dryRunRejection},
	{field: "PrepareStmt", value: true},
	{field: "PrepareStmtMaxSize", value: 1, with: withPrepareStmt},
	{field: "PrepareStmtTTL", value: time.Second, with: withPrepareStmt},
	{field: "DisableAutomaticPing", value: true},
	{field: "DisableForeignKeyConstraintWhenMigrating", value: true},
	{field: "IgnoreRelationshipsWhenMigrating", value: true},
	{field: "DisableNestedTransaction", value: true},
	{field: "AllowGlobalUpdate", value: true},
	{field: "QueryFields", value: true},
	{field: "CreateBatchSize", value: 1},
	{field: "TranslateError", value: true},
	{field: "PropagateUnscoped", value: true},
	{field: "ClauseBuilders", value: valueOf(func(*appSettings) any {
		return map[string]clause.ClauseBuilder{"INSERT": func(c clause.Clause, builder clause.Builder) {
			_, _ = builder.WriteString("/* shop */ ")
			c.Builder = nil
			c.Build(builder)
		}}
	})},
	{field: "Plugins", value: valueOf(func(a *appSettings) any {
		return map[string]gorm.Plugin{"keys": idempotency.New(testdb.Configure(a.t, idempotency.Config{}))}
	})},
	{field: "ConnPool", omitted: "every dialector replaces it: see their field Conn"},
	{field: "Dialector", omitted: "gorm.Open replaces it with its first argument"},
}

var sessionSettings = []setting{
	{field: "DryRun", value: true, rejection: dryRunRejection},
	{field: "PrepareStmt", value: true},
	{field: "NewDB", value: true},
	{field: "Initialized", value: true},
	{field: "SkipHooks", value: true},
	{field: "SkipDefaultTransaction", value: true},
	{field: "DisableNestedTransaction", value: true},
	{field: "AllowGlobalUpdate", value: true},
	{field: "FullSaveAssociations", value: true},
	{field: "PropagateUnscoped", value: true},
	{field: "QueryFields", value: true},
	{field: "Context", value: valueOf(func(a *appSettings) any { return a.t.Context() })},
	{field: "Logger", value: verboseLogger},
	{field: "NowFunc", value: lastYear},
	{field: "CreateBatchSize", value: 1},
}

var namingSettings = []setting{
	{field: "TablePrefix", value: "shop_", with: func(a *appSettings) { a.plugin.Table = "idempotency_keys" }},
	{field: "SingularTable", value: true},
	{field: "NameReplacer", value: strings.NewReplacer("Event", "Message", "At", "Time", "_at", "_time")},
	{field: "NoLowerCase", value: true},
	{field: "IdentifierMaxLength", value: 24},
}

// registerAlias registers a driver under a second name, which differs from its dialector's default, and returns that.
func registerAlias(driverName string) string {
	pool, err := sql.Open(driverName, "")
	if err != nil {
		panic(err)
	}
	defer pool.Close()
	alias := "alias of " + driverName
	sql.Register(alias, pool.Driver())
	return alias
}

// existingPool opens the pool for a dialector's field Conn.
func existingPool(driverName string) valueOf {
	return func(a *appSettings) any {
		pool, err := sql.Open(driverName, a.dsn)
		requireNoError(a.t, err)
		return pool
	}
}

var postgresSettings = []setting{
	{field: "DriverName", value: "pgx/v5"},
	{field: "DSN", omitted: setByEveryCase},
	{field: "WithoutQuotingCheck", value: true},
	{field: "PreferSimpleProtocol", value: true},
	{field: "WithoutReturning", value: true},
	{field: "Conn", value: existingPool("pgx")},
	{field: "OptionOpenDB", value: []stdlib.OptionOpenDB{stdlib.OptionAfterConnect(func(ctx context.Context, conn *pgx.Conn) error {
		_, err := conn.Exec(ctx, "SET TimeZone = 'Pacific/Auckland'")
		return err
	})}},
}

var mysqlSettings = []setting{
	{field: "DriverName", value: registerAlias("mysql")},
	{field: "ServerVersion", value: "8.0.36", with: func(a *appSettings) { a.mysql.SkipInitializeWithVersion = true }},
	{field: "DSN", omitted: setByEveryCase},
	{field: "DSNConfig", omitted: "each of its fields has a case"},
	{field: "Conn", value: existingPool("mysql")},
	{field: "SkipInitializeWithVersion", value: true},
	{field: "DefaultStringSize", value: uint(16)},
	{field: "DefaultDatetimePrecision", value: new(0)},
	{field: "DisableWithReturning", value: true},
	{field: "DisableDatetimePrecision", value: true},
	{field: "DontSupportRenameIndex", value: true},
	{field: "DontSupportRenameColumn", value: true},
	{field: "DontSupportForShareClause", value: true},
	{field: "DontSupportNullAsDefaultValue", value: true},
	{field: "DontSupportRenameColumnUnique", value: true},
	{field: "DontSupportDropConstraint", value: true},
}

var mysqlDriverSettings = []setting{
	{field: "Params", value: map[string]string{"time_zone": "'+12:00'", "sql_mode": "'ANSI,NO_BACKSLASH_ESCAPES'"}},
	{field: "ConnectionAttributes", value: "program:shop"},
	{field: "Collation", value: "latin1_swedish_ci"},
	{field: "Loc", value: time.FixedZone("Auckland", 12*60*60), modelLimit: "the driver shifts its times, as its godoc says"},
	{field: "MaxAllowedPacket", value: 4096},
	{field: "Timeout", value: time.Minute},
	{field: "ReadTimeout", value: time.Minute},
	{field: "WriteTimeout", value: time.Minute},
	{field: "Logger", value: &mysqldriver.NopLogger{}},
	{field: "DialFunc", value: new(net.Dialer).DialContext},
	{field: "AllowAllFiles", value: true},
	{field: "CheckConnLiveness", value: false},
	{field: "ClientFoundRows", value: true},
	{field: "ColumnsWithAlias", value: true, modelLimit: "GORM then reads no model"},
	{field: "InterpolateParams", value: true},
	{field: "MultiStatements", value: true},
	{field: "ParseTime", value: false, modelLimit: "GORM then returns an error for any time.Time"},
	{field: "RejectReadOnly", value: true},
	{field: "User", omitted: setByEveryCase},
	{field: "Net", omitted: setByEveryCase},
	{field: "Addr", omitted: setByEveryCase},
	{field: "DBName", omitted: setByEveryCase},
	{field: "Passwd", omitted: onlyForLogin},
	{field: "ServerPubKey", omitted: onlyForLogin},
	{field: "TLSConfig", omitted: onlyForLogin},
	{field: "TLS", omitted: onlyForLogin},
	{field: "AllowCleartextPasswords", omitted: onlyForLogin},
	{field: "AllowFallbackToPlaintext", omitted: onlyForLogin},
	{field: "AllowNativePasswords", omitted: onlyForLogin},
	{field: "AllowOldPasswords", omitted: onlyForLogin},
}

// sqliteSettings are those of both dialectors for SQLite.
func sqliteSettings(driverName string) []setting {
	return []setting{
		{field: "DriverName", value: registerAlias(driverName)},
		{field: "DSN", omitted: setByEveryCase},
		{field: "Conn", value: existingPool(driverName)},
	}
}
