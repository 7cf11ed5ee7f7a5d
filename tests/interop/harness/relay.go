package harness

// The TCP relay with which tests hold back, change or cut what a connection carries. For latency, see SlowLink.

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

const AnyPort = "127.0.0.1:0"

// Relay forwards the connections that it accepts, until the test ends.
type Relay struct {
	Addr    string
	clients sync.Map // the keys are the open connections
}

// RelayClient is an accepted connection. The target receives what is left in input.
type RelayClient struct {
	net.Conn
	Input *bufio.Reader
}

// RelayRoute says what a relay does with one connection.
type RelayRoute struct {
	Target            string // without a target, the connection is closed
	dialer            net.Dialer
	Requests, Answers RelayFilter // optional
}

// RelayFilter gets each piece that is read in one direction, and returns what to send instead. It may block.
type RelayFilter func(piece []byte) []byte

// StartRelay listens at an address. Each connection calls route on its own goroutine, so route may block.
func StartRelay(t testing.TB, address string, route func(RelayClient) RelayRoute) *Relay {
	t.Helper()
	listener := OK[net.Listener](t)(net.Listen("tcp", address))
	r := &Relay{Addr: listener.Addr().String()}
	t.Cleanup(func() { listener.Close(); r.CloseConnections() })
	serve := func(client RelayClient) {
		r.clients.Store(client.Conn, nil)
		defer r.clients.Delete(client.Conn)
		defer client.Close()
		way := route(client)
		if way.Target == "" {
			return
		}
		if server, err := way.dialer.Dial("tcp", way.Target); err == nil {
			go way.Requests.forward(server, client.Input)
			way.Answers.forward(client, server)
		}
	}
	go func() {
		for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
			go serve(RelayClient{conn, bufio.NewReader(conn)})
		}
	}()
	return r
}

func (r *Relay) CloseConnections() {
	for conn := range r.clients.Range {
		conn.(net.Conn).Close()
	}
}

// forward copies one direction. At the end it closes the receiver's connection, which also ends the other direction.
func (f RelayFilter) forward(to net.Conn, from io.Reader) {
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

// HidePeerPort makes a member listen at a new address, so that a relay can listen at the address of its peer URL.
func (c *Cluster) HidePeerPort(t testing.TB, i int) (advertised, hidden string) {
	hidden = fmt.Sprint("127.0.0.1:", FreePort(t))
	c.Members[i].SetFlag("listen-peer-urls", "http://"+hidden)
	return strings.TrimPrefix(c.Peers[i], "http://"), hidden
}

// PeerLinks relays all connections between the members of a cluster.
type PeerLinks struct {
	relays  []*Relay
	Carried atomic.Int64 // bytes
	Rate    atomic.Int64 // bytes per second of each connection; 0 is no limit
	// SlowMember, if it is not 0, is the ID of the only member whose connections have the limit.
	SlowMember atomic.Uint64
	Deaf       atomic.Pointer[LinkedMember] // receives nothing from the other members; its own messages arrive
	isolated   atomic.Pointer[LinkedMember] // see CutOff
	stall      atomic.Pointer[LinkStall]
}

type LinkedMember struct {
	Place int
	ID    uint64
}

// LinkStall stops the first connection that carries its text, just before that text.
type LinkStall struct {
	text     []byte
	HasBegun atomic.Bool
	ended    context.Context
	End      context.CancelFunc
}

func (l *PeerLinks) StallAt(t testing.TB, text string) *LinkStall {
	stall := &LinkStall{text: []byte(text)}
	stall.ended, stall.End = context.WithCancel(t.Context())
	l.stall.Store(stall)
	return stall
}

// CutOff closes all connections. Only the other members can connect to each other again.
func (l *PeerLinks) CutOff(place int, id uint64) {
	l.isolated.Store(&LinkedMember{place, id})
	for _, r := range l.relays {
		r.CloseConnections()
	}
}

var dialerHeader = regexp.MustCompile(`(?i)x-server-from: (\w+)`)

// RelayPeers puts a relay at the peer URL of each member. Call it before they start.
func (c *Cluster) RelayPeers(t testing.TB) *PeerLinks {
	l := &PeerLinks{}
	for i := range c.Members {
		advertised, hidden := c.HidePeerPort(t, i)
		l.relays = append(l.relays, StartRelay(t, advertised, func(client RelayClient) RelayRoute {
			var dialer atomic.Uint64
			return RelayRoute{
				Target: hidden,
				Requests: func(piece []byte) []byte {
					if found := dialerHeader.FindSubmatch(piece[:min(len(piece), 1000)]); found != nil {
						id, _ := strconv.ParseUint(string(found[1]), 16, 64)
						dialer.CompareAndSwap(0, id)
					}
					if m := l.isolated.Load(); m != nil && (m.Place == i || m.ID == dialer.Load()) {
						client.Close()
						return nil
					}
					return l.carry(piece, dialer.Load(), func(m *LinkedMember) bool { return m.Place == i })
				},
				Answers: func(piece []byte) []byte {
					return l.carry(piece, dialer.Load(), func(m *LinkedMember) bool { return m.ID == dialer.Load() })
				},
			}
		}))
	}
	return l
}

// carry holds a piece back for as long as the rate, the stall and the deaf member demand.
func (l *PeerLinks) carry(piece []byte, dialer uint64, leadsTo func(*LinkedMember) bool) []byte {
	if rate, slow := l.Rate.Load(), l.SlowMember.Load(); rate > 0 && (slow == 0 || slow == dialer) {
		time.Sleep(time.Duration(len(piece)) * time.Second / time.Duration(rate))
	}
	if s := l.stall.Load(); s != nil && bytes.Contains(piece, s.text) && !s.HasBegun.Swap(true) {
		<-s.ended.Done()
	}
	HoldsWithin(Patience, func() bool {
		deaf := l.Deaf.Load()
		return deaf == nil || !leadsTo(deaf)
	})
	l.Carried.Add(int64(len(piece)))
	return piece
}
