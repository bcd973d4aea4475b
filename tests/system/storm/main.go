//go:build unix

package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"os/signal"
	"time"
)

const (
	usage = `Storm is a stress test. It delivers events to an application while injecting
faults, and then checks that each event was processed exactly once. It prints
a VIOLATION line for each failed check, and exits with status 1 if any failed.

Usage:
  go -C tests/system/storm run . [flags]

Flags:
`
	databaseUsage = "`name` of the database to test: postgres, mysql, mysql-cluster or sqlite.\n" +
		"mysql uses the installed MySQL or MariaDB. mysql-cluster starts Galera\n" +
		"unless -dsn is set"
	dsnUsage = "`DSN` of an empty database to use instead of starting a server, for\n" +
		"example on a Citus coordinator. For mysql-cluster, one DSN per writable\n" +
		"node, separated by spaces. Not supported with mysql or sqlite"
	seedUsage = "`number` that selects the deliveries and faults.\n" +
		"Unless -dsn is set, an odd seed also enables partitions with postgres,\n" +
		"and innodb_rollback_on_timeout with mysql. On Citus, an odd seed makes\n" +
		"-inbox distribute the application's tables too"
	inboxUsage = "test package inbox: deliver each event five times to three processes, with\n" +
		"a database outage, a hanging service and an event that kills its process.\n" +
		"It also checks the order and overlap of messages with an ordering key"
)

// These are the first arguments of the processes that startWorkers starts.
const (
	workerCommand        = "worker"
	inboxWorkerCommand   = "inbox-worker"
	patientWorkerCommand = "patient-inbox-worker"
)

func main() {
	var err error
	switch {
	case hasCommand(workerCommand):
		err = runWorker(databases[os.Args[2]], os.Args[3], os.Args[4])
	case hasCommand(inboxWorkerCommand):
		err = runInboxWorker(databases[os.Args[2]], os.Args[3], os.Args[4], os.Args[5], os.Args[6])
	case hasCommand(patientWorkerCommand):
		err = runPatientWorker(databases[os.Args[2]], os.Args[3], os.Args[4], os.Args[5], os.Args[6])
	default:
		err = runFromFlags()
	}
	if err != nil {
		log.Fatal(err)
	}
}

func printUsage() {
	fmt.Fprint(flag.CommandLine.Output(), usage)
	flag.PrintDefaults()
}

func hasCommand(command string) bool { return len(os.Args) > 1 && os.Args[1] == command }

func runFromFlags() error {
	var s storm
	length := flag.Duration("time", time.Minute, "how long to deliver events and inject faults")
	flag.Uint64Var(&s.seed, "seed", rand.Uint64(), seedUsage)
	flag.Lookup("seed").DefValue = "random"
	flag.StringVar(&s.dsn, "dsn", "", dsnUsage)
	name := flag.String("database", "postgres", databaseUsage)
	testInbox := flag.Bool("inbox", false, inboxUsage)
	flag.Usage = printUsage
	flag.Parse()
	s.database = databases[*name]
	if s.database == nil {
		return fmt.Errorf("unknown database %q: set -database to postgres, mysql, mysql-cluster or sqlite", *name)
	}
	supportsDSN := s.database == onPostgres || s.database == onMySQLCluster
	if s.dsn != "" && !supportsDSN {
		return errors.New("-dsn requires -database postgres or mysql-cluster")
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	if *testInbox {
		return (&inboxStorm{storm: &s, drainTimeout: longDrainTimeout, poison: []string{poisonEvent}}).run(ctx, *length)
	}
	return s.run(ctx, *length)
}
