//go:build unix

package main

import (
	"context"
	"database/sql"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/testrig/mysqlserver"
)

// generatePrimaryKeys precedes a CREATE TABLE, because Group Replication requires a primary key.
const generatePrimaryKeys = `SET /*!80030 sql_generate_invisible_primary_key = ON,*/ @unused = NULL; `

// onMySQLCluster covers Galera and Group Replication. Each worker connects to one of the nodes.
var onMySQLCluster = func() *database {
	cluster := *onMySQL
	cluster.name = "mysql-cluster"
	cluster.start = (*storm).startMySQLCluster
	cluster.callerParameters = "interpolateParams=true"
	cluster.beforeCreateTable = generatePrimaryKeys
	cluster.copyWithoutLocks = generatePrimaryKeys + onMySQL.copyWithoutLocks
	// Clusters do not support table locks. With several primaries, they also do not support DDL on a table that other
	// nodes write to.
	cluster.faults = merge(faults, map[string]fault{
		"sessions terminated":  onMySQL.faults["sessions terminated"],
		"statements cancelled": onMySQL.faults["statements cancelled"],
		"account locked":       onMySQL.faults["account locked"],
	})
	cluster.inboxFaults = nil
	return &cluster
}()

// startMySQLCluster starts Galera unless the run has external nodes, and a proxy for each node.
func (s *storm) startMySQLCluster(ctx context.Context) (err error) {
	nodes := strings.Fields(s.dsn)
	if len(nodes) == 0 {
		if nodes, err = s.startGalera(); err != nil {
			return err
		}
	}
	for i, node := range nodes {
		proxied, err := s.proxyMySQL(node, fmt.Sprint("proxy", i))
		if err != nil {
			return err
		}
		s.dsns = append(s.dsns, withParameters(proxied, "parseTime=true&innodb_lock_wait_timeout=2"))
	}

	first, err := sql.Open("mysql", nodes[0])
	if err != nil {
		return err
	}
	defer first.Close()
	causalReads := "wsrep_sync_wait=1" // The checker must see the commits of all nodes.
	var singlePrimary bool
	if first.QueryRowContext(ctx, `SELECT @@group_replication_single_primary_mode`).Scan(&singlePrimary) == nil {
		causalReads = "group_replication_consistency=%27BEFORE%27"
		if !singlePrimary { // The library rejects these patterns.
			delete(writePatterns, "joined")
			delete(writePatterns, "joined, commits anyway")
		}
	}
	s.dsn = withParameters(nodes[0], "parseTime=true&multiStatements=true&"+causalReads+"&"+s.database.callerParameters)
	return nil
}

// startGalera starts a cluster and a nemesis that kills its nodes, and returns a DSN for each node.
func (s *storm) startGalera() ([]string, error) {
	cluster, err := mysqlserver.StartGalera()
	if err != nil {
		return nil, err
	}
	s.addCleanup(cluster.Stop)
	killAndRejoin := func(s *storm, random *rand.Rand) error {
		node := 1 + random.IntN(2) // The checker uses node 0.
		err := cluster.Kill(node)
		if err == nil {
			err = cluster.Rejoin(node)
		}
		if err != nil {
			s.violated("node %d failed to rejoin the cluster: %v", node, err)
		}
		return err
	}
	s.nemeses = []nemesis{
		{faults: map[string]fault{"node killed and rejoined": killAndRejoin}, pause: 10 * time.Second, lock: s.failover.RLocker()},
	}
	return cluster.Create()
}
