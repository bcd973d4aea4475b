// Package faultproxy stands between a client and a PostgreSQL server, and breaks the link where a test says: before a
// request reaches the server, or after the server has answered and before the client knows. It declines encryption.
package faultproxy

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"io"
	"net"
	"sync"
	"sync/atomic"
)

// Fault is what becomes of a request.
type Fault int

// The faults.
const (
	None      Fault = iota // the request is forwarded, and so is its reply
	CutBefore              // the server never sees the request, and both links break
	CutAfter               // the server has carried out the request when both links break; its reply is lost
)

// Plan decides about each request of each client, by the SQL that it executes or prepares. It is called from a
// goroutine for each connection.
type Plan func(sql string) Fault

// Cancel stands for the SQL of a request that another one is cancelled.
const Cancel = "cancel"

// Proxy is a running proxy.
type Proxy struct {
	listener net.Listener
	plan     atomic.Pointer[Plan]
	target   atomic.Pointer[target]
	done     sync.WaitGroup
}

// target is a server, and the life of the links to it.
type target struct {
	network, address string
	links            context.Context
	cut              context.CancelFunc
}

// Start listens on a free port of the loopback address, and forwards to the server at a network address, as in
// net.Dial.
func Start(network, address string) (*Proxy, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	p := &Proxy{listener: listener}
	p.Forward(network, address)
	p.Follow(func(string) Fault { return None })
	p.done.Go(func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			p.done.Go(func() {
				defer client.Close()
				to := p.target.Load()
				server, err := net.Dial(to.network, to.address)
				if err != nil {
					return
				}
				l := &link{client: client, server: server, plan: &p.plan, prepared: make(map[string]string)}
				defer context.AfterFunc(to.links, l.cut)()
				var replies sync.WaitGroup
				replies.Go(l.replies)
				l.requests()
				replies.Wait()
			})
		}
	})
	return p, nil
}

// Port is where clients connect to, at 127.0.0.1.
func (p *Proxy) Port() uint16 { return p.listener.Addr().(*net.TCPAddr).AddrPort().Port() }

// Follow makes plan decide about the requests from now on.
func (p *Proxy) Follow(plan Plan) { p.plan.Store(&plan) }

// Forward breaks all links, and makes new ones to another server.
func (p *Proxy) Forward(network, address string) {
	links, cut := context.WithCancel(context.Background())
	if before := p.target.Swap(&target{network, address, links, cut}); before != nil {
		before.cut()
	}
}

// Close breaks all links and stops listening.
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
	prepared       map[string]string // the SQL of its prepared statements, by their name
	deaf           atomic.Bool       // the client gets no more replies, and the link is cut at the end of the next one
}

// cut breaks both connections, without the goodbye that would let the server end the session in an orderly way.
func (l *link) cut() {
	_ = l.client.Close()
	_ = l.server.Close()
}

// requests forwards what the client sends, one request at a time: a Query message, or an extended protocol's messages
// up to its Sync.
func (l *link) requests() {
	defer l.cut()
	from := bufio.NewReader(l.client)
	greeting, err := readSized(from, nil)
	for err == nil && len(greeting) == 8 { // a wish for encryption
		if _, err = l.client.Write([]byte{'N'}); err == nil {
			greeting, err = readSized(from, nil)
		}
	}
	request, sql := greeting, ""
	if bytes.HasPrefix(greeting, []byte{0, 0, 0, 16, 4, 210, 22, 46}) { // the length of a CancelRequest, and its code
		sql = Cancel
	}
	for err == nil {
		if sql != "" { // a password or the goodbye is none of the plan's business
			switch (*l.plan.Load())(sql) {
			case CutBefore:
				return
			case CutAfter:
				l.deaf.Store(true)
			}
		}
		if _, err = l.server.Write(request); err != nil {
			return
		}
		request, sql, err = l.request(from)
	}
}

// request reads a request, and finds its SQL.
func (l *link) request(from *bufio.Reader) (request []byte, sql string, err error) {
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
		case 'P': // Parse: the statement's name, its SQL
			sql = string(second)
			l.prepared[string(first)] = sql
		case 'B': // Bind: the portal's name, the statement's
			sql = l.prepared[string(second)]
		case 'D', 'E', 'C', 'H': // Describe, Execute, Close, Flush: Sync follows
		default:
			return request, sql, nil
		}
	}
}

// replies forwards what the server sends. A deaf client's link lasts until ReadyForQuery, which proves that the request
// has been carried out.
func (l *link) replies() {
	defer l.cut()
	from, to := bufio.NewReader(l.server), bufio.NewWriter(l.client)
	for {
		message, err := readMessage(from)
		if err != nil || l.deaf.Load() && message[0] == 'Z' {
			return
		}
		if l.deaf.Load() {
			continue
		}
		if _, err := to.Write(message); err != nil || from.Buffered() == 0 && to.Flush() != nil {
			return
		}
	}
}

// readMessage reads a message whole: its type, its length, and that many bytes.
func readMessage(from *bufio.Reader) ([]byte, error) {
	kind, err := from.ReadByte()
	if err != nil {
		return nil, err
	}
	return readSized(from, []byte{kind})
}

// readSized reads a length, which counts itself, and what it is the length of.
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
