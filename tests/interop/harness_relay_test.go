package interop

// The TCP relay with which tests hold back, change or cut what a connection carries. For latency, see fleetLink.

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

const anyPort = "127.0.0.1:0"

// relay forwards the connections that it accepts, until the test ends.
type relay struct {
	addr    string
	clients sync.Map // the keys are the open connections
}

// relayClient is an accepted connection. The target receives what is left in input.
type relayClient struct {
	net.Conn
	input *bufio.Reader
}

// relayRoute says what a relay does with one connection.
type relayRoute struct {
	target            string // without a target, the connection is closed
	dialer            net.Dialer
	requests, answers relayFilter // optional
}

// relayFilter gets each piece that is read in one direction, and returns what to send instead. It may block.
type relayFilter func(piece []byte) []byte

// startRelay listens at an address. Each connection calls route on its own goroutine, so route may block.
func startRelay(t testing.TB, address string, route func(relayClient) relayRoute) *relay {
	t.Helper()
	listener := ok[net.Listener](t)(net.Listen("tcp", address))
	r := &relay{addr: listener.Addr().String()}
	t.Cleanup(func() { listener.Close(); r.closeConnections() })
	serve := func(client relayClient) {
		r.clients.Store(client.Conn, nil)
		defer r.clients.Delete(client.Conn)
		defer client.Close()
		way := route(client)
		if way.target == "" {
			return
		}
		if server, err := way.dialer.Dial("tcp", way.target); err == nil {
			go way.requests.forward(server, client.input)
			way.answers.forward(client, server)
		}
	}
	go func() {
		for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
			go serve(relayClient{conn, bufio.NewReader(conn)})
		}
	}()
	return r
}

func (r *relay) closeConnections() {
	for conn := range r.clients.Range {
		conn.(net.Conn).Close()
	}
}

// forward copies one direction. At the end it closes the receiver's connection, which also ends the other direction.
func (f relayFilter) forward(to net.Conn, from io.Reader) {
	defer to.Close()
	for buffer := make([]byte, 256<<10); ; {
		size, err := from.Read(buffer)
		if err != nil {
			return
		}
		piece := buffer[:size]
		if f != nil {
			piece = f(piece)
		}
		if _, err := to.Write(piece); err != nil {
			return
		}
	}
}

// hidePeerPort makes a member listen at a new address, so that a relay can listen at the address of its peer URL.
func (c *cluster) hidePeerPort(t testing.TB, i int) (advertised, hidden string) {
	hidden = fmt.Sprint("127.0.0.1:", freePort(t))
	c.members[i].setFlag("listen-peer-urls", "http://"+hidden)
	return strings.TrimPrefix(c.peers[i], "http://"), hidden
}

// peerLinks relays all connections between the members of a cluster.
type peerLinks struct {
	relays  []*relay
	carried atomic.Int64 // bytes
	rate    atomic.Int64 // bytes per second of each connection; 0 is no limit
	// slowMember, if it is not 0, is the ID of the only member whose connections have the limit.
	slowMember atomic.Uint64
	deaf       atomic.Pointer[linkedMember] // receives nothing from the other members; its own messages arrive
	isolated   atomic.Pointer[linkedMember] // see cutOff
	stall      atomic.Pointer[linkStall]
}

type linkedMember struct {
	place int
	id    uint64
}

// linkStall stops the first connection that carries its text, just before that text.
type linkStall struct {
	text     []byte
	hasBegun atomic.Bool
	ended    context.Context
	end      context.CancelFunc
}

func (l *peerLinks) stallAt(t testing.TB, text string) *linkStall {
	stall := &linkStall{text: []byte(text)}
	stall.ended, stall.end = context.WithCancel(t.Context())
	l.stall.Store(stall)
	return stall
}

// cutOff closes all connections. Only the other members can connect to each other again.
func (l *peerLinks) cutOff(place int, id uint64) {
	l.isolated.Store(&linkedMember{place, id})
	for _, r := range l.relays {
		r.closeConnections()
	}
}

var dialerHeader = regexp.MustCompile(`(?i)x-server-from: (\w+)`)

// relayPeers puts a relay at the peer URL of each member. Call it before they start.
func (c *cluster) relayPeers(t testing.TB) *peerLinks {
	l := &peerLinks{}
	for i := range c.members {
		advertised, hidden := c.hidePeerPort(t, i)
		l.relays = append(l.relays, startRelay(t, advertised, func(client relayClient) relayRoute {
			var dialer atomic.Uint64
			return relayRoute{
				target: hidden,
				requests: func(piece []byte) []byte {
					if found := dialerHeader.FindSubmatch(piece[:min(len(piece), 1000)]); found != nil {
						id, _ := strconv.ParseUint(string(found[1]), 16, 64)
						dialer.CompareAndSwap(0, id)
					}
					if m := l.isolated.Load(); m != nil && (m.place == i || m.id == dialer.Load()) {
						client.Close()
						return nil
					}
					return l.carry(piece, dialer.Load(), func(m *linkedMember) bool { return m.place == i })
				},
				answers: func(piece []byte) []byte {
					return l.carry(piece, dialer.Load(), func(m *linkedMember) bool { return m.id == dialer.Load() })
				},
			}
		}))
	}
	return l
}

// carry holds a piece back for as long as the rate, the stall and the deaf member demand.
func (l *peerLinks) carry(piece []byte, dialer uint64, leadsTo func(*linkedMember) bool) []byte {
	if rate, slow := l.rate.Load(), l.slowMember.Load(); rate > 0 && (slow == 0 || slow == dialer) {
		time.Sleep(time.Duration(len(piece)) * time.Second / time.Duration(rate))
	}
	if s := l.stall.Load(); s != nil && bytes.Contains(piece, s.text) && !s.hasBegun.Swap(true) {
		<-s.ended.Done()
	}
	holdsWithin(patience, func() bool {
		deaf := l.deaf.Load()
		return deaf == nil || !leadsTo(deaf)
	})
	l.carried.Add(int64(len(piece)))
	return piece
}
