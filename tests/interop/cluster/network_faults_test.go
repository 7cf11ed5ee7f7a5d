package cluster

// Faults of a real network, each with etch and with etcd. etcd's etcdctl must be served through each fault.

import (
	"bytes"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"etch.test/interop/harness"
)

// The places in the result of startMembers.
const atLeader, atFollower = 0, 1

// The size of the database in the cases with a snapshot.
const snapshotKeys, snapshotValueBytes = 300, 10_000

func TestPacketNetwork(t *testing.T) {
	harness.SkipUnlessNightly(t, "its faults last for minutes")
	needsPacketNetwork(t)
	for name, test := range map[string]func(n *packetNetwork, program string){
		"power/leader":                      powerFails(atLeader),
		"power/follower":                    powerFails(atFollower),
		"power/source":                      sourceLosesPower,
		"power/leader-during-snapshot":      powerFailsDuringSnapshot(atLeader),
		"power/follower-during-snapshot":    powerFailsDuringSnapshot(atFollower),
		"power/follower-at-end-of-snapshot": powerFailsAtEndOfSnapshot,
		"power/source-during-snapshot":      sourceLosesPowerDuringSnapshot,
		"power/behind-one-endpoint":         leaseIsKeptBehindOneEndpoint,
		"outage/leader":                     outageHeals(atLeader),
		"outage/follower":                   outageHeals(atFollower),
		"distance/loss":                     packetsAreLost,
		"distance/large-put-at-replica":     distantReplicaTakesLargePut,
		"distance/burst-behind-relay":       relayForwardsBurst,
		"distance/list-through-proxy":       proxyWindowIsNoLimit,
		"distance/snapshot-save":            toolWindowIsNoLimit,
	} {
		t.Run(name, func(t *testing.T) {
			harness.OnBoth(t, harness.RetryingEtcd(func(t testing.TB, program string) { test(newPacketNetwork(t), program) }))
		})
	}
}

// victimFirst moves the member at this place to the front, so that a user's watch and lease begin there.
func victimFirst(members []*netMachine, at int) []*netMachine {
	return slices.Concat(members[at:], members[:at])
}

func powerFails(at int) func(*packetNetwork, string) {
	return func(n *packetNetwork, program string) {
		members := victimFirst(startMembers(program, n.newMachines(3)), at)
		user := n.startUser(members...)
		members[0].powerOff()
		user.isServed()
		members[0].powerOn()
		user.hasLostNothing(members...)
	}
}

// startReplicaAt starts a replica of all members that can reach only the first member. The returned function opens the
// paths to the others.
func startReplicaAt(replica *netMachine, program string, members []*netMachine) (openPaths func()) {
	replica.network.connect(replica, 0, 1, members[1:]...)
	replica.startReplica(program, members...)
	return func() { replica.network.connect(replica, 0, 0, members[1:]...) }
}

func sourceLosesPower(n *packetNetwork, program string) {
	members, replica := victimFirst(startMembers(program, n.newMachines(3)), atFollower), n.newMachine()
	openPaths := startReplicaAt(replica, program, members)
	replica.awaitServing()
	user := n.startUser(replica)
	openPaths()
	members[0].powerOff()
	user.isServed()
	members[0].powerOn()
	user.hasLostNothing(append(members, replica)...)
}

// The source vanishes while a replica copies the database. etcd's proxy copies nothing, so its source vanishes during
// `snapshot save`, which must then end.
func sourceLosesPowerDuringSnapshot(n *packetNetwork, program string) {
	members, replica := victimFirst(startMembers(program, n.newMachines(3)), atFollower), n.newMachine()
	members[0].fill("data/", snapshotKeys, snapshotValueBytes)
	user := n.startUser(members...)
	awaitFault := n.path(members[0], replica).at(n.t, afterBytes(snapshotKeys*snapshotValueBytes/10), func() {
		n.connect(replica, 0, 1, members[0])
		members[0].powerOff()
	})
	openPaths := startReplicaAt(replica, program, members)
	if program == "etcd" {
		replica.awaitServing()
		save := []string{endpointsFlag(replica), "snapshot", "save", filepath.Join(n.t.TempDir(), "copy.db")}
		defer user.launch(&harness.Server{Program: "etcdctl", Own: save}).AwaitExit(n.t)
	}
	awaitFault()
	openPaths()
	user.hasLostNothing(members[1], members[2], replica)
	if program == "etch" {
		harness.Logs(n.t, replica.server.Log, "a copy of the database has failed")
	}
}

// leaveFollowerBehind starts a cluster and its user, and stops a follower until that member needs a snapshot.
func leaveFollowerBehind(n *packetNetwork, program string) (members []*netMachine, user *etcdctlUser) {
	members = startMembers(program, n.newMachines(3), "--snapshot-count=20", "--snapshot-catchup-entries=10")
	members[atFollower].server.Stop(n.t, syscall.SIGKILL)
	members[atLeader].fill("data/", snapshotKeys, snapshotValueBytes)
	running := leaderFirst([]*netMachine{members[0], members[2]})
	// A member without a leader would cancel the user's watch, so the user does not know the follower.
	return []*netMachine{running[0], members[atFollower], running[1]}, n.startUser(running...)
}

func powerFailsDuringSnapshot(at int) func(*packetNetwork, string) {
	return func(n *packetNetwork, program string) {
		members, user := leaveFollowerBehind(n, program)
		leader, follower := members[atLeader], members[atFollower]
		// With a delay, slow start keeps the end of the snapshot in the leader until the fault.
		n.connect(leader, 10*time.Millisecond, 0, follower)
		awaitFault := n.path(leader, follower).at(n.t, afterBytes(snapshotKeys*snapshotValueBytes/10), members[at].powerOff)
		follower.launch(follower.server)
		awaitFault()
		if follower.server.Log.Of("applied snapshot") > 0 {
			n.t.Fatal("the fault has come after the snapshot")
		}
		user.isServed()
		members[at].powerOn()
		user.hasLostNothing(members...)
		harness.Logs(n.t, follower.server.Log, "applied snapshot")
	}
}

// The follower's kernel acknowledges a whole snapshot, and the machine fails before the follower answers. The leader then
// has nothing to retransmit, so only TCP's keepalive can show that the connection is dead.
func powerFailsAtEndOfSnapshot(n *packetNetwork, program string) {
	members, user := leaveFollowerBehind(n, program)
	leader, follower := members[atLeader], members[atFollower]
	follower.openWindows()
	isSnapshot := func(packet []byte) bool { return bytes.Contains(packet, []byte("POST /raft/snapshot")) }
	awaitFault := n.path(leader, follower).at(n.t, isSnapshot, func() { follower.server.Pause(n.t) })
	follower.launch(follower.server)
	awaitFault()
	// The chunked body ends after the database, so the count of acknowledged bytes must also have stopped growing.
	before := 0
	err := harness.RepeatFor(harness.Patience, 300*time.Millisecond, harness.Holds(func() bool {
		sizes := regexp.MustCompile(`"sending database snapshot".*"bytes":(\d+)`).FindStringSubmatch(leader.server.Log.String())
		acknowledged := acknowledgedBytes(leader, follower)
		isComplete := sizes != nil && acknowledged >= harness.OK[int](n.t)(strconv.Atoi(sizes[1])) && acknowledged == before
		before = acknowledged
		return isComplete
	}))
	if err != nil {
		n.t.Fatalf("the follower's kernel has acknowledged only %d bytes", before)
	}
	follower.powerOff()
	follower.powerOn()
	user.hasLostNothing(members...)
}

// acknowledgedBytes returns the most bytes that one connection to a peer port has sent, among the connections that have
// nothing left to send.
func acknowledgedBytes(from, to *netMachine) (most int) {
	sockets := harness.OK[string](from.t)(from.run("", "ss", "-tni", "dst", to.address.String()+":2380"))
	for _, socket := range regexp.MustCompile(`ESTAB +\d+ +0 .*\n.*bytes_acked:(\d+)`).FindAllStringSubmatch(sockets, -1) {
		most = max(most, harness.OK[int](from.t)(strconv.Atoi(socket[1])))
	}
	return most
}

// etchctl keeps a lease of 10 s through a balancer whose member vanishes. etcd's etcdctl would lose that lease, so only
// the members differ between the two runs.
func leaseIsKeptBehindOneEndpoint(n *packetNetwork, program string) {
	members, balancer := victimFirst(startMembers(program, n.newMachines(3)), atFollower), n.newMachine()
	var target atomic.Pointer[netMachine]
	target.Store(members[0])
	balancer.startBalancer(&target)
	user := n.startUser(members...)
	lease := user.grantHeldKey("short", 10, members[0])
	keeper := user.launch(&harness.Server{Program: "etch", Own: []string{"ctl", endpointsFlag(balancer), "lease", "keep-alive", lease}})
	user.awaitRenewals(keeper, 2)
	members[0].powerOff()
	target.Store(members[1])
	user.awaitRenewals(keeper, 4)
	if found := harness.OK[string](n.t)(user.etcdctl(endpointsFlag(members[1]), "get", "short")); found != "short\nheld\n" {
		n.t.Errorf("a get of the lease's key prints %q", found)
	}
	user.hasLostNothing(members[1:]...)
}

// A member keeps running while all its packets are lost for 30 s.
func outageHeals(at int) func(*packetNetwork, string) {
	return func(n *packetNetwork, program string) {
		members := victimFirst(startMembers(program, n.newMachines(3)), at)
		user := n.startUser(members...)
		others := []*netMachine{members[1], members[2], user.netMachine}
		n.connect(members[0], 0, 1, others...)
		end := time.After(30 * time.Second)
		user.isServed()
		term := members[1].status().RaftTerm
		if _, err := members[0].etcdctl(endpointsFlag(members[0]), "get", "held"); err == nil {
			n.t.Error("the member that is cut off has answered a linearizable read")
		}
		<-end
		n.connect(members[0], 0, 0, others...)
		user.hasLostNothing(members...)
		if now := members[0].status().RaftTerm; now != term {
			n.t.Errorf("the member's return has raised the term from %d to %d", term, now)
		}
	}
}

// All paths have a round trip of 80 ms, and lose 2 % of their packets. No call fails, and no election is held.
func packetsAreLost(n *packetNetwork, program string) {
	members := startMembers(program, n.newMachines(3))
	user := n.startUser(members...)
	term := members[atLeader].status().RaftTerm
	n.connectAll(80*time.Millisecond, 0.02, append(members, user.netMachine)...)
	for range 25 {
		harness.Fine(n.t, user.writeAndRead("--dial-timeout=20s", "--command-timeout=20s"))
	}
	user.hasLostNothing(members...)
	if now := members[atLeader].status().RaftTerm; now != term {
		n.t.Errorf("the term has risen from %d to %d", term, now)
	}
	lost := 0
	for _, follower := range members[1:] {
		count, _ := n.path(members[atLeader], follower).counts()
		lost += count
	}
	if lost == 0 {
		n.t.Error("no packet of the leader was lost")
	}
}

// Slow start needs more than an election timeout for the put. The source is a follower, since a leader is more patient.
func distantReplicaTakesLargePut(n *packetNetwork, program string) {
	members, replica := startMembers(program, n.newMachines(3)), n.newMachine()
	n.connect(replica, 200*time.Millisecond, 0, members...)
	replica.startReplica(program, members[atFollower])
	replica.awaitServing()
	value := strings.Repeat("v", 1_000_000)
	harness.OK[string](n.t)(replica.run(value, harness.Programs["etcdctl"], endpointsFlag(replica), "--command-timeout=20s", "put", "large"))
	if found := harness.OK[string](n.t)(members[0].etcdctl(endpointsFlag(members[0]), "get", "large")); found != "large\n"+value+"\n" {
		n.t.Errorf("a get prints %d bytes", len(found))
	}
}

// A distant site has one replica as the source of another. The burst needs more than an election timeout to leave the site.
func relayForwardsBurst(n *packetNetwork, program string) {
	members, relay, behind := startMembers(program, n.newMachines(3)), n.newMachine(), n.newMachine()
	n.connect(relay, 200*time.Millisecond, 0, members...)
	relay.startReplica(program, members[atLeader])
	relay.awaitServing()
	behind.startReplica(program, relay)
	behind.awaitServing()
	user := n.startUser(behind)
	if errs := putBurst(behind.clientOf(behind), 120, 20_000); len(errs) > 0 {
		n.t.Errorf("%d of 120 puts have failed, the first with: %v", len(errs), errs[0])
	}
	user.hasLostNothing(members[atLeader], behind)
}

// startDistantMember starts a member with this many megabytes, and returns a machine 400 ms from the member. All of the
// delay is in the direction of the data, so the bytes in flight on that path show the receiver's window.
func startDistantMember(n *packetNetwork, program string, megabytes int) (member, far *netMachine) {
	member, far = n.newMachine(), n.newMachine()
	member.openWindows()
	far.openWindows()
	startMembers(program, []*netMachine{member})
	member.fill("data/", 10*megabytes, 100_000)
	n.path(member, far).set(400*time.Millisecond, 0)
	return member, far
}

// exceedsSmallWindow repeats a download until clearly more than 1 MiB was in flight. etcd's windows grow with use.
func exceedsSmallWindow(path *packetPath, download func() (string, error)) error {
	most := 0
	for range 5 {
		if _, err := download(); err != nil {
			return err
		}
		if _, most = path.counts(); most > 1_400_000 {
			return nil
		}
	}
	return fmt.Errorf("at most %d bytes were in flight", most)
}

func proxyWindowIsNoLimit(n *packetNetwork, program string) {
	member, proxy := startDistantMember(n, program, 4)
	proxy.startProxy(program, member)
	proxy.awaitServing()
	harness.Fine(n.t, exceedsSmallWindow(n.path(member, proxy), func() (string, error) {
		return proxy.etcdctl(endpointsFlag(proxy), "--command-timeout=60s", "get", "--prefix", "data/", "-w", "protobuf")
	}))
}

func toolWindowIsNoLimit(n *packetNetwork, program string) {
	member, far := startDistantMember(n, program, 12)
	save := append(ownControlTool(program), endpointsFlag(member), "--dial-timeout=20s", "snapshot", "save", filepath.Join(n.t.TempDir(), "copy.db"))
	harness.Fine(n.t, exceedsSmallWindow(n.path(member, far), func() (string, error) { return far.run("", save...) }))
}
