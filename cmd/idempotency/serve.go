package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/tooling/webui"
)

func newServe() *cobra.Command {
	var a application
	var listen string
	command := &cobra.Command{
		Use:   "serve",
		Short: "Serve a page that finds events, for the people who answer tickets",
		Long: `Serve a page that finds events, for the people who answer tickets, until Ctrl-C.

The page shows ids and answers to whoever reaches its address, and changes
nothing. By default that is only this machine. For a team put the same page behind
the login of your application's admin area: it is the package tickets.`,
		Example: `  idempotency serve --dsn postgres://user@localhost:5432/shop

  # always at the same address
  idempotency serve --listen 127.0.0.1:8090`,
		Args:   cobra.NoArgs,
		PreRun: func(*cobra.Command, []string) { a.config.Retention = cmp.Or(a.config.Retention, unknownRetention) },
		RunE: a.withDB(func(command *cobra.Command, _ []string, db *gorm.DB) error {
			ctx := command.Context()
			listener, err := (&net.ListenConfig{}).Listen(ctx, "tcp", listen)
			if err != nil {
				return fmt.Errorf("--listen: %w", err)
			}
			server := &http.Server{Handler: checkHost(listen, webui.New(db, a.inspect)), ReadHeaderTimeout: 10 * time.Second}
			stop := context.AfterFunc(ctx, func() { _ = server.Close() })
			defer stop()
			fmt.Fprintf(command.ErrOrStderr(), "Events are at http://%s/\n", listener.Addr())
			if err := server.Serve(listener); !errors.Is(err, http.ErrServerClosed) {
				return err
			}
			return nil
		}),
	}
	a.addFlags(command)
	a.addRetentionAndSourceFlags(command)
	command.Flags().StringVar(&listen, "listen", "127.0.0.1:0", "the page's `ADDRESS`, with port 0 for a free one")
	return command
}

// inspect is doctor.Inspect, without the findings that depend on the retention if that is unknown.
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
			http.Error(w, "Ask by the address that the command has printed.", http.StatusMisdirectedRequest)
			return
		}
		next.ServeHTTP(w, r)
	})
}
