# Every linter is on but for those below, each with the reason why it does more harm than good here.
version: "2"

run:
  timeout: 10m
  build-tags: [mysql]

linters:
  default: all
  disable:
    # Style that contradicts ours.
    - exhaustruct       # zero values are meaningful throughout: "the zero Config is ready to use"
    - exhaustruct_v5    # the same
    - wsl               # blank lines separate thoughts, not kinds of statement
    - wsl_v5            # the same
    - nlreturn          # the same
    - varnamelen        # t, p, c and s in functions of ten lines are clear
    - mnd               # a number beside the words that explain it needs no name
    - noinlineerr       # if err := f(); err != nil is idiomatic
    - godot             # ends comments in a full stop that end in code or a list
    - lll               # prose and SQL wrap at 120, error texts stay in one piece
    - funcorder         # files read top-down, from the public API into the protocol
    - nonamedreturns    # deferred functions set the error
    - ireturn           # the seam between protocol and transaction is an interface
    - testpackage       # unexported concepts (gate, scanner) are tested from inside
    - paralleltest      # reports subtests of tests that are parallel in another way
    - tparallel         # the same
    - gosmopolitan      # time zones and scripts are test data
    - godoclint         # wants names first where a sentence reads better
    - embeddedstructfieldcheck # an embedded mutex or kit goes where it is explained
    - tagliatelle       # senders name their fields
    - dupword           # finds SQL and test data

    # Checks whose findings here are the design.
    - gochecknoglobals  # sentinels, compiled patterns and lookup tables
    - err113            # errors with a reason wrap a sentinel; the reason is the message
    - wrapcheck         # the handler's error is returned unchanged, which is a promise
    - contextcheck      # undoing must survive the caller's context
    - containedctx      # a call carries the context that it was made with
    - nilnil            # "no row, no error" is an answer of the protocol
    - forcetypeassert   # after inTransaction has tested the same type
    - errchkjson        # maps of strings marshal
    - gomoddirectives   # the modules for compatibility and benchmarks use replace
    - prealloc          # a guess at a size is no improvement
    - perfsprint        # Sprintf in errors reads better and is not hot
    - testableexamples  # an example without output is compiled, and says why it isn't run
    - usetesting        # a killed process's folders must not be under t.TempDir
    - noctx             # tests and examples ask without a deadline where the test's own is enough
    - modernize         # go.mod's Go is older than the toolchain's suggestions
    - exhaustive        # a default is an answer
    - revive            # its defaults overlap staticcheck's; the rest is taste

    # Size and shape: readers judge, not counters.
    - cyclop
    - funlen
    - gocognit
    - gocyclo
    - nestif
    - maintidx
    - dupl
    - goconst

  settings:
    depguard: # tests/imports_test.go has the rule of the root, indirect imports included
      rules:
        protocol:
          files: ["**/internal/delivery/*.go", "!$test"]
          deny:
            - {pkg: database/sql, desc: the protocol speaks to a database through internal/store}
            - {pkg: github.com/gorm-idempotency/idempotency/internal/store/postgres, desc: the protocol knows no SQL}
            - {pkg: github.com/gorm-idempotency/idempotency/internal/txscope, desc: the protocol does not know what handlers do}
        inwards:
          files:
            - "**/internal/delivery/*.go"
            - "**/internal/delivery/gate/*.go"
            - "**/internal/sqlconn/gormconn/*.go"
            - "**/internal/txscope/*.go"
            - "**/internal/store/mysql/*.go"
            - "**/internal/store/sqlbase/*.go"
            - "**/internal/store/postgres/*.go"
            - "**/internal/store/sqlite/*.go"
            - "**/internal/sqlconn/sqltext/*.go"
            - "**/internal/store/*.go"
            - "**/internal/txscope/sharedtx/*.go"
            - "!$test"
          deny:
            - {pkg: github.com/gorm-idempotency/idempotency$, desc: the root makes its errors and results of what these packages return}
        pool:
          files: ["**/internal/txscope/sharedtx/*.go", "!$test"]
          deny:
            - {pkg: github.com/gorm-idempotency/idempotency/internal/txscope, desc: a transaction as a pool does not know whose it is}
            - {pkg: github.com/gorm-idempotency/idempotency/internal/store/postgres, desc: "what a database says, store.Dialect says"}
        outwards:
          files: ["**/webhook/*.go", "!$test"]
          deny:
            - {pkg: github.com/gorm-idempotency/idempotency/internal, desc: "what webhook needs, users need too"}
    errcheck:
      exclude-functions: # after the error that matters, or of what was only read
        - (*database/sql.DB).Close
        - (*database/sql.Conn).Close
        - (*database/sql.Rows).Close
        - (*github.com/jackc/pgx/v5.Conn).Close
        - (*os.File).Close
        - (net.Conn).Close
        - fmt.Fprint
        - fmt.Fprintf
        - fmt.Fprintln
    thelper:
      test: {name: false}
      tb: {name: false}
      benchmark: {name: false}
      fuzz: {name: false}
    staticcheck:
      checks: ["all", "-ST1000", "-ST1020", "-ST1021", "-ST1022"]
    govet:
      enable-all: true
      disable: [fieldalignment, shadow]

  exclusions:
    generated: strict
    rules:
      - path: _test\.go
        linters: [gosec, gocritic, forbidigo, thelper, testifylint, unparam, unqueryvet, predeclared, wastedassign, errcheck, bodyclose, sqlclosecheck, rowserrcheck, gochecknoinits]
      - path: ^internal/(tooling/pg|testrig/mysql)server/ # starting programs that were found at run time is what it is for
        linters: [gosec]
      - path: ^internal/(sqlconn/gormconn|txscope)/pool\.go # rows and statements are handed on to whoever asks
        linters: [sqlclosecheck]
      - path: ^tests/system/storm/ # chance is what it is made of, and it starts its own program
        linters: [gosec, goprintffuncname, musttag]
      - path: ^cmd/|^bench/|^examples/|^tests/system/storm/
        linters: [forbidigo] # a command prints
      - path: ^tests/mutants/
        linters: [gosec]
      - path: ^examples/metrics/
        linters: [gosec] # its traffic is drawn by lot

formatters:
  enable: [gofmt, goimports]
  settings:
    goimports:
      local-prefixes: [github.com/gorm-idempotency/idempotency]

issues:
  max-issues-per-linter: 0
  max-same-issues: 0
