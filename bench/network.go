package main

import (
	"bytes"
	"net"
	"sync/atomic"
	"time"
)

// proxy simulates a network: it delays the data in each direction, and counts round trips.
type proxy struct {
	listener net.Listener

	// roundTrips is the number of times that a server has responded to data from a client.
	roundTrips atomic.Int64
}

// startProxy starts a proxy that delays the data in each direction by half of roundTrip.
func startProxy(server string, roundTrip time.Duration) (*proxy, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	p := &proxy{listener: listener}
	go p.accept(server, roundTrip/2)
	return p, nil
}

func (p *proxy) address() string { return p.listener.Addr().String() }

func (p *proxy) close() { _ = p.listener.Close() }

func (p *proxy) accept(address string, delay time.Duration) {
	for {
		client, err := p.listener.Accept()
		if err != nil {
			return
		}
		server, err := net.Dial("tcp", address)
		if err != nil {
			_ = client.Close()
			continue
		}
		var awaitsResponse atomic.Bool
		go forward(client, server, delay, func() { awaitsResponse.Store(true) })
		go forward(server, client, delay, func() {
			if awaitsResponse.Swap(false) {
				p.roundTrips.Add(1)
			}
		})
	}
}

// packet is data in transit.
type packet struct {
	bytes []byte
	due   time.Time
}

// forward copies data with a delay. It keeps reading while earlier packets are in transit, so data that is sent
// together arrives together. It calls received before it passes on a packet.
func forward(from, to net.Conn, delay time.Duration, received func()) {
	packets := make(chan packet, 1024)
	defer close(packets)
	go func() {
		defer to.Close() // This also ends the other direction.
		clock := newAlarm()
		defer clock.close()
		for p := range packets {
			clock.wait(time.Until(p.due))
			_, _ = to.Write(p.bytes)
		}
	}()
	buffer := make([]byte, 32<<10)
	for {
		n, err := from.Read(buffer)
		if n > 0 {
			received()
			packets <- packet{bytes: bytes.Clone(buffer[:n]), due: time.Now().Add(delay)}
		}
		if err != nil {
			return
		}
	}
}
