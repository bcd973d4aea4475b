//go:build unix

package main

import (
	"context"
	"errors"
	"flag"
	"log"
	"math/rand/v2"
	"os"
	"os/signal"
	"time"
)

func main() {
	var err error
	if isWorker() {
		err = runWorker(databases[os.Args[2]], os.Args[3], os.Args[4])
	} else {
		err = runFromFlags()
	}
	if err != nil {
		log.Fatal(err)
	}
}

// isWorker reports whether this process was started by superviseWorker.
func isWorker() bool { return len(os.Args) > 1 && os.Args[1] == "worker" }

func runFromFlags() error {
	var s storm
	length := flag.Duration("time", time.Minute, "how long the senders and the faults go on")
	flag.Uint64Var(&s.seed, "seed", rand.Uint64(), "chooses the deliveries and the faults, and if it is odd, partitions or innodb_rollback_on_timeout")
	flag.StringVar(&s.dsn, "dsn", "", "an empty database to use instead of an own server, such as one on a Citus coordinator")
	name := flag.String("database", "postgres", "postgres, sqlite, or mysql for the MySQL or MariaDB that is installed")
	flag.Parse()
	s.database = databases[*name]
	unsupportedDSN := s.dsn != "" && s.database != onPostgres
	if s.database == nil || unsupportedDSN {
		return errors.New("-database is postgres, mysql or sqlite, and -dsn is for postgres alone")
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	return s.run(ctx, *length)
}
