package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/tooling/webui"
	"github.com/gorm-idempotency/idempotency/migrations"
)

func newServe() *cobra.Command {
	var a application
	var listen string
	command := &cobra.Command{
		Use:   "serve",
		Short: "Serve a web UI for looking up events",
		Long: `Serve a read-only web UI for looking up events. Press Ctrl-C to stop it.

The UI has no authentication: anyone who can reach its address can read event
IDs and stored responses. By default it listens on a free port of 127.0.0.1.
To share it with a team, mount tickets.Handler in your application's admin area.`,
		Example: `  idempotency serve --dsn postgres://user@localhost:5432/shop

  # Use a fixed port.
  idempotency serve --listen 8090`,
		Args:   cobra.NoArgs,
		PreRun: func(*cobra.Command, []string) { a.config.Retention = cmp.Or(a.config.Retention, unknownRetention) },
		RunE: a.withDB(func(command *cobra.Command, _ []string, db *gorm.DB) error {
			ctx := command.Context()
			listen = listenAddress(listen)
			listener, err := (&net.ListenConfig{}).Listen(ctx, "tcp", listen)
			if err != nil {
				return fmt.Errorf("--listen: %w", err)
			}
			ui := webui.New(db.Session(&gorm.Session{Logger: requestErrorLogger{db.Logger}}), a.inspect)
			server := &http.Server{Handler: checkHost(listen, ui), ReadHeaderTimeout: 10 * time.Second}
			stop := context.AfterFunc(ctx, func() { _ = server.Close() })
			defer stop()
			fmt.Fprintf(command.ErrOrStderr(), "Serving the web UI at http://%s/\n", listener.Addr())
			a.warnIfUnmigrated(ctx, db, command.ErrOrStderr())
			if err := server.Serve(listener); !errors.Is(err, http.ErrServerClosed) {
				return err
			}
			return nil
		}),
	}
	a.addFlags(command)
	a.addRetentionAndSourceFlags(command)
	command.Flags().StringVar(&listen, "listen", "127.0.0.1:0", "`ADDRESS`, or port of 127.0.0.1, to listen on")
	return command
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
func (a *application) warnIfUnmigrated(ctx context.Context, db *gorm.DB, stderr io.Writer) {
	const timeout = 5 * time.Second
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var warnings []string
	pool, err := db.DB()
	if err == nil {
		warnings, err = migrations.Warnings(ctx, pool, migrations.WithTable(a.config.Table))
	}
	if err != nil && !errors.Is(err, context.Canceled) {
		warnings = append(warnings, strings.ReplaceAll(err.Error(), "idempotency: ", ""))
	}
	for _, warning := range warnings {
		fmt.Fprintln(stderr, wrapText("warning: "+warning, terminalWidth(stderr)))
	}
}

// requestErrorLogger prints the errors of the web UI, whose pages refer to the log. The CLI's logger would discard them.
type requestErrorLogger struct{ logger.Interface }

func (l requestErrorLogger) Error(ctx context.Context, message string, args ...any) {
	if ctx.Err() == nil { // Otherwise the browser has canceled the request.
		l.Warn(ctx, message, args...)
	}
}

// inspect calls doctor.Inspect. If the retention is unknown, it omits the findings that depend on it.
func (a *application) inspect(ctx context.Context, db *gorm.DB) (*doctor.Report, error) {
	report, err := doctor.Inspect(ctx, db)
	if err != nil {
		return nil, err
	}
	if a.config.Retention == unknownRetention {
		report.Findings = slices.DeleteFunc(report.Findings, func(f doctor.Finding) bool { return f.Check == store.CheckDeletedEarly })
	}
	return report, nil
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
			http.Error(w, "Unexpected host name. Use the URL that idempotency serve printed.", http.StatusMisdirectedRequest)
			return
		}
		next.ServeHTTP(w, r)
	})
}
