package harness

// A relay that adds latency and a bandwidth limit to the peer port of a member. The relay is a process of its own, so
// that raft's messages do not queue behind the goroutines of thousands of clients.

import (
	"bytes"
	"encoding/json"
	"fmt"
	"log"
	"net"
	"os"
	"sync"
	"testing"
	"time"
)

// slowLinkVariable holds a SlowLink as JSON, and turns the test binary into that relay.
const slowLinkVariable = "INTEROP_SLOW_LINK"

type SlowLink struct {
	Listen, Target string
	Delay          time.Duration // in each direction
	Rate           int           // bytes per second in each direction, for all connections together; 0 is no limit
}

func init() {
	if text := os.Getenv(slowLinkVariable); text != "" {
		var link SlowLink
		if err := json.Unmarshal([]byte(text), &link); err != nil {
			log.Fatal(err)
		}
		log.Fatal(link.serve())
	}
}

func (l SlowLink) Start(t testing.TB) *Server {
	s := &Server{
		Program: "relay", Wrapper: []string{OK[string](t)(os.Executable())}, Own: []string{},
		Env: []string{slowLinkVariable + "=" + string(OK[[]byte](t)(json.Marshal(l))), "GOMAXPROCS=1"},
	}
	s.Start(t)
	return s
}

func (l SlowLink) serve() error {
	listener, err := net.Listen("tcp", l.Listen)
	if err != nil {
		return err
	}
	fmt.Println(ReadyLine)
	inbound, outbound := &linkDirection{SlowLink: l}, &linkDirection{SlowLink: l}
	for {
		peer, err := listener.Accept()
		if err != nil {
			return err
		}
		member, err := net.Dial("tcp", l.Target)
		if err != nil {
			peer.Close()
			continue
		}
		go func() {
			var directions sync.WaitGroup
			directions.Go(func() { inbound.forward(member, peer) })
			directions.Go(func() { outbound.forward(peer, member) })
			directions.Wait()
			peer.Close()
			member.Close()
		}()
	}
}

// linkDirection is one direction of a link, which all connections share.
type linkDirection struct {
	SlowLink
	mu     sync.Mutex
	idleAt time.Time
}

// transmit waits until the link has had the time to send size bytes.
func (d *linkDirection) transmit(size int) {
	if d.Rate == 0 {
		return
	}
	d.mu.Lock()
	// A little credit keeps timers that fire late from lowering the rate.
	if earliest := time.Now().Add(-10 * time.Millisecond); d.idleAt.Before(earliest) {
		d.idleAt = earliest
	}
	d.idleAt = d.idleAt.Add(time.Duration(size) * time.Second / time.Duration(d.Rate))
	wait := time.Until(d.idleAt)
	d.mu.Unlock()
	time.Sleep(wait)
}

// forward returns when the input has ended and is delivered. The other direction can go on.
func (d *linkDirection) forward(to, from net.Conn) {
	type packet struct {
		data    []byte
		arrival time.Time
	}
	inFlight, delivered := make(chan packet, 1024), make(chan struct{})
	defer func() {
		close(inFlight)
		<-delivered
	}()
	go func() {
		defer close(delivered)
		defer to.(*net.TCPConn).CloseWrite()
		for p := range inFlight {
			time.Sleep(time.Until(p.arrival))
			if _, err := to.Write(p.data); err != nil {
				from.Close()
			}
		}
	}()
	for buffer := make([]byte, 16<<10); ; {
		size, err := from.Read(buffer)
		if err != nil {
			return
		}
		d.transmit(size)
		inFlight <- packet{bytes.Clone(buffer[:size]), time.Now().Add(d.Delay)}
	}
}
