package main

import (
	"bytes"
	"net"
	"time"
)

// startNetwork starts a proxy that delays the data in each direction by half of roundTrip. Clients connect to the
// listener, without TLS.
func startNetwork(server string, roundTrip time.Duration) (net.Listener, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	go func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			server, err := net.Dial("tcp", server)
			if err != nil {
				_ = client.Close()
				continue
			}
			go forward(client, server, roundTrip/2)
			go forward(server, client, roundTrip/2)
		}
	}()
	return listener, nil
}

// packet is data in transit.
type packet struct {
	bytes []byte
	due   time.Time
}

// forward copies data with a delay. It keeps reading while earlier packets are in transit, so data that is sent
// together arrives together.
func forward(from, to net.Conn, delay time.Duration) {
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
			packets <- packet{bytes: bytes.Clone(buffer[:n]), due: time.Now().Add(delay)}
		}
		if err != nil {
			return
		}
	}
}
