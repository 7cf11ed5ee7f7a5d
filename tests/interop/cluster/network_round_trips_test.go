package cluster

// The table of round trips in docs/reference/benchmarks.md:
//
//	ETCH_MEASURE=1 cargo xtask interop --release TestRoundTrips -v

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

const (
	measuredRoundTrip = 80 * time.Millisecond
	// The database has 40 MB below data/, of which 4 MB are below data/few/.
	fewKeys, manyKeys, measuredValueBytes = 40, 360, 100_000
)

// roundTripTable has the figures of one program.
type roundTripTable struct {
	t     testing.TB
	rows  []string
	trips map[string]float64
}

// measure records the median duration of a call, in round trips. The first calls only warm the connection up.
func (r *roundTripTable) measure(row string, warmUps, rounds int, call func() error) {
	r.t.Helper()
	r.measureAfter(0, row, warmUps, rounds, call)
}

// measureAfter is measure with an idle time before each call.
func (r *roundTripTable) measureAfter(idle time.Duration, row string, warmUps, rounds int, call func() error) {
	r.t.Helper()
	var times []time.Duration
	for range warmUps + rounds {
		time.Sleep(idle)
		began := time.Now()
		if err := call(); err != nil {
			r.t.Fatalf("%s: %v", row, err)
		}
		times = append(times, time.Since(began))
	}
	r.rows = append(r.rows, row)
	r.trips[row] = float64(slices.Sorted(slices.Values(times[warmUps:]))[rounds/2]) / float64(measuredRoundTrip)
}

func putting(client *clientv3.Client, valueBytes int) func() error {
	value := strings.Repeat("v", valueBytes)
	return func() error { return harness.PutWithin(client, harness.Patience, "key", value) }
}

func listing(client *clientv3.Client, prefix string, keys int) func() error {
	return func() error {
		list, err := client.Get(harness.Timeout(), prefix, clientv3.WithPrefix())
		if err == nil && len(list.Kvs) != keys {
			return fmt.Errorf("%d keys instead of %d", len(list.Kvs), keys)
		}
		return err
	}
}

func (r *roundTripTable) measureMembers(n *packetNetwork, program string) {
	members := startMembers(program, n.newMachines(3))
	n.connectAll(measuredRoundTrip, 0, members...)
	leader, follower := members[atLeader].clientOf(members[atLeader]), members[atFollower].clientOf(members[atFollower])
	term := members[atLeader].status().RaftTerm
	r.measure("Members | put at the leader", 1, 9, putting(leader, 256))
	r.measure("Members | put at a follower", 1, 9, putting(follower, 256))
	r.measure("Members | get at a follower", 1, 9, listing(follower, "key", 1))
	// Most renewals are alone, so the pause outlasts the renewal window of the previous call.
	lease := harness.OK[*clientv3.LeaseGrantResponse](r.t)(follower.Grant(harness.Timeout(), 600)).ID
	r.measureAfter(700*time.Millisecond, "Members | lease renewal at a follower", 0, 5, func() error {
		_, err := follower.KeepAliveOnce(harness.Timeout(), lease)
		return err
	})
	r.measure("Members | put of 1 MB at the leader", 3, 5, putting(leader, 1_000_000))
	if members[atLeader].status().RaftTerm != term {
		r.t.Fatal("the leader has changed during the measurement")
	}
}

func (r *roundTripTable) measureClient(far, member *netMachine, program string) {
	client := far.clientOf(member)
	r.measure("Client | put of 100 kB", 4, 5, putting(client, 100_000))
	r.measure("Client | list of 4 MB", 3, 5, listing(client, "data/few/", fewKeys))
	r.measure("Client | a watch catches up with 40 MB", 0, 3, func() error {
		ctx, cancel := context.WithTimeout(r.t.Context(), harness.Patience)
		defer cancel()
		events := 0
		for response := range client.Watch(ctx, "data/", clientv3.WithPrefix(), clientv3.WithRev(1)) {
			if events += len(response.Events); events == fewKeys+manyKeys {
				return nil
			}
		}
		return fmt.Errorf("the watch has ended after %d events", events)
	})
	save := append(ownControlTool(program), endpointsFlag(member), "snapshot", "save", filepath.Join(r.t.TempDir(), "copy.db"))
	r.measure("Client | `snapshot save` of 40 MB, with the program's own tool", 0, 3, func() error {
		_, err := far.run("", save...)
		return err
	})
}

func (r *roundTripTable) measureIntermediary(name string, far *netMachine) {
	far.awaitServing()
	client := far.clientOf(far)
	r.measure(name+" | list of 4 MB", 3, 5, listing(client, "data/few/", fewKeys))
	r.measure(name+" | 100 puts of 20 kB at once", 2, 3, func() error { return errors.Join(putBurst(client, 100, 20_000)...) })
	far.powerOff()
}

func (r *roundTripTable) measureDistantMember(n *packetNetwork, program string) {
	member := startMembers(program, n.newMachines(1))[0]
	member.fill("data/few/", fewKeys, measuredValueBytes)
	member.fill("data/many/", manyKeys, measuredValueBytes)
	client, proxy, replica := n.newMachine(), n.newMachine(), n.newMachine()
	n.connect(member, measuredRoundTrip, 0, client, proxy, replica)
	r.measureClient(client, member, program)
	proxy.startProxy(program, member)
	r.measureIntermediary("gRPC proxy", proxy)
	replica.startReplica(program, member)
	r.measureIntermediary("Replica", replica)
}

func TestRoundTrips(t *testing.T) {
	if os.Getenv("ETCH_MEASURE") == "" {
		t.Skip("a benchmark: set ETCH_MEASURE")
	}
	needsPacketNetwork(t)
	tables := map[string]*roundTripTable{}
	for _, program := range []string{"etcd", "etch"} {
		table := &roundTripTable{trips: map[string]float64{}}
		tables[program] = table
		for _, part := range []func(*packetNetwork, string){table.measureMembers, table.measureDistantMember} {
			t.Run(program, func(t *testing.T) {
				table.t = t
				part(newPacketNetwork(t), program)
			})
		}
	}
	if t.Failed() {
		return
	}
	fmt.Println("| 80 ms away | Operation | etcd | etch |\n|---|---|--:|--:|")
	for _, row := range tables["etch"].rows {
		theirs, ours := tables["etcd"].trips[row], tables["etch"].trips[row]
		figure := fmt.Sprintf("%.1f", ours)
		// Repeated runs differ by about this much.
		if ours > 1.15*theirs {
			figure = "**" + figure + "**"
		}
		fmt.Printf("| %s | %.1f | %s |\n", row, theirs, figure)
	}
}
