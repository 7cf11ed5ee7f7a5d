package cluster

// A packet network with real TCP. Each machine is a network namespace with a loopback interface and a tun device. The
// test process carries the packets between the devices, with delay and loss, and drops those for any other address. So
// no packet leaves the test. Unlike a relay, this network shows slow start, retransmissions, and machines that vanish
// without closing their connections.

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"etch.test/interop/harness"
)

const (
	// Each packet of a tun device begins with a virtio header, which lets 64 KiB of TCP travel as one packet.
	virtioHeaderBytes = 10
	// A path drops the packets that exceed this number, as a router with a full queue does.
	pathPacketsMax = 8192
	// A narrow link drops the packets that would wait for longer than this.
	narrowLinkQueue = 50 * time.Millisecond
)

// needsPacketNetwork skips a test that cannot create machines.
func needsPacketNetwork(t *testing.T) {
	t.Helper()
	if out, err := exec.Command("unshare", "--net", "ip", "tuntap", "add", "mode", "tun").CombinedOutput(); err != nil {
		t.Skipf("needs root, iproute2 and /dev/net/tun: %v: %s", err, out)
	}
}

// packetNetwork connects machines. A path has no delay and no loss until the test sets them.
type packetNetwork struct {
	t        testing.TB
	mu       sync.Mutex
	machines map[netip.Addr]*netMachine
	paths    map[[2]*netMachine]*packetPath
}

func newPacketNetwork(t testing.TB) *packetNetwork {
	return &packetNetwork{t: t, machines: map[netip.Addr]*netMachine{}, paths: map[[2]*netMachine]*packetPath{}}
}

// packetPath carries the packets of one direction between two machines, in order.
type packetPath struct {
	queue chan delayedPacket

	mu    sync.Mutex
	delay time.Duration
	loss  float64
	link  *narrowLink // optional
	// inspect sees each packet just before its delivery.
	inspect func(packet []byte)
	lost    int
	// The bytes that are on their way now, and the highest such number so far.
	inFlight, mostInFlight int
}

type delayedPacket struct {
	due   time.Time
	bytes []byte
}

func (n *packetNetwork) path(from, to *netMachine) *packetPath {
	n.mu.Lock()
	defer n.mu.Unlock()
	ends := [2]*netMachine{from, to}
	if n.paths[ends] == nil {
		n.paths[ends] = &packetPath{queue: make(chan delayedPacket, pathPacketsMax)}
		go n.paths[ends].deliver(n.t.Context(), to)
	}
	return n.paths[ends]
}

// connect sets the round trip between a machine and each of the others, and the share of packets that each direction loses.
func (n *packetNetwork) connect(m *netMachine, roundTrip time.Duration, loss float64, others ...*netMachine) {
	for _, other := range others {
		for _, ends := range [][2]*netMachine{{m, other}, {other, m}} {
			if 0 < loss && loss < 1 {
				// Otherwise one lost packet would be up to 64 KiB.
				ends[0].ip("link set wire gso_max_segs 1")
			}
			n.path(ends[0], ends[1]).set(roundTrip/2, loss)
		}
	}
}

// connectAll is connect for each pair of the machines.
func (n *packetNetwork) connectAll(roundTrip time.Duration, loss float64, machines ...*netMachine) {
	for i, m := range machines {
		n.connect(m, roundTrip, loss, machines[:i]...)
	}
}

func (p *packetPath) set(delay time.Duration, loss float64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.delay, p.loss = delay, loss
}

// narrowLink is a bottleneck that several paths share.
type narrowLink struct {
	bitsPerSecond int

	mu      sync.Mutex
	freeAt  time.Time // when the last queued packet has left
	carried int       // bytes
}

// narrow makes the packets from the senders to a machine share one link.
func (n *packetNetwork) narrow(m *netMachine, bitsPerSecond int, senders ...*netMachine) *narrowLink {
	link := &narrowLink{bitsPerSecond: bitsPerSecond}
	for _, sender := range senders {
		// Otherwise one packet could fill the queue.
		sender.ip("link set wire gso_max_segs 1")
		path := n.path(sender, m)
		path.mu.Lock()
		path.link = link
		path.mu.Unlock()
	}
	return link
}

// enqueue returns the time at which a packet has passed the link, or false if the link's queue is full.
func (l *narrowLink) enqueue(size int) (passed time.Time, hasRoom bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	wait := max(0, l.freeAt.Sub(now))
	if wait > narrowLinkQueue {
		return now, false
	}
	l.freeAt = now.Add(wait + time.Duration(8*size)*time.Second/time.Duration(l.bitsPerSecond))
	l.carried += size
	return l.freeAt, true
}

// busyTime returns for how long the link has carried packets.
func (l *narrowLink) busyTime() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return time.Duration(8*l.carried) * time.Second / time.Duration(l.bitsPerSecond)
}

// at stops the path before the first packet that matches, and runs the fault. The returned function waits for that
// packet, so the fault runs in the test's goroutine.
func (p *packetPath) at(t testing.TB, matches func(packet []byte) bool, fault func()) (await func()) {
	matched, resume := make(chan struct{}), make(chan struct{})
	hasMatched := false
	p.mu.Lock()
	defer p.mu.Unlock()
	p.inspect = func(packet []byte) {
		if hasMatched || !matches(packet) {
			return
		}
		hasMatched = true
		close(matched)
		select {
		case <-resume:
		case <-t.Context().Done():
		}
	}
	return func() {
		t.Helper()
		defer close(resume)
		select {
		case <-matched:
			fault()
		case <-time.After(harness.Patience):
			t.Fatal("the packet at which the fault begins has not come")
		}
	}
}

// afterBytes matches the packet with which a path has carried this many bytes.
func afterBytes(count int) func([]byte) bool {
	return func(packet []byte) bool {
		count -= len(packet)
		return count <= 0
	}
}

// counts returns the number of lost packets, and the most bytes that were on their way at one time.
func (p *packetPath) counts() (lost, mostInFlight int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.lost, p.mostInFlight
}

func (p *packetPath) send(packet []byte) {
	p.mu.Lock()
	defer p.mu.Unlock()
	sent, hasRoom := time.Now(), true
	if p.link != nil {
		sent, hasRoom = p.link.enqueue(len(packet))
	}
	if !hasRoom || rand.Float64() < p.loss || len(p.queue) == cap(p.queue) {
		p.lost++
		return
	}
	p.inFlight += len(packet)
	p.mostInFlight = max(p.mostInFlight, p.inFlight)
	p.queue <- delayedPacket{sent.Add(p.delay), slices.Clone(packet)}
}

func (p *packetPath) deliver(ctx context.Context, to *netMachine) {
	for {
		select {
		case <-ctx.Done():
			return
		case packet := <-p.queue:
			time.Sleep(time.Until(packet.due))
			p.mu.Lock()
			p.inFlight -= len(packet.bytes)
			inspect := p.inspect
			p.mu.Unlock()
			if inspect != nil {
				inspect(packet.bytes)
			}
			// The write fails while the machine is off.
			to.kernel.Load().device.Write(packet.bytes)
		}
	}
}

// carry passes on the packets of a machine's device until the device is closed.
func (n *packetNetwork) carry(from *netMachine, device *os.File) {
	buffer := make([]byte, 1<<17)
	for {
		size, err := device.Read(buffer)
		if err != nil {
			return
		}
		header := buffer[virtioHeaderBytes:size]
		if len(header) < 20 || header[0]>>4 != 4 {
			continue
		}
		n.mu.Lock()
		to := n.machines[netip.AddrFrom4([4]byte(header[16:20]))]
		n.mu.Unlock()
		if to != nil {
			n.path(from, to).send(buffer[:size])
		}
	}
}

// netMachine is a machine with its own TCP stack.
type netMachine struct {
	t         testing.TB
	network   *packetNetwork
	address   netip.Addr
	kernel    atomic.Pointer[netKernel]
	processes []*harness.Server
	// server is the machine's member, replica or proxy, if it has one.
	server *harness.Server
}

// netKernel is the network state of a machine between a boot and the next power failure.
type netKernel struct{ namespace, device *os.File }

func (n *packetNetwork) newMachine() *netMachine {
	m := &netMachine{t: n.t, network: n, address: netip.AddrFrom4([4]byte{10, 77, 0, byte(len(n.machines) + 1)})}
	m.boot()
	n.mu.Lock()
	defer n.mu.Unlock()
	n.machines[m.address] = m
	return m
}

// inNamespace runs work on a thread that enter has moved into another network namespace. The thread returns afterwards
// instead of ending, because its end would kill the servers that the thread has started earlier.
func inNamespace(enter, work func() error) error {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	own, err := os.Open("/proc/thread-self/ns/net")
	if err != nil {
		return err
	}
	defer own.Close()
	if err := enter(); err != nil {
		return err
	}
	defer func() {
		if err := unix.Setns(int(own.Fd()), unix.CLONE_NEWNET); err != nil {
			panic(err)
		}
	}()
	return work()
}

// inside runs work so that its new sockets, and the files in /proc/sys/net, are the machine's.
func (m *netMachine) inside(work func() error) error {
	return inNamespace(func() error { return unix.Setns(int(m.kernel.Load().namespace.Fd()), unix.CLONE_NEWNET) }, work)
}

// boot gives the machine a kernel that knows no connection. It has CUBIC and the buffer limits of most distributions.
func (m *netMachine) boot() {
	kernel := &netKernel{}
	m.t.Cleanup(kernel.close)
	harness.Fine(m.t, inNamespace(func() error { return unix.Unshare(unix.CLONE_NEWNET) }, func() (err error) {
		if kernel.namespace, err = os.Open("/proc/thread-self/ns/net"); err == nil {
			kernel.device, err = openTun("wire")
		}
		return err
	}))
	m.kernel.Store(kernel)
	m.ip("link set lo up", "link set wire txqueuelen 20000 up", fmt.Sprintf("address add %s/32 dev wire", m.address),
		"route add 10.77.0.0/24 dev wire congctl cubic")
	m.setTCP("tcp_rmem", "4096 131072 6291456")
	go m.network.carry(m, kernel.device)
}

func (k *netKernel) close() {
	k.device.Close()
	k.namespace.Close()
}

func openTun(name string) (*os.File, error) {
	request, err := unix.NewIfreq(name)
	if err != nil {
		return nil, err
	}
	request.SetUint16(unix.IFF_TUN | unix.IFF_NO_PI | unix.IFF_VNET_HDR)
	fd, err := unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	if err = unix.IoctlIfreq(fd, unix.TUNSETIFF, request); err == nil {
		err = unix.IoctlSetInt(fd, unix.TUNSETOFFLOAD, unix.TUN_F_CSUM|unix.TUN_F_TSO4)
	}
	return os.NewFile(uintptr(fd), name), err
}

// powerOff makes the machine vanish without sending another packet. Its files keep their unsynced writes.
func (m *netMachine) powerOff() {
	m.kernel.Load().close()
	for _, process := range m.processes {
		process.Stop(m.t, syscall.SIGKILL)
	}
	m.processes = nil
}

// openWindows lets the machine's new connections send and receive 4 MB in their first round trip, so that only the
// programs limit the bytes in flight.
func (m *netMachine) openWindows() {
	m.ip("route change 10.77.0.0/24 dev wire congctl cubic initcwnd 3000 initrwnd 3000")
	m.setTCP("tcp_rmem", "4096 16777216 16777216")
	m.setTCP("tcp_wmem", "4096 16777216 16777216")
}

func (m *netMachine) setTCP(name, value string) {
	harness.Fine(m.t, m.inside(func() error { return os.WriteFile("/proc/sys/net/ipv4/"+name, []byte(value), 0o644) }))
}

// wrapper is the command that runs a program on the machine.
func (m *netMachine) wrapper() []string {
	return []string{"nsenter", fmt.Sprintf("--net=/proc/%d/fd/%d", os.Getpid(), m.kernel.Load().namespace.Fd())}
}

// run runs a program on the machine, and returns its standard output.
func (m *netMachine) run(input string, words ...string) (string, error) {
	ctx, cancel := context.WithTimeout(m.t.Context(), 2*harness.Patience)
	defer cancel()
	command := slices.Concat(m.wrapper(), words)
	cmd := exec.CommandContext(ctx, command[0], command[1:]...)
	var problems strings.Builder
	cmd.Env, cmd.Stdin, cmd.Stderr = []string{"PATH=" + os.Getenv("PATH")}, strings.NewReader(input), &problems
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("%s: %w: %s", strings.Join(words, " "), err, problems.String())
	}
	return string(out), err
}

func (m *netMachine) ip(commands ...string) {
	harness.OK[string](m.t)(m.run(strings.Join(commands, "\n")+"\n", "ip", "-batch", "-"))
}

// setFirewall replaces the machine's rules, in the syntax of nftables, for the packets that arrive.
func (m *netMachine) setFirewall(rules ...string) {
	table := "flush ruleset\ntable ip test {\nchain input {\ntype filter hook input priority 0\n" + strings.Join(rules, "\n") + "\n}\n}\n"
	harness.OK[string](m.t)(m.run(table, "nft", "-f", "-"))
}

// accept listens on the machine until the test ends. Each connection is served on its own goroutine, and then closed.
func (m *netMachine) accept(address string, serve func(net.Conn)) {
	var listener net.Listener
	harness.Fine(m.t, m.inside(func() (err error) {
		listener, err = net.Listen("tcp4", address)
		return err
	}))
	m.t.Cleanup(func() { listener.Close() })
	go func() {
		for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
			go func() {
				defer conn.Close()
				serve(conn)
			}()
		}
	}()
}

// launch starts a process on the machine.
func (m *netMachine) launch(process *harness.Server) *harness.Server {
	process.Wrapper = m.wrapper()
	process.Launch(m.t)
	m.processes = append(m.processes, process)
	return process
}

// dial opens a TCP connection from the machine.
func (m *netMachine) dial(ctx context.Context, address string) (conn net.Conn, err error) {
	err = m.inside(func() (err error) {
		conn, err = new(net.Dialer).DialContext(ctx, "tcp4", address)
		return err
	})
	return conn, err
}
