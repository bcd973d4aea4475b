package mysqlserver

import (
	"crypto/rand"
	"fmt"
	"slices"
)

// StartSinglePrimaryGroup starts MySQL servers with Group Replication and the given options. Node 0 is the primary, and
// the others are read-only.
func StartSinglePrimaryGroup(options ...string) (*Cluster, error) {
	return startGroup(options, "--group-replication-single-primary-mode=ON")
}

// StartMultiPrimaryGroup starts MySQL servers with Group Replication and the given options. All nodes accept writes.
func StartMultiPrimaryGroup(options ...string) (*Cluster, error) {
	return startGroup(options, "--group-replication-single-primary-mode=OFF")
}

// startGroup lets the nodes communicate through their client ports. A separate port for the group would listen on all
// interfaces. The root account cannot connect to the client ports, because of --skip-name-resolve.
func startGroup(options []string, modeOption string) (*Cluster, error) {
	addresses, err := freeAddresses(clusterSize)
	if err != nil {
		return nil, err
	}
	c, err := newCluster(slices.Concat(nodeOptions, []string{"--innodb-redo-log-capacity=16M"}, options))
	if err != nil {
		return nil, err
	}
	password := rand.Text()
	var hasAccount [clusterSize]bool
	start := func(node int) error {
		err := c.nodes[node].launch(
			"--skip-networking=OFF",
			"--bind-address=127.0.0.1",
			"--report-host=127.0.0.1",
			fmt.Sprint("--port=", addresses[node].Port),
			fmt.Sprint("--server-id=", node+1),
			"--gtid-mode=ON",
			"--relay-log-recovery=ON",
			"--super-read-only=ON", // Otherwise a restarted node would accept writes before it has joined.
			"--enforce-gtid-consistency=ON",
			"--plugin-load-add=group_replication.so",
			"--group-replication-group-name=aaaaaaaa-aaaa-aaaa-aaaa-aaaaaaaaaaaa",
			"--group-replication-start-on-boot=OFF",
			"--group-replication-communication-stack=MYSQL",
			"--group-replication-local-address="+addresses[node].String(),
			"--group-replication-group-seeds="+addressList(addresses),
			"--group-replication-recovery-get-public-key=ON",
			modeOption,
		)
		if err != nil || hasAccount[node] {
			return err
		}
		hasAccount[node] = true
		_, err = c.nodes[node].run(`SET sql_log_bin = 0; SET GLOBAL read_only = OFF;
			CREATE USER member@'127.0.0.1' IDENTIFIED BY '` + password + `';
			GRANT REPLICATION SLAVE, CONNECTION_ADMIN, GROUP_REPLICATION_STREAM ON *.* TO member@'127.0.0.1';
			CHANGE REPLICATION SOURCE TO SOURCE_USER = 'member', SOURCE_PASSWORD = '` + password + `'
				FOR CHANNEL 'group_replication_recovery'`)
		return err
	}
	c.join = func(node int) error {
		if err := start(node); err != nil {
			return err
		}
		// The group rejects a restarted node until it has expelled the killed one.
		if err := c.nodes[node].await("START GROUP_REPLICATION", ""); err != nil {
			log, _ := c.nodes[node].run("SELECT DATA FROM performance_schema.error_log WHERE PRIO = 'Error' LIMIT 20")
			return fmt.Errorf("%w\n%s", err, log)
		}
		return c.nodes[node].awaitOnline()
	}
	bootstrap := func() error {
		if err := start(0); err != nil {
			return err
		}
		_, err := c.nodes[0].run(`SET GLOBAL group_replication_bootstrap_group = ON; START GROUP_REPLICATION;
			SET GLOBAL group_replication_bootstrap_group = OFF`)
		if err != nil {
			return err
		}
		return c.nodes[0].awaitOnline()
	}
	if err := c.form(bootstrap); err != nil {
		return nil, err
	}
	return c, nil
}

// awaitOnline waits until a member of a group has caught up, and accepts writes if it is a primary.
func (s *Server) awaitOnline() error {
	return s.await(`SELECT MEMBER_STATE FROM performance_schema.replication_group_members
		WHERE MEMBER_ID = @@server_uuid AND (MEMBER_ROLE = 'SECONDARY' OR NOT @@read_only)`, "ONLINE")
}
