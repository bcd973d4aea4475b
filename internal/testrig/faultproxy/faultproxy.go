// Package faultproxy is a proxy between a client and a PostgreSQL server that breaks the connection at a point chosen
// by a test: before a request reaches the server, or after the server has executed it but before the client sees the
// reply. It declines encryption, and imports only the standard library.
package faultproxy

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"io"
	"net"
	"sync"
	"sync/atomic"
)

// Fault is what the proxy does with a request.
type Fault int

// The faults.
const (
	None      Fault = iota // The request and its reply are forwarded.
	CutBefore              // Both connections break before the server sees the request.
	CutAfter               // Both connections break after the server has executed the request. The reply is lost.
)

// Plan chooses the fault for each request, given the SQL that the request executes or prepares. It is called
// concurrently, from one goroutine per connection.
type Plan func(sql string) Fault

// Cancel is passed to a [Plan] instead of SQL for a CancelRequest.
const Cancel = "cancel"

// Proxy is a running proxy.
type Proxy struct {
	listener net.Listener
	plan     atomic.Pointer[Plan]
	target   atomic.Pointer[target]
	done     sync.WaitGroup
}

// target is an upstream server.
type target struct {
	network, address string

	// links has each open *link as a key.
	links sync.Map
	isCut atomic.Bool
}

// cut breaks all connections to the target before it returns, and rejects later ones.
func (t *target) cut() {
	t.isCut.Store(true)
	for open := range t.links.Range {
		open.(*link).cut()
	}
}

// Start listens on a free loopback port, and forwards to the server at network and address, as in net.Dial.
func Start(network, address string) (*Proxy, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	p := &Proxy{listener: listener}
	p.Forward(network, address)
	p.Follow(func(string) Fault { return None })
	p.done.Go(p.accept)
	return p, nil
}

// accept serves clients until the listener is closed.
func (p *Proxy) accept() {
	for {
		client, err := p.listener.Accept()
		if err != nil {
			return
		}
		p.done.Go(func() { p.serve(client) })
	}
}

// serve connects a client to the current target, and forwards in both directions until the link breaks.
func (p *Proxy) serve(client net.Conn) {
	defer client.Close()
	upstream := p.target.Load()
	server, err := net.Dial(upstream.network, upstream.address)
	if err != nil {
		return
	}
	l := &link{client: client, server: server, plan: &p.plan, prepared: make(map[string]string)}
	upstream.links.Store(l, true)
	defer upstream.links.Delete(l)
	if upstream.isCut.Load() {
		l.cut()
	}
	var replies sync.WaitGroup
	replies.Go(l.forwardReplies)
	l.forwardRequests()
	replies.Wait()
}

// Port returns the port on 127.0.0.1 that clients connect to.
func (p *Proxy) Port() uint16 { return p.listener.Addr().(*net.TCPAddr).AddrPort().Port() }

// Follow applies plan to all subsequent requests.
func (p *Proxy) Follow(plan Plan) { p.plan.Store(&plan) }

// Forward breaks all connections, and directs new ones to the given server.
func (p *Proxy) Forward(network, address string) {
	previous := p.target.Swap(&target{network: network, address: address})
	if previous != nil {
		previous.cut()
	}
}

// Close breaks all connections and stops listening.
func (p *Proxy) Close() error {
	p.target.Load().cut()
	err := p.listener.Close()
	p.done.Wait()
	return err
}

// link is one client's connection through the proxy.
type link struct {
	client, server net.Conn
	plan           *atomic.Pointer[Plan]

	// prepared maps the names of prepared statements to their SQL.
	prepared map[string]string

	// dropReplies stops replies from reaching the client. The link is cut at the end of the next reply.
	dropReplies atomic.Bool
}

// cut closes both connections without a Terminate message, so the server cannot end the session cleanly.
func (l *link) cut() {
	_ = l.client.Close()
	_ = l.server.Close()
}

// cancelRequestPrefix is the length and the request code of a CancelRequest message.
var cancelRequestPrefix = []byte{0, 0, 0, 16, 4, 210, 22, 46}

// forwardRequests forwards the client's requests one at a time. A request is a Query message, or the messages of the
// extended protocol up to a Sync.
func (l *link) forwardRequests() {
	defer l.cut()
	from := bufio.NewReader(l.client)
	startup, err := l.readStartup(from)
	if err != nil {
		return
	}
	sql := ""
	if bytes.HasPrefix(startup, cancelRequestPrefix) {
		sql = Cancel
	}
	if !l.forward(startup, sql) {
		return
	}
	for {
		request, sql, err := l.readRequest(from)
		if err != nil || !l.forward(request, sql) {
			return
		}
	}
}

// forward applies the plan to a request and sends it to the server. It reports whether the link should stay open.
func (l *link) forward(request []byte, sql string) bool {
	if sql != "" { // The plan does not see messages without SQL, such as a password or Terminate.
		plan := *l.plan.Load()
		switch plan(sql) {
		case CutBefore:
			return false
		case CutAfter:
			l.dropReplies.Store(true)
		}
	}
	_, err := l.server.Write(request)
	return err == nil
}

// readStartup returns the client's StartupMessage or CancelRequest, after declining any requests for encryption.
func (l *link) readStartup(from *bufio.Reader) ([]byte, error) {
	const encryptionRequestSize = 8
	for {
		message, err := readSized(from, nil)
		if err != nil {
			return nil, err
		}
		if len(message) != encryptionRequestSize {
			return message, nil
		}
		if _, err := l.client.Write([]byte{'N'}); err != nil {
			return nil, err
		}
	}
}

// readRequest reads one request, and returns it with its SQL.
func (l *link) readRequest(from *bufio.Reader) (request []byte, sql string, err error) {
	for {
		message, err := readMessage(from)
		if err != nil {
			return nil, "", err
		}
		request = append(request, message...)
		first, rest, _ := bytes.Cut(message[5:], []byte{0})
		second, _, _ := bytes.Cut(rest, []byte{0})
		switch message[0] {
		case 'Q':
			return request, string(first), nil
		case 'P': // Parse has the statement name, then its SQL.
			sql = string(second)
			l.prepared[string(first)] = sql
		case 'B': // Bind has the portal name, then the statement name.
			sql = l.prepared[string(second)]
		case 'D', 'E', 'C', 'H': // Describe, Execute, Close and Flush are followed by a Sync.
		default:
			return request, sql, nil
		}
	}
}

// forwardReplies forwards the server's messages. With dropReplies, it keeps the link open until ReadyForQuery, which
// proves that the request was executed.
func (l *link) forwardReplies() {
	defer l.cut()
	from := bufio.NewReader(l.server)
	to := bufio.NewWriter(l.client)
	for {
		message, err := readMessage(from)
		if err != nil {
			return
		}
		if l.dropReplies.Load() {
			if message[0] == 'Z' { // ReadyForQuery
				return
			}
			continue
		}
		if _, err := to.Write(message); err != nil {
			return
		}
		if from.Buffered() > 0 {
			continue
		}
		if err := to.Flush(); err != nil {
			return
		}
	}
}

// readMessage reads a complete message: its type, length and body.
func readMessage(from *bufio.Reader) ([]byte, error) {
	kind, err := from.ReadByte()
	if err != nil {
		return nil, err
	}
	return readSized(from, []byte{kind})
}

// readSized appends a length-prefixed body to message. The length includes its own four bytes.
func readSized(from *bufio.Reader, message []byte) ([]byte, error) {
	size, err := from.Peek(4)
	if err != nil {
		return nil, err
	}
	start := len(message)
	message = append(message, make([]byte, binary.BigEndian.Uint32(size))...)
	_, err = io.ReadFull(from, message[start:])
	return message, err
}
