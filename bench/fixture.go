package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/migrations"
)

// networkDelay is the simulated round-trip time to a server in the same region.
const networkDelay = 500 * time.Microsecond

// condition specifies how deliveries reach a database, and how it commits them.
type condition struct {
	// id selects the condition on the command line.
	id string
	// name is the condition's name in tables.
	name        string
	delay       time.Duration
	commits     commits
	connections int
}

var (
	local          = condition{id: "local", name: "local", connections: 1}
	localDurable   = condition{id: "local-durable", name: "local, durable", commits: durable, connections: 1}
	network        = condition{id: "network", name: "0.5 ms", delay: networkDelay, connections: 1}
	networkDurable = condition{id: "network-durable", name: "0.5 ms, durable", delay: networkDelay, commits: durable, connections: 1}

	conditions = []condition{local, localDurable, network, networkDurable}
)

// fixture is a migrated database, with the approaches that are compared on it. Each has its own pool.
type fixture struct {
	product   product
	condition condition

	bare        bareTransaction
	handWritten handWritten
	// libraries has two entries on PostgreSQL, of which the second is pipelined, and otherwise one.
	libraries []library

	// dialector opens the database with the driver's defaults.
	dialector func() gorm.Dialector
	// recommendedDialector is like dialector, but pipelines on PostgreSQL, as the README does.
	recommendedDialector func() gorm.Dialector
	// directDialector is like dialector, but bypasses the proxy.
	directDialector func() gorm.Dialector
	// proxy is nil if the condition has no delay.
	proxy *proxy
	pools []*sql.DB
	orderCounter
}

// forEachFixture calls measure for each selected product under each selected condition that applies to it, on a new
// database. It then verifies the number of orders.
func (b *bench) forEachFixture(conditions []condition, measure func(*fixture) error) error {
	for _, p := range products {
		applicable := slices.DeleteFunc(slices.Clone(conditions), func(c condition) bool {
			needsServer := c.delay > 0 || c.connections > 1
			return (p.embedded && needsServer) || !b.only.conditions.has(c.id)
		})
		if len(applicable) == 0 || !b.only.products.has(p.id) {
			continue
		}
		if !p.installed() {
			fmt.Fprintf(os.Stderr, "bench: skipping %s, which is not installed\n", p.name)
			continue
		}
		e, err := b.engine(p)
		if err != nil {
			return fmt.Errorf("%s: %w", p.name, err)
		}
		for _, c := range applicable {
			if err := b.measureFixture(e, &fixture{product: p, condition: c}, measure); err != nil {
				return fmt.Errorf("%s, %s: %w", p.name, c.name, err)
			}
		}
	}
	return nil
}

func (b *bench) measureFixture(e engine, s *fixture, measure func(*fixture) error) error {
	defer s.close()
	if err := s.open(e); err != nil {
		return err
	}
	var version string
	if err := s.pools[0].QueryRow(s.product.versionQuery).Scan(&version); err != nil {
		return err
	}
	b.versions[s.product.name] = version
	if err := measure(s); err != nil {
		return err
	}
	return s.check(s.pools[0].QueryRow(countOrders))
}

// open creates and migrates a database, and connects each approach to it.
func (s *fixture) open(e engine) error {
	at, err := e.create(s.condition.commits)
	if err != nil {
		return err
	}
	address := at.address
	if s.condition.delay > 0 {
		s.proxy, err = startProxy(address, s.condition.delay)
		if err != nil {
			return err
		}
		address = s.proxy.address()
	}
	s.dialector = func() gorm.Dialector { return at.dialector(address) }
	s.recommendedDialector = s.dialector
	s.directDialector = func() gorm.Dialector { return at.dialector(at.address) }

	plain, err := s.connect(s.dialector())
	if err != nil {
		return err
	}
	if err := errors.Join(migrations.Up(context.Background(), s.pools[0]), plain.AutoMigrate(&order{})); err != nil {
		return err
	}
	s.bare = bareTransaction{db: plain}
	s.handWritten = handWritten{db: plain, sql: s.product.sql}

	if err := s.addLibrary(s.product.name, s.dialector()); err != nil {
		return err
	}
	if at.pipelined == nil {
		return nil
	}
	s.recommendedDialector = func() gorm.Dialector { return at.pipelined(address) }
	return s.addLibrary(s.product.name+" pipelined", s.recommendedDialector())
}

// recommended returns the library that recommendedDialector has opened.
func (s *fixture) recommended() library { return s.libraries[len(s.libraries)-1] }

func (s *fixture) addLibrary(name string, dialector gorm.Dialector) error {
	db, err := s.connect(dialector)
	if err != nil {
		return err
	}
	s.libraries = append(s.libraries, library{name: name, db: db})
	return usePlugin(db)
}

func (s *fixture) connect(dialector gorm.Dialector) (*gorm.DB, error) {
	db, pool, err := openPlain(dialector, s.condition.connections)
	if err != nil {
		return nil, err
	}
	s.pools = append(s.pools, pool)
	return db, nil
}

// approaches returns the bare transaction, the hand-written SQL and the libraries, in that order.
func (s *fixture) approaches() []approach {
	all := []approach{s.bare, s.handWritten}
	for _, l := range s.libraries {
		all = append(all, l)
	}
	return all
}

func (s *fixture) close() {
	for _, pool := range s.pools {
		_ = pool.Close()
	}
	if s.proxy != nil {
		s.proxy.close()
	}
}
