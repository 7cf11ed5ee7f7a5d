package cluster

// The promise of leases: through each fault and on each route, a renewed lease survives and an abandoned lease ends.
//
// A cell of the table is a fault, a login, a route and a client. The cells with the same fault and login share a cluster.
// All holders of a cell take a lock, and the last holder dies when the fault begins.

import (
	"flag"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

var leasesOn = flag.String("leases-on", "etch", "the program of the members, the gateway and the proxy in TestLeasePromise: etch or etcd")

const (
	// Each cell has this many holders that keep renewing. Round robin gives two of them to each member.
	renewingHolders = 6
	// The holders of a cell start this far apart, so that the fault meets each at another point between two renewals.
	holderSpacing = 1400 * time.Millisecond
	// The token of the first holder expires just after the fault has begun, and all tokens expire several times more.
	tokenSeconds = 11
	// A fault lasts this much longer than the longest TTL, because a new leader gives each lease its full TTL again.
	timeForElections = 30 * time.Second
)

// advisedTTL returns the TTL in seconds that docs/developers/leases.md advises.
func advisedTTL(client leaseClient, route leaseRoute, fault leaseFault) int {
	isGo := client.name == goLeaseClient.name
	switch {
	case isGo && route.name == viaHAProxy.name:
		// Go's client can dial again before HAProxy has noticed a frozen member, and that attempt lasts 20 s.
		return 45
	case isGo || route.name == viaNginx.name:
		return 30
	case fault.name == firstPeerURLIsDead.name:
		// There is no leader until the raft streams have timed out after 5 s, and an election has ended.
		return 15
	}
	return 10
}

// staysAtFailedMember is true for the cells in which no TTL is long enough, also with etcd. Go's client keeps a connection
// whose pings are answered: by a member without a leader, or by nginx. Only the abandoned lease is checked in these cells.
func staysAtFailedMember(client leaseClient, route leaseRoute, fault leaseFault) bool {
	isOneConnection := route.name == viaHAProxy.name || route.name == viaGateway.name
	isMemberAlive := strings.HasSuffix(fault.name, "loses-peers")
	return client.name == goLeaseClient.name && (isOneConnection && isMemberAlive || route.name == viaNginx.name)
}

func TestLeasePromise(t *testing.T) {
	harness.SkipUnlessNightly(t, "each fault lasts for a minute or more")
	needsPacketNetwork(t)
	routes := []leaseRoute{viaMembers, viaHAProxy, viaGateway, viaProxy, viaReplica}
	isolations := []leaseFault{losesPeers(atLeader), losesPeers(atFollower)}
	silences := []leaseFault{losesPower(atLeader), losesPower(atFollower), freezes(atLeader), freezes(atFollower)}
	for _, rows := range []struct {
		group  string
		faults []leaseFault
		logins []leaseLogin
		routes []leaseRoute
	}{
		{"routes", slices.Concat(isolations, silences, []leaseFault{firstPeerURLIsDead, streamsAreCut}), []leaseLogin{signedToken}, routes},
		{"routes", []leaseFault{listsFillLink}, []leaseLogin{signedToken}, append(routes, viaProxyAndGateway)},
		{"logins", isolations, []leaseLogin{clientCertificate, simpleToken, noLogin}, []leaseRoute{viaMembers}},
		// These rows have no login, because nginx can send each new login to the failed member, and a lease then ends by chance.
		{"nginx", []leaseFault{losesPeers(atFollower), losesPower(atFollower), freezes(atFollower)}, []leaseLogin{noLogin}, []leaseRoute{viaNginx}},
	} {
		for _, fault := range rows.faults {
			for _, login := range rows.logins {
				t.Run(fmt.Sprintf("%s/%s/%s", rows.group, fault.name, login), func(t *testing.T) {
					t.Parallel()
					checkLeasePromise(t, fault, login, rows.routes)
				})
			}
		}
	}
}

// leaseCell has the holders of one client on one route.
type leaseCell struct {
	site    *leaseSite
	client  leaseClient
	ttl     int
	holders []*leaseHolder
}

func (c *leaseCell) name() string { return c.site.route.name + "/" + c.client.name }

func checkLeasePromise(t *testing.T, fault leaseFault, login leaseLogin, routes []leaseRoute) {
	w := newLeaseWorld(t, *leasesOn, login)
	beginFault := fault.prepare(w)
	w.startCluster(fault.victim)
	var cells []*leaseCell
	for _, route := range routes {
		// etcd has no replicas.
		if w.program == "etch" || route.name != viaReplica.name {
			site := w.startSite(route)
			for _, client := range []leaseClient{goLeaseClient, etchctlLeaseClient} {
				cells = append(cells, &leaseCell{site: site, client: client, ttl: advisedTTL(client, route, fault)})
			}
		}
	}

	pace := time.NewTicker(holderSpacing)
	defer pace.Stop()
	for i := range renewingHolders + 1 {
		for _, cell := range cells {
			cell.holders = append(cell.holders, cell.client.hold(cell.site, i, fmt.Sprintf("locks/%s/%d", cell.name(), i), cell.ttl))
		}
		<-pace.C
	}
	var before map[string]bool
	harness.Until(t, "all locks are taken", harness.Holds(func() bool {
		before = w.heldLocks()
		return !slices.ContainsFunc(cells, func(cell *leaseCell) bool {
			return slices.ContainsFunc(cell.holders, func(h *leaseHolder) bool { return !before[h.lock] && h.ended.Load() == nil })
		})
	}))

	for _, cell := range cells {
		cell.holders[renewingHolders].kill()
	}
	beginFault()
	began := time.Now()
	longest := slices.MaxFunc(cells, func(a, b *leaseCell) int { return a.ttl - b.ttl })
	time.Sleep(time.Duration(longest.ttl)*time.Second + timeForElections)
	after := w.heldLocks()
	for _, cell := range cells {
		t.Run(cell.name(), func(t *testing.T) { cell.judge(t, fault, began, before, after) })
	}
}

// heldLocks returns the names of the locks that have a key.
func (w *leaseWorld) heldLocks() map[string]bool {
	locks := map[string]bool{}
	harness.Until(w.t, "a list of the locks", func() error {
		found, err := w.root.Get(harness.Timeout(), "locks/", clientv3.WithPrefix(), clientv3.WithKeysOnly())
		if err != nil {
			return err
		}
		for _, kv := range found.Kvs {
			key := string(kv.Key)
			locks[key[:strings.LastIndex(key, "/")]] = true
		}
		return nil
	})
	return locks
}

// judge compares the locks from before the fault with those at its end.
func (c *leaseCell) judge(t *testing.T, fault leaseFault, began time.Time, before, after map[string]bool) {
	reportLoss := t.Errorf
	if staysAtFailedMember(c.client, c.site.route, fault) {
		reportLoss = t.Logf
	}
	for i, holder := range c.holders {
		isAbandoned, end := i == renewingHolders, holder.ended.Load()
		switch {
		case !before[holder.lock]:
			t.Errorf("holder %d had no lock before the fault: %s", i, end.reason)
		case isAbandoned && after[holder.lock]:
			t.Errorf("the abandoned lease of %d s still exists after %.0f s", c.ttl, time.Since(began).Seconds())
		case !isAbandoned && end != nil:
			reportLoss("holder %d has lost its lease of %d s after %.1f s: %s", i, c.ttl, end.at.Sub(began).Seconds(), end.reason)
		case !isAbandoned && !after[holder.lock]:
			t.Errorf("the lease of holder %d has ended, and the holder has not noticed", i)
		}
	}
}
