package main

import (
	"bytes"
	"io"
	"net"
	"testing"
	"time"
)

// Data arrives complete, in order and never early. A packet does not wait for earlier ones, so hundreds of packets take
// one delay. Sent serially they would take half a minute; the generous time limit only distinguishes these two cases.
func TestNetworkAddsLatency(t *testing.T) {
	server, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer server.Close()
	go func() {
		if conn, err := server.Accept(); err == nil {
			_, _ = io.Copy(conn, conn)
		}
	}()
	const roundTrip = 100 * time.Millisecond
	network, err := startProxy(server.Addr().String(), roundTrip)
	if err != nil {
		t.Fatal(err)
	}
	defer network.close()
	conn, err := net.Dial("tcp", network.address())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()

	sent := bytes.Repeat([]byte("sample data to send and echo"), 400_000)
	began := time.Now()
	go func() { _, _ = conn.Write(sent) }()
	got := make([]byte, len(sent))
	if _, err := io.ReadFull(conn, got[:1]); err != nil || time.Since(began) < roundTrip {
		t.Errorf("the first byte arrived after %v, %v; want at least %v", time.Since(began), err, roundTrip)
	}
	if _, err := io.ReadFull(conn, got[1:]); err != nil || !bytes.Equal(got, sent) {
		t.Errorf("the echoed data differs from the data sent: %v", err)
	}
	if took := time.Since(began); took > 100*roundTrip {
		t.Errorf("the transfer took %v, want at most %v", took, 100*roundTrip)
	}
}
