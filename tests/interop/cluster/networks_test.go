package cluster

// Clusters and tools on networks as people have them: name servers that are down, names that are spelled unusually,
// addresses that are silent, proxies. The network and the files in /etc are the test's own.

import (
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"
	"unsafe"

	"etch.test/interop/harness"
)

// hasOwnEtc is HasOwnNames with the other files that decide about names.
func hasOwnEtc(t *testing.T) bool {
	if !harness.HasOwnNames(t) {
		return false
	}
	for name, text := range map[string]string{"hosts": "", "nsswitch.conf": "hosts: files dns\n"} {
		if _, err := os.Stat("/etc/" + name); err == nil {
			file := filepath.Join(t.TempDir(), name)
			harness.Fine(t, os.WriteFile(file, []byte(text), 0o644))
			harness.Fine(t, syscall.Mount(file, "/etc/"+name, "", syscall.MS_BIND, ""))
		}
	}
	return true
}

// setNames writes the files of hasOwnEtc.
func setNames(t *testing.T, resolvConf, hosts string) {
	harness.Fine(t, os.WriteFile("/etc/resolv.conf", []byte(resolvConf), 0o644))
	harness.Fine(t, os.WriteFile("/etc/hosts", []byte(hosts), 0o644))
}

// silentFirst begins a resolv.conf whose first name server never answers. Its timeouts are longer than patience.
func silentFirst(t *testing.T) string {
	conn := harness.OK[net.PacketConn](t)(net.ListenPacket("udp", "127.0.0.2:53"))
	t.Cleanup(func() { conn.Close() })
	return "options timeout:100 attempts:5\nnameserver 127.0.0.2\n"
}

// pairAt prepares two members that listen on the loopback address and advertise these hosts.
func pairAt(t *testing.T, program, scheme string, hosts [2]string, flags ...string) *harness.Cluster {
	c := harness.NewCluster(t, []string{program, program}, flags...)
	listen := slices.Clone(c.Peers)
	for i, host := range hosts {
		c.Peers[i] = strings.Replace(listen[i], "http://127.0.0.1", scheme+"://"+host, 1)
	}
	for i, s := range c.Members {
		c.Configure(i, "new", []string{c.Initial(0), c.Initial(1)})
		setFlag(s, "--listen-peer-urls", strings.Replace(listen[i], "http", scheme, 1))
	}
	return c
}

// setFlag replaces a flag of a member, or removes it if the value is empty.
func setFlag(s *harness.Server, flag, value string) {
	s.Own = slices.DeleteFunc(s.Own, func(own string) bool { return strings.HasPrefix(own, flag+"=") })
	if value != "" {
		s.Own = append(s.Own, flag+"="+value)
	}
}

// peerPort is the port in a member's peer URL.
func peerPort(c *harness.Cluster, i int) (port int) {
	fmt.Sscan(c.Peers[i][strings.LastIndex(c.Peers[i], ":")+1:], &port)
	return port
}

// forms starts a cluster of each program at once. A member is ready only when a quorum has committed its entry.
func forms(t *testing.T, prepare func(program string) *harness.Cluster, programs ...string) {
	var all []*harness.Cluster
	for _, program := range programs {
		c := prepare(program)
		all = append(all, c)
		for _, s := range c.Members {
			s.Env = []string{"GODEBUG=netdns=go"}
			s.Launch(t)
		}
	}
	for _, c := range all {
		for i := range c.Members {
			c.Ready(t, i)
		}
	}
}

func TestNetworkNameServers(t *testing.T) {
	if !hasOwnEtc(t) {
		return
	}
	hosts := [2]string{"host.m0.test", "host.m1.test"}
	pair := func(program string) *harness.Cluster { return pairAt(t, program, "http", hosts) }
	// etcd gets there too, after some timeouts of its name server.
	t.Run("the first is silent", func(t *testing.T) {
		harness.Zone{}.Serve(t)
		setNames(t, silentFirst(t)+"nameserver 127.0.0.1\n", "")
		forms(t, pair, "etch")
	})
	t.Run("a start does not wait for the only one", func(t *testing.T) {
		setNames(t, silentFirst(t), "")
		s := pair("etch").Members[0]
		s.Launch(t)
		harness.Logs(t, s.Log, "now serving peer/client/metrics")
	})
	t.Run("it is slower than the timeout for connecting", func(t *testing.T) {
		conn := harness.OK[net.PacketConn](t)(net.ListenPacket("udp", "127.0.0.1:53"))
		t.Cleanup(func() { conn.Close() })
		go func() {
			for {
				query := make([]byte, 1500)
				n, from, err := conn.ReadFrom(query)
				if err != nil {
					return
				}
				answer, _ := harness.Zone{}.Answer(query[:n])
				time.AfterFunc(2200*time.Millisecond, func() { conn.WriteTo(answer, from) })
			}
		}()
		setNames(t, "nameserver 127.0.0.1\n", "")
		c := pair("etch")
		c.Start(t)
		// Without streams, each message is a request of its own.
		harness.Logs(t, c.Members[0].Log, "established TCP streaming connection with remote peer")
	})
	t.Run("the search list completes SRV names", func(t *testing.T) {
		setNames(t, "nameserver 127.0.0.1\nsearch shop.svc.cluster.local cluster.local\noptions ndots:5\n", "")
		records, pairs := harness.Zone{}, map[string]*harness.Cluster{}
		for _, program := range []string{"etch", "etcd"} {
			domain := program + ".shop.svc.cluster.local"
			c := pairAt(t, program, "http", [2]string{"m0." + domain, "m1." + domain}, "--discovery-srv="+program)
			records["_etcd-server._tcp."+domain] = []harness.SRV{{Host: "m0." + domain, Port: peerPort(c, 0)}, {Host: "m1." + domain, Port: peerPort(c, 1)}}
			records["_etcd-client._tcp."+domain] = []harness.SRV{{Host: "m0." + domain, Port: c.Members[0].Port}}
			for _, s := range c.Members {
				setFlag(s, "--initial-cluster", "")
			}
			pairs[program] = c
		}
		records.Serve(t)
		forms(t, func(program string) *harness.Cluster { return pairs[program] }, "etch", "etcd")
		harness.Until(t, "member list", func() error {
			if said, _ := toolWith(harness.AsEtcdctl(t), nil, "member", "list", "--discovery-srv=etch"); strings.Count(said, "started") != 2 {
				return errors.New(said)
			}
			return nil
		})
	})
}

func TestNetworkCertificateNames(t *testing.T) {
	if !hasOwnEtc(t) {
		return
	}
	harness.Zone{}.Serve(t)
	ca := harness.NewAuthority(t, "ca")
	var many []string
	for i := range 100 {
		many = append(many, fmt.Sprintf("worker%d.test", i))
	}
	for _, c := range []struct {
		what, resolvConf, hostsFile string
		hosts                       [2]string
		before                      []string // in the certificate, before the hosts
	}{
		{"no name server", "", "127.0.0.1 m0.test m1.test\n", [2]string{"m0.test", "m1.test"}, nil},
		{"many names", "nameserver 127.0.0.1\n", "", [2]string{"host.m0.test", "host.m1.test"}, many},
		{"underscores and capitals", "nameserver 127.0.0.1\n", "", [2]string{"host.Etcd_0.test", "host.Etcd_1.test"}, nil},
		{"digits", "nameserver 127.0.0.1\n", "127.0.0.1 1234 7000000000000001\n", [2]string{"1234", "7000000000000001"}, nil},
	} {
		t.Run(c.what, func(t *testing.T) {
			setNames(t, c.resolvConf, c.hostsFile)
			id := ca.Sign(t, "peer", func(x *x509.Certificate) { x.IPAddresses, x.DNSNames = nil, slices.Concat(c.before, c.hosts[:]) })
			forms(t, func(program string) *harness.Cluster {
				return pairAt(t, program, "https", c.hosts, "--peer-cert-file="+id.Cert, "--peer-key-file="+id.Key, "--peer-trusted-ca-file="+ca.File)
			}, "etch", "etcd")
		})
	}
	t.Run("a name of digits is checked", func(t *testing.T) {
		setNames(t, "", "127.0.0.1 1234 5678\n")
		id := ca.Sign(t, "server", func(x *x509.Certificate) { x.DNSNames, x.IPAddresses = []string{"1234"}, []net.IP{net.IPv4zero} })
		s := harness.SecureServer(t, "etch", "--cert-file="+id.Cert, "--key-file="+id.Key)
		s.Start(t)
		for host, want := range map[string]string{"1234": "started", "5678": "certificate is valid for 1234, not 5678"} {
			harness.Until(t, host, func() error {
				said, _ := toolWith(harness.AsEtcdctl(t), nil, "member", "list", "--cacert="+ca.File, fmt.Sprintf("--endpoints=https://%s:%d", host, s.Port),
					"--dial-timeout=1s", "--command-timeout=1s")
				if !strings.Contains(said, want) {
					return errors.New(said)
				}
				return nil
			})
		}
	})
}

func TestNetworkIPv6(t *testing.T) {
	if !hasOwnEtc(t) {
		return
	}
	if l, err := net.Listen("tcp", "[::1]:0"); err != nil {
		t.Skipf("no IPv6: %v", err)
	} else {
		l.Close()
	}
	t.Run("it is dropped", func(t *testing.T) {
		setNames(t, "", "::1 m0.test m1.test\n127.0.0.1 m0.test m1.test\n")
		forms(t, func(program string) *harness.Cluster {
			c := pairAt(t, program, "http", [2]string{"m0.test", "m1.test"})
			dropConnections(t, net.IPv6loopback, peerPort(c, 0))
			dropConnections(t, net.IPv6loopback, peerPort(c, 1))
			return c
		}, "etch", "etcd")
	})
	t.Run("link-local", func(t *testing.T) {
		addLinkLocal(t)
		const host = "[fe80::1%25lo]"
		forms(t, func(program string) *harness.Cluster {
			c := pairAt(t, program, "https", [2]string{host, host}, "--peer-auto-tls")
			for i, s := range c.Members {
				// etcd does not listen on an address with a zone.
				listen := map[string]string{"etch": host, "etcd": "[::]"}[program]
				setFlag(s, "--listen-peer-urls", fmt.Sprintf("https://%s:%d", listen, peerPort(c, i)))
			}
			return c
		}, "etch", "etcd")
	})
}

// dropConnections makes a port of a loopback address silent: the kernel drops requests for connections while a listener's
// queue is full.
func dropConnections(t *testing.T, ip net.IP, port int) {
	family := syscall.AF_INET6
	var address syscall.Sockaddr = &syscall.SockaddrInet6{Port: port, Addr: [16]byte(ip.To16())}
	if ip.To4() != nil {
		family, address = syscall.AF_INET, &syscall.SockaddrInet4{Port: port, Addr: [4]byte(ip.To4())}
	}
	fd := harness.OK[int](t)(syscall.Socket(family, syscall.SOCK_STREAM|syscall.SOCK_CLOEXEC, 0))
	t.Cleanup(func() { syscall.Close(fd) })
	harness.Fine(t, syscall.SetsockoptInt(fd, syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1))
	harness.Fine(t, syscall.Bind(fd, address))
	harness.Fine(t, syscall.Listen(fd, 0))
	queued := harness.OK[*net.TCPConn](t)(net.DialTCP("tcp", nil, &net.TCPAddr{IP: ip, Port: port}))
	t.Cleanup(func() { queued.Close() })
}

// addLinkLocal gives the loopback interface the address fe80::1.
func addLinkLocal(t *testing.T) {
	fd := harness.OK[int](t)(syscall.Socket(syscall.AF_INET6, syscall.SOCK_DGRAM, 0))
	defer syscall.Close(fd)
	request := struct {
		address       [16]byte
		prefix, index uint32
	}{[16]byte(net.ParseIP("fe80::1")), 64, 1}
	if _, _, err := syscall.Syscall(syscall.SYS_IOCTL, uintptr(fd), syscall.SIOCSIFADDR, uintptr(unsafe.Pointer(&request))); err != 0 {
		t.Skipf("no link-local address: %v", err)
	}
	harness.Until(t, "the address is usable", func() error {
		l, err := net.Listen("tcp", "[fe80::1%lo]:0")
		if err == nil {
			l.Close()
		}
		return err
	})
}

func TestNetworkProxy(t *testing.T) {
	if !hasOwnEtc(t) {
		return
	}
	setNames(t, "", "127.0.0.1 near.test m0.test m1.test\n")
	s := harness.StartServer(t, "etch")
	proxy, tunnels := connectProxy(t, s.OwnEndpoint())
	near := fmt.Sprint("near.test:", s.Port)
	for _, c := range []struct {
		endpoint string
		env      []string
		proxied  bool
	}{
		// The direct ones first: a tunnel may be counted after its tool has ended.
		{near, []string{"HTTPS_PROXY=" + proxy, "no_proxy=other, test"}, false},
		{near, []string{"HTTP_PROXY=" + proxy}, false},
		{s.OwnEndpoint(), []string{"HTTPS_PROXY=" + proxy}, false},
		{"far.test:2379", []string{"HTTPS_PROXY=http://ann:p%40ss@" + proxy}, true},
		{"http://" + near, []string{"https_proxy=ann:p%40ss@" + proxy, "NO_PROXY=.near.test,near.test:1"}, true},
	} {
		for _, tool := range []string{harness.Programs["etcdctl"], harness.AsEtcdctl(t)} {
			before := tunnels.Load()
			said, err := toolWith(tool, c.env, "member", "list", "--endpoints="+c.endpoint, "--dial-timeout=20s", "--command-timeout=20s")
			if proxied := tunnels.Load() > before; err != nil || proxied != c.proxied {
				t.Errorf("%s, %v: %v, proxied: %v\n%s", tool, c, err, proxied, said)
			}
		}
	}
	harness.Until(t, "a refusal is shown", func() error {
		said, _ := toolWith(harness.AsEtcdctl(t), []string{"HTTPS_PROXY=" + proxy}, "member", "list", "--endpoints=far.test:2379", "--dial-timeout=1s", "--command-timeout=1s")
		if !strings.Contains(said, "proxy "+proxy+": CONNECT far.test:2379: 407 Proxy Authentication Required") {
			return errors.New(said)
		}
		return nil
	})
	// Members reach each other, although the proxy would refuse them.
	c := pairAt(t, "etch", "https", [2]string{"m0.test", "m1.test"}, "--peer-auto-tls")
	for _, s := range c.Members {
		s.Env = []string{"HTTPS_PROXY=" + proxy}
	}
	c.Start(t)
	t.Setenv("HTTPS_PROXY", "ann:p%40ss@"+proxy)
	t.Setenv("NO_PROXY", "other.test")
	if said := harness.StartGrpcProxy(t, "--endpoints=far.test:2379").Ctl(t, "member", "list"); !strings.Contains(said, "started") {
		t.Errorf("through the gRPC proxy: %s", said)
	}
}

// connectProxy leads each tunnel of the user ann to the target, whichever host is asked for, and counts them.
func connectProxy(t *testing.T, target string) (address string, tunnels *atomic.Int32) {
	tunnels = new(atomic.Int32)
	return harness.StartRelay(t, harness.AnyPort, func(client harness.RelayClient) harness.RelayRoute {
		request, err := http.ReadRequest(client.Input)
		if err != nil || request.Method != http.MethodConnect || request.Header.Get("Proxy-Authorization") != "Basic YW5uOnBAc3M=" {
			io.WriteString(client, "HTTP/1.1 407 Proxy Authentication Required\r\n\r\n")
			return harness.RelayRoute{}
		}
		tunnels.Add(1)
		io.WriteString(client, "HTTP/1.1 200 OK\r\n\r\n")
		return harness.RelayRoute{Target: target}
	}).Addr, tunnels
}

// toolWith runs a tool with no other variables than these.
func toolWith(tool string, env []string, words ...string) (string, error) {
	cmd := exec.Command(tool, words...)
	cmd.Env = append([]string{"GODEBUG=netdns=go"}, env...)
	out, err := cmd.CombinedOutput()
	return string(out), err
}
