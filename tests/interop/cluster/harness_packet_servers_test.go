package cluster

// Members, replicas, proxies and clients on the machines of a packet network.

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"etch.test/interop/harness"
)

func (m *netMachine) endpoint() string { return m.address.String() + ":2379" }
func (m *netMachine) peerURL() string  { return "http://" + m.address.String() + ":2380" }

// joinMachines returns a list for a flag, with one item for each machine.
func joinMachines(machines []*netMachine, item func(*netMachine) string) string {
	var items []string
	for _, m := range machines {
		items = append(items, item(m))
	}
	return strings.Join(items, ",")
}

func endpointsFlag(machines ...*netMachine) string {
	return "--endpoints=" + joinMachines(machines, (*netMachine).endpoint)
}

// startServer starts the machine's server, with a data directory.
func (m *netMachine) startServer(program string, words ...string) {
	m.server = m.launch(&harness.Server{Program: program, Env: []string{harness.AnyPeer}, Own: append(words, "--data-dir="+filepath.Join(m.t.TempDir(), "data"))})
	m.t.Cleanup(func() {
		if m.t.Failed() {
			m.t.Logf("the log of %s:\n%s", m.address, m.server.Log.Tail())
		}
	})
}

// powerOn boots the machine after a power failure, and starts its server.
func (m *netMachine) powerOn() {
	m.boot()
	m.launch(m.server)
}

func (m *netMachine) serverFlags() []string {
	return []string{"--name=" + m.address.String(), "--listen-client-urls=http://" + m.endpoint(),
		"--advertise-client-urls=http://" + m.endpoint(), "--listen-peer-urls=" + m.peerURL()}
}

// newMachines returns this many new machines.
func (n *packetNetwork) newMachines(count int) (machines []*netMachine) {
	for range count {
		machines = append(machines, n.newMachine())
	}
	return machines
}

// startMembers starts a cluster on the machines, and returns them with the leader first.
func startMembers(program string, machines []*netMachine, flags ...string) []*netMachine {
	return startMembersAt(program, machines, []int{2380}, flags...)
}

// peerURLs returns a list for a flag, with a URL for each port. The prefix precedes each URL.
func (m *netMachine) peerURLs(prefix string, ports []int) string {
	var urls []string
	for _, port := range ports {
		urls = append(urls, fmt.Sprintf("%shttp://%s:%d", prefix, m.address, port))
	}
	return strings.Join(urls, ",")
}

// startMembersAt is like startMembers, for members that have a peer URL for each of these ports.
func startMembersAt(program string, machines []*netMachine, peerPorts []int, flags ...string) []*netMachine {
	initial := joinMachines(machines, func(m *netMachine) string { return m.peerURLs(m.address.String()+"=", peerPorts) })
	for _, m := range machines {
		urls := m.peerURLs("", peerPorts)
		peerFlags := []string{"--listen-peer-urls=" + urls, "--initial-advertise-peer-urls=" + urls, "--initial-cluster=" + initial}
		m.startServer(program, slices.Concat(m.serverFlags(), peerFlags, flags)...)
	}
	for _, m := range machines {
		harness.Fine(m.t, m.server.AwaitReady())
	}
	return leaderFirst(machines)
}

func leaderFirst(members []*netMachine) []*netMachine {
	at := -1
	harness.Until(members[0].t, "a member leads", harness.Holds(func() bool {
		at = slices.IndexFunc(members, func(m *netMachine) bool {
			status := m.status()
			return status.Leader == status.Header.MemberId
		})
		return at >= 0
	}))
	return slices.Concat(members[at:], members[:at])
}

// startProxy starts a gRPC proxy. Without pings, etcd's proxy would not notice a member that has vanished.
func (m *netMachine) startProxy(program string, members ...*netMachine) {
	m.startServer(program, m.proxyCommand(members)...)
}

func (m *netMachine) proxyCommand(members []*netMachine) []string {
	return []string{"grpc-proxy", "start", "--listen-addr=" + m.endpoint(), "--advertise-client-url=" + m.endpoint(),
		endpointsFlag(members...), "--dial-keepalive-time=10s", "--dial-keepalive-timeout=5s"}
}

// startReplica starts a read replica. etcd has no replicas, so its gRPC proxy takes that place.
func (m *netMachine) startReplica(program string, sources ...*netMachine) {
	if program == "etcd" {
		m.startProxy(program, sources...)
		return
	}
	m.startServer(program, append(m.serverFlags(), "--replica-of="+joinMachines(sources, (*netMachine).peerURL))...)
}

// awaitServing waits until the machine's server answers a linearizable read. TCP's keepalive takes 30 s of the limit.
func (m *netMachine) awaitServing() {
	m.t.Helper()
	client := m.clientOf(m)
	defer client.Close()
	err := harness.RepeatFor(2*harness.Patience, 200*time.Millisecond, func() error {
		_, err := client.Get(harness.Timeout(), "ready")
		return err
	})
	if err != nil {
		m.t.Fatalf("%s does not serve: %v", m.address, err)
	}
}

// clientOf returns a Go client that runs on the machine.
func (m *netMachine) clientOf(server *netMachine) *clientv3.Client {
	return harness.OpenClient(m.t, clientv3.Config{
		Endpoints: []string{server.endpoint()}, Logger: zap.NewNop(), DialOptions: []grpc.DialOption{grpc.WithContextDialer(m.dial)},
	})
}

func (m *netMachine) status() *clientv3.StatusResponse {
	client := m.clientOf(m)
	defer client.Close()
	return harness.OK[*clientv3.StatusResponse](m.t)(client.Status(harness.Timeout(), m.endpoint()))
}

// etcdctl runs etcd's own etcdctl on the machine.
func (m *netMachine) etcdctl(words ...string) (string, error) {
	return m.run("", append([]string{harness.Programs["etcdctl"]}, words...)...)
}

// ownControlTool returns the command of the program's own etcdctl.
func ownControlTool(program string) []string {
	if program == "etcd" {
		return []string{harness.Programs["etcdctl"]}
	}
	return []string{harness.Programs[program], "ctl"}
}

// fill writes this many keys below a prefix, through the machine's own server.
func (m *netMachine) fill(prefix string, keys, valueBytes int) {
	client, value := m.clientOf(m), strings.Repeat("v", valueBytes)
	defer client.Close()
	for i := range keys {
		harness.Until(m.t, "a put", func() error {
			return harness.PutWithin(client, harness.Patience/3, fmt.Sprintf("%s%05d", prefix, i), value)
		})
	}
}

// putBurst sends this many puts at the same time, and returns the errors.
func putBurst(client *clientv3.Client, count, valueBytes int) []error {
	errs, value := make([]error, count), strings.Repeat("v", valueBytes)
	var puts sync.WaitGroup
	for i := range count {
		puts.Go(func() { errs[i] = harness.PutWithin(client, harness.Patience, fmt.Sprint("burst/", i), value) })
	}
	puts.Wait()
	return slices.DeleteFunc(errs, func(err error) bool { return err == nil })
}

// startBalancer makes the machine a TCP balancer, which relays each new connection to the machine that is then the target.
func (m *netMachine) startBalancer(target *atomic.Pointer[netMachine]) {
	m.accept(m.endpoint(), func(front net.Conn) { m.relay(m.t.Context(), front, front, target.Load().endpoint()) })
}

// relay connects to the target, and copies both directions until either side or the context ends.
func (m *netMachine) relay(ctx context.Context, requests io.Reader, answers io.Writer, target string) {
	back, err := m.dial(ctx, target)
	if err != nil {
		return
	}
	defer context.AfterFunc(ctx, func() { back.Close() })()
	go func() {
		io.Copy(back, requests)
		back.Close()
	}()
	io.Copy(answers, back)
}

// grantHeldKey creates a key with a new lease, and returns the lease's ID.
func (m *netMachine) grantHeldKey(key string, ttl int, server *netMachine) string {
	client := m.clientOf(server)
	defer client.Close()
	lease := harness.OK[*clientv3.LeaseGrantResponse](m.t)(client.Grant(harness.Timeout(), int64(ttl))).ID
	harness.OK[*clientv3.PutResponse](m.t)(client.Put(harness.Timeout(), key, "held", clientv3.WithLease(lease)))
	return fmt.Sprintf("%x", lease)
}

// awaitRenewals waits until `lease keep-alive` has printed this many more renewals.
func (m *netMachine) awaitRenewals(keeper *harness.Server, count int) {
	m.t.Helper()
	count += keeper.Log.Of("keepalived")
	m.awaitOutput(keeper, "the lease is renewed", func() bool { return keeper.Log.Of("keepalived") >= count })
}

// awaitOutput waits for a condition on the output of a tool that must keep running.
func (m *netMachine) awaitOutput(tool *harness.Server, what string, condition func() bool) {
	m.t.Helper()
	hasEnded := func() bool {
		select {
		case <-tool.Exited:
			return true
		default:
			return false
		}
	}
	if !harness.HoldsWithin(harness.Patience, func() bool { return hasEnded() || condition() }) || hasEnded() {
		m.t.Fatalf("%s: this has not happened\n%s", what, tool.Log.Tail())
	}
}

// etcdctlUser is a machine on which etcd's etcdctl writes, reads, watches, and keeps a lease of 30 s.
type etcdctlUser struct {
	*netMachine
	servers         []*netMachine
	watcher, keeper *harness.Server
	attempts        int
	acknowledged    []string
}

// startUser starts a user of these servers. Its watch and its lease begin at the first server.
func (n *packetNetwork) startUser(servers ...*netMachine) *etcdctlUser {
	u := &etcdctlUser{netMachine: n.newMachine(), servers: servers}
	n.connect(u.netMachine, 0, 1, servers[1:]...)
	lease := u.grantHeldKey("held", 30, servers[0])
	from := fmt.Sprint("--rev=", servers[0].revision())
	u.keeper = u.launch(&harness.Server{Program: "etcdctl", Own: []string{endpointsFlag(servers...), "lease", "keep-alive", lease}})
	u.watcher = u.launch(&harness.Server{Program: "etcdctl", Own: []string{endpointsFlag(servers...), "watch", "--prefix", "user/", from}})
	u.isServed()
	u.awaitOutput(u.keeper, "the first renewal", func() bool { return u.keeper.Log.Of("keepalived") > 0 })
	n.connect(u.netMachine, 0, 0, servers[1:]...)
	return u
}

func (m *netMachine) revision() int64 {
	client := m.clientOf(m)
	defer client.Close()
	return harness.OK[*clientv3.GetResponse](m.t)(client.Get(harness.Timeout(), "ready")).Header.Revision
}

// writeAndRead puts a new key, and reads it. A failed put may still happen, so no key is used twice.
func (u *etcdctlUser) writeAndRead(flags ...string) error {
	u.attempts++
	key := fmt.Sprintf("user/%04d", u.attempts)
	flags = append(flags, endpointsFlag(u.servers...))
	if _, err := u.etcdctl(append(flags, "put", key, "v")...); err != nil {
		return err
	}
	u.acknowledged = append(u.acknowledged, key)
	found, err := u.etcdctl(append(flags, "get", key)...)
	if err == nil && found != key+"\nv\n" {
		u.t.Fatalf("a get of the acknowledged key %s prints %q", key, found)
	}
	return err
}

// isServed waits until a put and a get succeed, and the watch has printed each acknowledged put exactly once.
func (u *etcdctlUser) isServed() {
	u.t.Helper()
	harness.Until(u.t, "etcdctl is served", func() error { return u.writeAndRead() })
	last := u.acknowledged[len(u.acknowledged)-1]
	u.awaitOutput(u.watcher, "the watch prints "+last, func() bool { return u.watcher.Log.Of(last) > 0 })
	for _, key := range u.acknowledged {
		if count := u.watcher.Log.Of(key); count != 1 {
			u.t.Fatalf("the watch has printed %s %d times", key, count)
		}
	}
}

// hasLostNothing checks that the user's lease is still renewed, and that each of these machines serves all
// acknowledged keys.
func (u *etcdctlUser) hasLostNothing(servers ...*netMachine) {
	u.t.Helper()
	u.isServed()
	u.awaitRenewals(u.keeper, 1)
	for _, server := range servers {
		server.awaitServing()
		var keys string
		harness.Until(u.t, "a list of the keys", func() (err error) {
			keys, err = u.etcdctl(endpointsFlag(server), "get", "held", "v", "--keys-only")
			return err
		})
		var missing error
		for _, key := range append(u.acknowledged, "held") {
			if !strings.Contains(keys, key+"\n") {
				missing = errors.Join(missing, fmt.Errorf("%s lacks the key %s", server.address, key))
			}
		}
		harness.Fine(u.t, missing)
	}
}
