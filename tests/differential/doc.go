// Package differential compares random programs in a handler with the same programs on plain GORM. It has only tests.
//
// A program is a handler: a tree of GORM calls on several handles, with nested transactions, savepoints, hooks and inner
// calls. It runs twice, and the two outcomes must agree. If they do not, the test shrinks the program, and prints it as Go
// code that uses the models and helpers of this package.
//
//	go test ./tests/differential -v                   # also counts how often each rule applies
//	go test ./tests/differential -programs 20000      # more programs
//	go test ./tests/differential -seed 7 -programs 1  # one program
//
// # Reading a failure
//
// The report has the smallest program, and the first fact that differs. Crate 1 exists when a program starts, and the number in
// a call of do is the event's ID. To debug the program, paste it into this test, with the settings that the report names:
//
//	func TestPasted(t *testing.T) {
//		testdb.Each(t, func(t *testing.T) {
//			tb := newTables(t)
//			tb.reset()
//			db := tb.withPlugin(settings{})
//			// The program goes here.
//			t.Log(tb.readState(pluginKeysQuery))
//		})
//	}
//
// # Files
//
//   - rules_test.go says what must agree, and names every exception. Read it first.
//   - program_test.go has the types of a program, and operations_test.go the calls that it can make.
//   - generate_test.go, shrink_test.go and print_test.go build, simplify and print programs.
//   - execute_test.go runs a program on one side: plugin_test.go is the library, and reference_test.go is plain GORM.
//     reference_pool_test.go gives the reference its stores, and tables_test.go has the tables that both sides use.
//   - differential_test.go has the test itself.
//
// # Extending the test
//
// To try another GORM call, add an operation to the variable statements in operations_test.go. If the test then finds a difference
// that is not to be fixed, add a rule that names it to knownDifferences.
//
// A program runs on one goroutine, and no context ends while it runs. A batch has one event.
package differential
