package mysqlserver

import (
	"fmt"
	"os"
	"slices"
)

// galeraLibrary is where Debian's package galera-4 installs the replication provider.
const galeraLibrary = "/usr/lib/galera/libgalera_smm.so"

// StartGalera starts a Galera cluster of MariaDB servers with the given options. All nodes accept writes.
func StartGalera(options ...string) (*Cluster, error) {
	if _, err := os.Stat(galeraLibrary); err != nil {
		return nil, fmt.Errorf("find the Galera library: %w: install Galera (apt install galera-4 rsync)", err)
	}
	addresses, err := freeAddresses(3 * clusterSize)
	if err != nil {
		return nil, err
	}
	group := addresses[:clusterSize]
	incrementalTransfer := addresses[clusterSize : 2*clusterSize]
	fullTransfer := addresses[2*clusterSize:]

	c, err := newCluster(slices.Concat(nodeOptions, []string{"--innodb-log-file-size=16M"}, options))
	if err != nil {
		return nil, err
	}
	start := func(node int, extra ...string) error {
		provider := fmt.Sprintf("gmcast.listen_addr=tcp://%s;ist.recv_addr=%[2]s;ist.recv_bind=%[2]s;gcache.size=16M",
			group[node], incrementalTransfer[node])
		err := c.nodes[node].launch(append(extra,
			"--binlog-format=ROW",
			"--innodb-autoinc-lock-mode=2",
			"--wsrep-on=ON",
			"--wsrep-provider="+galeraLibrary,
			"--wsrep-provider-options="+provider,
			"--wsrep-cluster-address=gcomm://"+addressList(group),
			fmt.Sprint("--wsrep-node-name=node", node),
			"--wsrep-node-address="+group[node].String(),
			"--wsrep-sst-method=rsync",
			"--wsrep-sst-receive-address="+fullTransfer[node].String(),
		)...)
		if err != nil {
			return err
		}
		return c.nodes[node].await("SHOW STATUS LIKE 'wsrep_local_state_comment'", "wsrep_local_state_comment\tSynced")
	}
	c.join = func(node int) error { return start(node) }
	if err := c.form(func() error { return start(0, "--wsrep-new-cluster") }); err != nil {
		return nil, err
	}
	return c, nil
}
