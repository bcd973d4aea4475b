package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/cmd/idempotency/internal/connect"
	"github.com/gorm-idempotency/idempotency/internal/operator/webui"
	"github.com/gorm-idempotency/idempotency/migrations"
)

const serveHelp = `Serve a web UI for looking up events and recovering those that have failed, and
print its URL. The UI has no authentication: anyone who can reach it can read
event IDs and stored responses. Press Ctrl-C to stop it.

By default, the UI is read-only, hides payloads, and listens on a free port of
127.0.0.1. The errors of inbox messages may quote a payload, so beyond loopback
they need --show-payloads too.

Every page names the server, the database and the table, without credentials.
An action that was confirmed under another name is rejected, unless this
database has its counted events.

To share the UI with a team, mount a handler of package tickets in your
application. That package's documentation describes the pages and actions:
https://pkg.go.dev/github.com/gorm-idempotency/idempotency/tickets

` + proxyAdvice

// proxyAdvice requires HTTPS because, without it, an action is accepted only if its Origin header matches Host.
const proxyAdvice = `A reverse proxy must authenticate users, and set the Host header to the address
that serve listens on (nginx: proxy_set_header Host 127.0.0.1). Actions then
work only if the proxy serves HTTPS.`

// serveCommand is the state of the serve command.
type serveCommand struct {
	application

	listen       string
	allowActions bool
	showPayloads bool
}

func newServe() *cobra.Command {
	s := &serveCommand{}
	command := &cobra.Command{
		Use:   "serve",
		Short: "Serve a web UI to look up and recover events",
		Long:  serveHelp,
		Example: `  idempotency serve --dsn postgres://user@localhost:5432/shop

  # Use a fixed port
  idempotency serve --listen 8090

  # Inspect dead letters, and retry or discard them
  idempotency serve --allow-actions --show-payloads`,
		Args:   cobra.NoArgs,
		PreRun: s.prepare,
		RunE:   s.withDB(s.run),
	}
	s.addFlags(command)
	s.addRetentionAndSourceFlags(command)
	flags := command.Flags()
	flags.StringVar(&s.listen, "listen", "127.0.0.1:0", "`ADDRESS`, or port of 127.0.0.1, to listen on")
	flags.BoolVar(&s.allowActions, "allow-actions", false, "allow the actions retry, cancel, settle and discard")
	flags.BoolVar(&s.showPayloads, "show-payloads", false, "show the payloads of inbox messages")
	return command
}

func (s *serveCommand) prepare(*cobra.Command, []string) {
	s.config.Retention = cmp.Or(s.config.Retention, unknownRetention)
	s.listen = listenAddress(s.listen)
	if s.allowActions {
		s.access = connect.ReadWrite
	}
}

func (s *serveCommand) run(command *cobra.Command, _ []string, db *gorm.DB) error {
	ctx := command.Context()
	stderr := command.ErrOrStderr()
	name, err := s.describeTable(db)
	if err != nil {
		return err
	}
	listener, err := (&net.ListenConfig{}).Listen(ctx, "tcp", s.listen)
	if err != nil {
		return fmt.Errorf("--listen: %w", err)
	}
	config := s.uiConfig(listener.Addr())
	config.Database = name
	ui := webui.New(db.Session(&gorm.Session{Logger: requestErrorLogger{db.Logger}}), config)
	server := &http.Server{Handler: checkHost(s.listen, ui), ReadHeaderTimeout: 10 * time.Second}
	stop := context.AfterFunc(ctx, func() { _ = server.Close() })
	defer stop()
	fmt.Fprintf(stderr, "Serving the web UI at http://%s/\n", listener.Addr())
	printNotes(command, s.exposureWarning(listener.Addr()))
	s.warnIfUnmigrated(command, db)
	if err := server.Serve(listener); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

// describeTable names the database and the table. On PostgreSQL it looks up the table's schema, because tenants may differ
// only in their search paths. A migration creates a missing table in the current schema.
func (s *serveCommand) describeTable(db *gorm.DB) (string, error) {
	const schemaQuery = `SELECT coalesce((
  SELECT nspname FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
  WHERE c.oid = pg_catalog.to_regclass(?::text)), current_schema(), '')`

	table := s.table
	usesSearchPath := db.Name() == "postgres" && table.Schema == ""
	if usesSearchPath {
		if err := db.Raw(schemaQuery, table.Quoted()).Scan(&table.Schema).Error; err != nil {
			return "", fmt.Errorf("find the schema of %s: %w", s.table, err)
		}
	}
	return fmt.Sprintf("%s, table %s", s.database, table), nil
}

// uiConfig shows errors by default only on the loopback interface, so that a shared UI reveals no part of a payload.
func (s *serveCommand) uiConfig(address net.Addr) webui.Config {
	return webui.Config{
		Actions:  webui.Feature{Enabled: s.allowActions, Setting: "idempotency serve --allow-actions"},
		Payloads: webui.Feature{Enabled: s.showPayloads, Setting: "idempotency serve --show-payloads"},
		Errors:   webui.Feature{Enabled: s.showPayloads || isLoopback(address), Setting: "idempotency serve --show-payloads"},
	}
}

// exposureWarning describes what other hosts can do. It returns "" for an address on the loopback interface.
func (s *serveCommand) exposureWarning(address net.Addr) string {
	if isLoopback(address) {
		return ""
	}
	abilities := "read event IDs and stored responses"
	if s.showPayloads {
		abilities = "read event IDs, stored responses and payloads"
	}
	if s.allowActions {
		abilities += ", and retry, cancel, settle or discard events"
	}
	return fmt.Sprintf("warning: the web UI listens beyond the loopback interface, and has no authentication. "+
		"Anyone who can reach %s can %s.", address, abilities)
}

func isLoopback(address net.Addr) bool {
	tcp, ok := address.(*net.TCPAddr)
	return ok && tcp.IP.IsLoopback()
}

// listenAddress returns the address for a value of --listen. A bare port is on the loopback interface.
func listenAddress(text string) string {
	if _, err := strconv.Atoi(text); err == nil {
		return net.JoinHostPort("127.0.0.1", text)
	}
	return text
}

// warnIfUnmigrated prints a warning for each problem with the schema. The server still starts, because the UI works as
// soon as the migrations have been applied.
func (a *application) warnIfUnmigrated(command *cobra.Command, db *gorm.DB) {
	const timeout = 5 * time.Second
	ctx, cancel := context.WithTimeout(command.Context(), timeout)
	defer cancel()
	var warnings []string
	pool, err := db.DB()
	if err == nil {
		warnings, err = migrations.Warnings(ctx, pool, migrations.WithTable(a.config.Table))
	}
	if err != nil && !errors.Is(err, context.Canceled) {
		warnings = append(warnings, strings.ReplaceAll(a.withTableHint(command, err).Error(), "idempotency: ", ""))
	}
	printWarnings(command, warnings)
}

// requestErrorLogger prints the errors of the web UI, whose pages refer to the log. The CLI's logger would discard them.
type requestErrorLogger struct{ logger.Interface }

func (l requestErrorLogger) Error(ctx context.Context, message string, args ...any) {
	if ctx.Err() == nil { // Otherwise the browser has canceled the request.
		l.Warn(ctx, message, args...)
	}
}

// checkHost rejects requests for any host name other than the server's own. This prevents DNS rebinding, in which an
// attacker's page points its own name at this server and reads it through the user's browser.
func checkHost(listen string, next http.Handler) http.Handler {
	listenHost, _, _ := net.SplitHostPort(listen)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		host, _, err := net.SplitHostPort(r.Host)
		if err != nil {
			host = strings.Trim(r.Host, "[]")
		}
		allowed := net.ParseIP(host) != nil || strings.EqualFold(host, "localhost") || strings.EqualFold(host, listenHost)
		if !allowed {
			const message = "Unexpected host name. Use the URL that idempotency serve printed.\n\n" + proxyAdvice +
				"\n\nAlternatively, mount a handler of package tickets in your application."
			http.Error(w, message, http.StatusMisdirectedRequest)
			return
		}
		next.ServeHTTP(w, r)
	})
}
