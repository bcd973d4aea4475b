package main

import (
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
	flags.Func(name, "measure only the "+what+" in this comma-separated `list`: "+known, func(list string) error {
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
	measures   []string
	lines      bool
	cpuProfile string
}

func parseCommand(args []string) (command, error) {
	c := command{options: options{size: full}}
	flags := flag.NewFlagSet("bench", flag.ContinueOnError)
	flags.IntVar(&c.rounds, "rounds", c.rounds, "the maximum `number` of rounds per comparison")
	flags.DurationVar(&c.limit, "limit", c.limit, "the `time` after which a comparison starts no further round")
	flags.BoolVar(&c.lines, "lines", false, "print benchstat's input format instead of tables")
	flags.StringVar(&c.cpuProfile, "cpuprofile", "", "write a CPU profile of this process to `file`")
	flags.StringVar(&c.dataDir, "data", "", "keep the large tables of the scale measure in `directory`, and reuse them")
	flags.Func("keys", "a comma-separated `list` of the sizes of the large tables (default 1000000,10000000,100000000)", c.setLargeTables)
	selectionVar(flags, &c.only.products, "db", "databases", products, func(p product) string { return p.id })
	selectionVar(flags, &c.only.conditions, "condition", "conditions", conditions, func(c condition) string { return c.id })
	selectionVar(flags, &c.only.workloads, "workload", "workloads", workloads, func(w workload) string { return w.id })
	flags.Usage = func() {
		fmt.Fprintf(flags.Output(), usage, strings.Join(names(), ", "))
		flags.PrintDefaults()
	}
	if err := flags.Parse(args); err != nil {
		return command{}, err
	}
	c.measures = flags.Args()
	c.requireAll = len(c.only.products) > 0
	return c, nil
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
  go run . [flags] [measure ...]  run the named measures, or all except scale
  go run . -data DIR load         load the large tables, without measuring
  go run . plot                   draw docs/performance.svg from the tables in docs/performance.md

The measures are %s.

`
