// Command storm is a stress test. It delivers events to an application while injecting faults, and then looks for
// events that were processed twice, were never processed, or got a wrong response. It also checks the order within
// batches, the writes of unrelated requests, and the session settings of pooled connections. It may import database
// drivers, model checkers and any package of the library, including internal ones.
//
//	go -C tests/system/storm run . -time 60s
//	go -C tests/system/storm run . -time 60s -database mysql
//	go -C tests/system/storm run . -time 60s -database sqlite
//	go -C tests/system/storm run . -time 60s -database mysql-cluster
//	go -C tests/system/storm run . -time 60s -database mysql-cluster -dsn "$NODE1 $NODE2 $NODE3"
//
// With -inbox, the application stores the events in an inbox, and charges a mock bank through its outbox. A second
// bank hangs until the end of the run. Producers also add messages with ordering keys, which must not overtake or
// overlap with each other:
//
//	go -C tests/system/storm run . -time 60s -inbox
package main
