package mysqlserver

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"strings"
	"time"
)

const (
	// clusterSize is the smallest cluster that keeps a majority after losing one node.
	clusterSize = 3

	// clusterTimeout limits each wait for a node to join or to catch up.
	clusterTimeout = 3 * time.Minute
)

// nodeOptions keep a node small, and its commits independent of the disk. Only servers crash, not their machine.
var nodeOptions = []string{"--innodb-buffer-pool-size=32M", "--innodb-flush-method=nosync", "--skip-name-resolve"}

// Cluster is three running servers that replicate to each other over the loopback interface. Nodes are numbered from 0.
type Cluster struct {
	nodes []*Server

	// join starts a node that is not running, and returns when it has joined the others.
	join func(node int) error
}

// newCluster creates the nodes' files in the background, without starting any node.
func newCluster(options []string) (*Cluster, error) {
	c := &Cluster{}
	for range clusterSize {
		node, err := newServer(os.TempDir(), options)
		if err != nil {
			return nil, errors.Join(err, c.Stop())
		}
		c.nodes = append(c.nodes, node)
	}
	return c, nil
}

// form starts the first node with bootstrap, and then the others. It stops all nodes if one fails.
func (c *Cluster) form(bootstrap func() error) error {
	err := bootstrap()
	for node := 1; node < clusterSize && err == nil; node++ {
		err = c.join(node)
	}
	if err != nil {
		return errors.Join(err, c.Stop())
	}
	return nil
}

// Create creates a database through node 0, and returns its DSN on each node.
func (c *Cluster) Create() (dsns []string, err error) {
	name, err := c.nodes[0].createDatabase()
	if err != nil {
		return nil, err
	}
	for _, node := range c.nodes {
		if err := node.await("SHOW DATABASES LIKE '"+name+"'", name); err != nil {
			return nil, err
		}
		dsns = append(dsns, node.dsn(name))
	}
	return dsns, nil
}

// Kill kills a node. The other two continue once they detect the failure, which takes several seconds.
func (c *Cluster) Kill(node int) error { return c.nodes[node].kill() }

// Rejoin restarts a killed node, and returns when it has caught up with the others.
func (c *Cluster) Rejoin(node int) error { return c.join(node) }

// Stop stops all nodes and removes their files.
func (c *Cluster) Stop() error {
	var err error
	for _, node := range c.nodes {
		err = errors.Join(err, node.Stop())
	}
	return err
}

// await repeats statements until they succeed with the wanted output.
func (s *Server) await(statements, want string) error {
	deadline := time.Now().Add(clusterTimeout)
	for {
		got, err := s.run(statements)
		if err == nil && got == want {
			return nil
		}
		if time.Now().After(deadline) {
			return errors.Join(fmt.Errorf("%s: got %q, want %q", statements, got, want), err)
		}
		time.Sleep(100 * time.Millisecond)
	}
}

// freeAddresses returns distinct, unused loopback addresses. Their ports are below the ephemeral range, so that an
// outgoing connection cannot take the port of a stopped node.
func freeAddresses(count int) ([]*net.TCPAddr, error) {
	const (
		lowestPort = 20000
		portCount  = 10000
	)
	var addresses []*net.TCPAddr
	for _, offset := range rand.Perm(portCount) {
		address := &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: lowestPort + offset}
		listener, err := net.ListenTCP("tcp", address)
		if err != nil {
			continue
		}
		_ = listener.Close()
		addresses = append(addresses, address)
		if len(addresses) == count {
			return addresses, nil
		}
	}
	return nil, errors.New("no free ports on the loopback interface")
}

// addressList joins addresses with commas.
func addressList(addresses []*net.TCPAddr) string {
	texts := make([]string, len(addresses))
	for i, address := range addresses {
		texts[i] = address.String()
	}
	return strings.Join(texts, ",")
}
