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
	flag.StringVar(&s.dsn, "dsn", "", "an empty database to use instead of an own server, such as one on a Citus coordinator; "+
		"for mysql-cluster, its DSN on each writable node, separated by spaces")
	name := flag.String("database", "postgres", "postgres, sqlite, mysql for the MySQL or MariaDB that is installed, "+
		"or mysql-cluster, which starts Galera unless -dsn is set")
	flag.Parse()
	s.database = databases[*name]
	unsupportedDSN := s.dsn != "" && s.database != onPostgres && s.database != onMySQLCluster
	if s.database == nil || unsupportedDSN {
		return errors.New("-database must be postgres, mysql, mysql-cluster or sqlite, and -dsn requires postgres or mysql-cluster")
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	return s.run(ctx, *length)
}
