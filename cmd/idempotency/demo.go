package main

import (
	"cmp"
	"io"
	"os"

	"github.com/spf13/cobra"
	"golang.org/x/term"

	"github.com/gorm-idempotency/idempotency/cmd/idempotency/internal/demo"
)

// demoDSNEnv is the environment variable that holds the demo's DSN. The demo ignores DATABASE_URL, so that it never
// uses an application's database unless asked to.
const demoDSNEnv = "IDEMPOTENCY_DEMO_DSN"

func newDemo(out io.Writer) *cobra.Command {
	var options demo.Options
	command := &cobra.Command{
		Use:   "demo",
		Short: "Deliver a storm of duplicate webhooks, and count the effects",
		Long: `Deliver a storm of duplicate webhooks, and count the effects in the database.

The demo starts a webhook receiver on loopback, and delivers events to it as
senders do on a bad day: each many times, many at once, with handlers that fail,
answers that get lost and bodies that change. The exit status is 1 if any effect
happened twice or got lost.

The database is a PostgreSQL that the demo starts with the programs of this
machine, and that is gone afterwards. With --dsn, or the environment variable
` + demoDSNEnv + `, it is yours: the demo works in a schema of its own
there, and drops it at the end.`,
		Example: `  idempotency demo
  idempotency demo --dsn postgres://user@localhost:5432/postgres

  # your own webhooks, a file for each event
  idempotency demo --payloads ./testdata/webhooks

  # then deliver by hand, with curl
  idempotency demo --serve`,
		Args: cobra.NoArgs,
		RunE: func(command *cobra.Command, _ []string) error {
			options.DSN = cmp.Or(options.DSN, os.Getenv(demoDSNEnv))
			options.Screen = detectScreen(out)
			return demo.Run(command.Context(), options)
		},
	}
	flags := command.Flags()
	flags.StringVar(&options.DSN, "dsn", "", "use this database, not a server of the demo's own")
	flags.StringVar(&options.Payloads, "payloads", "", "deliver the JSON files of this folder")
	flags.StringVar(&options.Listen, "listen", "", "the receiver's loopback `ADDRESS`, such as 127.0.0.1:8080 (default: a free port)")
	flags.Uint64Var(&options.Seed, "seed", 0, "another number makes other events")
	_ = flags.MarkHidden("seed") // It is kept for existing scripts.
	flags.BoolVar(&options.Serve, "serve", false, "then keep the receiver up for curl, until Ctrl-C")
	flags.BoolVar(&options.JSON, "json", false, "print the report as JSON, and nothing else")
	command.MarkFlagsMutuallyExclusive("json", "serve")
	return command
}

// detectScreen enables color and redrawing if out is a terminal that supports them. If TERM is "dumb" or unset, as on
// Windows, the terminal may print escape sequences literally.
func detectScreen(out io.Writer) demo.Screen {
	screen := demo.Screen{Out: out}
	file, isFile := out.(*os.File)
	if !isFile || !term.IsTerminal(int(file.Fd())) {
		return screen
	}
	termName := os.Getenv("TERM")
	if termName == "" || termName == "dumb" {
		return screen
	}
	screen.Colour = os.Getenv("NO_COLOR") == "" // See no-color.org.
	screen.Size = func() (columns, lines int) {
		columns, lines, _ = term.GetSize(int(file.Fd())) // After an error the size is 0, and nothing is redrawn.
		return columns, lines
	}
	return screen
}
