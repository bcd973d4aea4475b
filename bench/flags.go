package main

import (
	"errors"
	"flag"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// selection is a list of IDs from the command line. An empty one selects everything.
type selection []string

func (s selection) has(id string) bool { return len(s) == 0 || slices.Contains(s, id) }

// selectionVar defines a flag that takes a comma-separated list of the IDs of choices.
func selectionVar[T any](flags *flag.FlagSet, s *selection, name, what string, choices []T, idOf func(T) string) {
	ids := make([]string, len(choices))
	for i, choice := range choices {
		ids[i] = idOf(choice)
	}
	known := strings.Join(ids, ", ")
	flags.Func(name, "run only the "+what+" in this comma-separated `list`:\n"+known, func(list string) error {
		for id := range strings.SplitSeq(list, ",") {
			if !slices.Contains(ids, id) {
				return fmt.Errorf("unknown name %q: choose from %s", id, known)
			}
			*s = append(*s, id)
		}
		return nil
	})
}

// command is a parsed command line.
type command struct {
	options
	benchmarks []benchmark
	loadOnly   bool
	update     bool
	lines      bool
	cpuProfile string
}

func parseCommand(args []string) (command, error) {
	c := command{options: options{size: full}}
	flags := flag.NewFlagSet("bench", flag.ContinueOnError)
	flags.IntVar(&c.rounds, "rounds", c.rounds, "maximum `number` of rounds per comparison")
	flags.IntVar(&c.deliveries, "deliveries", c.deliveries, "`number` of deliveries per round")
	flags.DurationVar(&c.limit, "limit", c.limit, "stop starting new rounds of a comparison after this `duration`")
	flags.BoolVar(&c.update, "update", false,
		"update the figures in docs/performance.md and bench/README.md;\nby default, run only the benchmarks on those pages")
	flags.BoolVar(&c.lines, "lines", false, "print benchstat's input format instead of tables")
	flags.StringVar(&c.cpuProfile, "cpuprofile", "",
		"write a CPU profile of the client to `file`; for throughput, select an approach with\n"+
			"go tool pprof -tagfocus 'approach=^PostgreSQL$'")
	flags.StringVar(&c.dataDir, "data", "", "store the scale benchmark's tables in `directory` for reuse")
	flags.Func("keys",
		"comma-separated `list` of table sizes for the scale benchmark\n(default 1000000,10000000,100000000)", c.setLargeTables)
	selectionVar(flags, &c.only.products, "db", "databases", products, func(p product) string { return p.id })
	selectionVar(flags, &c.only.conditions, "condition", "conditions", conditions, func(c condition) string { return c.id })
	selectionVar(flags, &c.only.workloads, "workload", "workloads", workloads, func(w workload) string { return w.id })
	selectionVar(flags, &c.only.scenarios, "scenario", "throughput scenarios", scenarios, func(s scenario) string { return s.id })
	selectionVar(flags, &c.only.entryPoints, "entry", "entry points", allEntryPoints, func(e entryPoint) string { return e.id })
	selectionVar(flags, &c.only.shapes, "shape", "shapes of entry-points", full.shapes(local), func(s shape) string { return s.id })
	flags.Usage = func() {
		fmt.Fprintf(flags.Output(), usage, strings.Join(names(), "\n  "))
		flags.PrintDefaults()
	}
	if err := flags.Parse(args); err != nil {
		return command{}, err
	}
	if c.rounds < 1 || c.deliveries < 1 {
		return command{}, errors.New("-rounds and -deliveries must be at least 1")
	}
	if slices.Equal(flags.Args(), []string{"load"}) {
		c.loadOnly = true
		return c, c.requireData()
	}
	if err := c.selectBenchmarks(flags.Args()); err != nil {
		return command{}, err
	}
	return c, c.checkFilters()
}

func (c *command) requireData() error {
	if c.dataDir == "" {
		return errors.New("specify a directory for the large tables with -data")
	}
	return nil
}

// selectBenchmarks selects the named benchmarks. Without names, it selects all that the flags allow.
func (c *command) selectBenchmarks(named selection) error {
	for _, name := range named {
		if !slices.Contains(names(), name) {
			return fmt.Errorf("unknown benchmark %q: choose from %s", name, strings.Join(names(), ", "))
		}
	}
	for _, m := range benchmarks {
		if !named.has(m.name) {
			continue
		}
		err := c.checkBenchmark(m)
		if err == nil {
			c.benchmarks = append(c.benchmarks, m)
		} else if len(named) > 0 {
			return err
		}
	}
	return nil
}

func (c *command) checkBenchmark(m benchmark) error {
	if c.update && !m.documented {
		return fmt.Errorf("the benchmark %q has no table in the documentation: run it without -update", m.name)
	}
	if m.needsData {
		return c.requireData()
	}
	return nil
}

// checkFilters rejects a command that would silently leave out rows.
func (c *command) checkFilters() error {
	selected := slices.Concat(c.only.products, c.only.conditions, c.only.workloads, c.only.scenarios, c.only.entryPoints, c.only.shapes)
	filtered := len(selected) > 0
	if c.update && filtered {
		return errors.New("-update replaces whole tables, so it cannot be combined with -db, -condition, -workload, -scenario, -entry or -shape")
	}
	for _, p := range products {
		required := c.update || slices.Contains(c.only.products, p.id)
		if required && !p.installed() {
			return fmt.Errorf("%s is not installed: install MariaDB, and add MySQL with tests/compat/with-server mysql 8 COMMAND", p.name)
		}
	}
	return nil
}

func names() []string {
	all := make([]string, len(benchmarks))
	for i, m := range benchmarks {
		all[i] = m.name
	}
	return all
}

func (c *command) setLargeTables(list string) error {
	minKeys := 10 * c.sweptPerRun() // A tenth of the keys have expired.
	c.largeTables = nil
	for text := range strings.SplitSeq(list, ",") {
		keys, err := strconv.Atoi(text)
		if err != nil || keys < minKeys {
			return fmt.Errorf("%q is not a number of at least %d", text, minKeys)
		}
		c.largeTables = append(c.largeTables, keys)
	}
	return nil
}

const usage = `Usage:
  go run . [flags] [benchmark ...]  run the named benchmarks (default: all)
  go run . -data DIR load           load the tables for the scale benchmark
  go run . plot                     redraw docs/performance.svg from its table

Benchmarks (scale requires -data):
  %s

Flags:
`
