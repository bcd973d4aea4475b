package queuetest

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/examples/internal/ledger"
	"github.com/gorm-idempotency/idempotency/examples/internal/queuedemo"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// planVariable is the environment variable that turns the test binary into a consumer process.
const planVariable = "QUEUETEST_PLAN"

type plan struct {
	Test   string `json:"test"`
	Broker string `json:"broker"`
	DSN    string `json:"dsn"`
	Holds  []hold `json:"holds"`
}

// hold is a point at which a consumer process waits for the test, so that no fault depends on the machine's speed.
type hold struct {
	AfterRows     int64 `json:"afterRows"`
	InTransaction bool  `json:"inTransaction"` // Otherwise it waits before its next call of the library.
}

// notice is a line that a consumer process prints for the test.
type notice string

const (
	ready      notice = "ready"
	held       notice = "held"
	paused     notice = "paused"
	failedOnce notice = "failed once"
)

// Connect connects to a broker in a consumer process.
type Connect func(ctx context.Context, address string) (queuedemo.Broker, error)

// Main is the TestMain of a package that calls [SurviveFaults].
func Main(m *testing.M, connect Connect) {
	encoded := os.Getenv(planVariable)
	if encoded == "" {
		m.Run()
		return
	}
	if err := runChild(encoded, connect); err != nil {
		log.Fatal(err)
	}
}

func runChild(encodedPlan string, connect Connect) error {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	var p plan
	if err := json.Unmarshal([]byte(encodedPlan), &p); err != nil {
		return err
	}
	c := &child{holds: p.Holds, passed: make([]sync.Once, len(p.Holds)), resumes: readResumes()}
	db, err := open(testdb.Of(namedTest{name: p.Test}), p.DSN, idempotency.Config{Trace: c.trace})
	if err != nil {
		return err
	}
	if err := db.Callback().Create().After("gorm:create").Register("queuetest", c.afterCreate); err != nil {
		return err
	}
	broker, err := connect(ctx, p.Broker)
	if err != nil {
		return err
	}
	fmt.Println(ready)
	<-c.resumes
	return broker.Consume(ctx, db)
}

// namedTest is enough of a test for testdb.Of.
type namedTest struct {
	testing.TB

	name string
}

func (t namedTest) Name() string { return t.name }
func (namedTest) Helper()        {}

// readResumes returns one value per line of standard input. It ends the process if the test has exited.
func readResumes() <-chan struct{} {
	resumes := make(chan struct{}, 16)
	go func() {
		for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
			resumes <- struct{}{}
		}
		os.Exit(1)
	}()
	return resumes
}

// child observes an unchanged consumer through its database handle.
type child struct {
	holds   []hold
	passed  []sync.Once
	resumes <-chan struct{}

	rows atomic.Int64

	// hasFailed holds the numbers of the payments that have already failed once.
	hasFailed sync.Map
}

func (c *child) trace(ctx context.Context, _ idempotency.Call) (context.Context, func(error)) {
	c.waitAtHolds(func(h hold) bool { return !h.InTransaction })
	return ctx, func(err error) {
		if idempotency.Decide(err) == idempotency.Pause {
			fmt.Println(paused)
		}
	}
}

func (c *child) afterCreate(tx *gorm.DB) {
	var payments []ledger.Payment
	switch created := tx.Statement.Dest.(type) {
	case *ledger.Payment:
		payments = []ledger.Payment{*created}
	case *[]ledger.Payment:
		payments = *created
	}
	if len(payments) == 0 || tx.Error != nil {
		return
	}
	if err := c.failOnce(payments); err != nil {
		_ = tx.AddError(err)
		return
	}
	c.rows.Add(int64(len(payments)))
	c.waitAtHolds(func(h hold) bool { return h.InTransaction })
}

// failOnce makes about one payment in 1,000 fail its first attempt, so that later payments could overtake it. In a
// batch, the attempt lasts until bisection has isolated the payment.
func (c *child) failOnce(payments []ledger.Payment) error {
	for _, payment := range payments {
		_, hasFailed := c.hasFailed.Load(payment.Number)
		if payment.Number%997 != 996 || hasFailed {
			continue
		}
		if len(payments) == 1 {
			c.hasFailed.Store(payment.Number, true)
			fmt.Println(failedOnce)
		}
		return errors.New("a temporary failure")
	}
	return nil
}

// waitAtHolds blocks every goroutine that reaches a hold, until the test resumes the process.
func (c *child) waitAtHolds(applies func(hold) bool) {
	for i, h := range c.holds {
		if applies(h) && c.rows.Load() >= h.AfterRows {
			c.passed[i].Do(func() {
				fmt.Println(held)
				<-c.resumes
			})
		}
	}
}
