// Storm delivers events to an application while everything around it fails, and then looks for an event that took
// effect twice or not at all, or that was answered wrongly. It also checks the order within batches, the writes of
// unrelated requests, and the session settings of pooled connections:
//
//	go -C tests/system/storm run . -time 60s
//	go -C tests/system/storm run . -time 60s -database mysql
//	go -C tests/system/storm run . -time 60s -database sqlite
package main
