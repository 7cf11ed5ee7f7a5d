package cluster

// The faults of TestLeasePromise. Each fault lasts until the test ends.

import (
	"bufio"
	"context"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

type leaseFault struct {
	name string
	// victim is atLeader or atFollower. That member is also the source of the replica.
	victim int
	// prepare runs before the members start, and returns the function that begins the fault.
	prepare func(w *leaseWorld) (begin func())
}

// victimFault returns a fault that happens to the victim alone.
func victimFault(name string, victim int, begin func(w *leaseWorld, victim *netMachine)) leaseFault {
	role := map[int]string{atLeader: "leader-", atFollower: "follower-"}[victim]
	return leaseFault{role + name, victim, func(w *leaseWorld) func() { return func() { begin(w, w.members[0]) } }}
}

// losesPeers drops all packets between the victim and the other members. Everything else still reaches the victim.
func losesPeers(victim int) leaseFault {
	return victimFault("loses-peers", victim, func(w *leaseWorld, m *netMachine) { w.connect(m, 0, 1, w.members[1:]...) })
}

func losesPower(victim int) leaseFault {
	return victimFault("loses-power", victim, func(_ *leaseWorld, m *netMachine) { m.powerOff() })
}

// freezes stops the victim's process. Its kernel still accepts connections and acknowledges bytes.
func freezes(victim int) leaseFault {
	return victimFault("freezes", victim, func(w *leaseWorld, m *netMachine) { m.server.Pause(w.t) })
}

// Each member has two peer URLs, and a firewall begins to drop the packets for the first.
var firstPeerURLIsDead = leaseFault{"first-peer-url-is-dead", atFollower, func(w *leaseWorld) func() {
	w.peerPorts = []int{2380, 2381}
	return func() {
		for _, m := range w.members {
			m.setFirewall("tcp dport 2380 drop")
		}
	}
}}

// A proxy in front of each peer port ends all raft streams together, as the route timeout of Envoy does: first the
// member's side, and the caller's side 2 s later. The period is shorter than each TTL.
var streamsAreCut = leaseFault{"streams-are-cut", atFollower, func(w *leaseWorld) func() {
	const hidden, streamRequest, period, closeDelay = "127.0.0.1:2381", "GET /raft/stream", 7 * time.Second, 2 * time.Second
	w.memberFlags = append(w.memberFlags, "--listen-peer-urls=http://"+hidden)
	// The streams end with this context.
	var streams atomic.Pointer[context.Context]
	renew := func() context.CancelFunc {
		ctx, cancel := context.WithCancel(w.t.Context())
		streams.Store(&ctx)
		return cancel
	}
	cut := renew()
	var cutStreams atomic.Int64
	for _, m := range w.members {
		m.accept(m.address.String()+":2380", func(caller net.Conn) {
			ctx, requests := w.t.Context(), bufio.NewReader(caller)
			if start, _ := requests.Peek(len(streamRequest)); string(start) == streamRequest {
				ctx = *streams.Load()
			}
			m.relay(ctx, requests, caller, hidden)
			if ctx.Err() != nil && w.t.Context().Err() == nil {
				cutStreams.Add(1)
				time.Sleep(closeDelay)
			}
		})
	}
	return func() {
		go func() {
			for ; w.t.Context().Err() == nil; time.Sleep(period) {
				cutOld := cut
				cut = renew()
				cutOld()
			}
		}()
		w.t.Cleanup(func() {
			if count := cutStreams.Load(); count < int64(timeForElections/period) {
				w.t.Errorf("only %d streams were cut", count)
			}
		})
	}
}}

// Each site is behind its own link of 4 Mbit/s. Two of its Go holders list 6 MB again and again, on the connections that
// also renew their leases.
var listsFillLink = leaseFault{"lists-fill-a-narrow-link", atFollower, func(w *leaseWorld) func() {
	return func() {
		for _, site := range w.sites {
			receiver, senders := site.netMachine, site.hops[0]
			if site.route.isAtSite {
				receiver, senders = site.hops[0][0], site.hops[1]
			}
			link := w.narrow(receiver, 4_000_000, senders...)
			w.t.Cleanup(func() {
				if busy := link.busyTime(); busy < timeForElections {
					w.t.Errorf("the lists have filled the link of the route %s for only %v", site.route.name, busy)
				}
			})
		}
		value := strings.Repeat("v", 100_000)
		for i := range 60 {
			harness.Until(w.t, "a put", func() error { return harness.PutWithin(w.root, harness.Patience/3, fmt.Sprint("list/", i), value) })
		}
		for _, site := range w.sites {
			for _, client := range site.goClients[:2] {
				go func() {
					for ; w.t.Context().Err() == nil; time.Sleep(100 * time.Millisecond) {
						client.Get(w.t.Context(), "list/", clientv3.WithPrefix())
					}
				}()
			}
		}
	}
}}
