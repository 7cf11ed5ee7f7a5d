package cluster

// The cluster, the logins, the routes and the holders of TestLeasePromise.

import (
	"crypto/x509"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"etch.test/interop/harness"
)

// leaseLogin is how the holders prove that they are the user "app".
type leaseLogin string

const (
	signedToken       leaseLogin = "signed-token"
	simpleToken       leaseLogin = "simple-token"
	clientCertificate leaseLogin = "certificate"
	noLogin           leaseLogin = "no-login"

	leasePassword = "secret"
)

// leaseWorld is a cluster of three members on a packet network, with a site for each route.
type leaseWorld struct {
	*packetNetwork
	program string
	login   leaseLogin
	// members begins with the victim of the fault, once the cluster runs.
	members   []*netMachine
	peerPorts []int
	// loginFlags are for members and replicas.
	loginFlags, memberFlags []string
	// access and ctlFlags have the holders' login, for Go's client and for etchctl.
	access   clientv3.Config
	ctlFlags []string
	// root is a client of the two members that are not the victim.
	root  *clientv3.Client
	sites []*leaseSite
}

func newLeaseWorld(t testing.TB, program string, login leaseLogin) *leaseWorld {
	w := &leaseWorld{packetNetwork: newPacketNetwork(t), program: program, login: login, peerPorts: []int{2380}}
	w.members, w.loginFlags = w.newMachines(3), []string{"--bcrypt-cost=4"}
	switch login {
	case signedToken:
		w.loginFlags = append(w.loginFlags, fmt.Sprintf("%s,ttl=%ds", tokenFlags(t)["jwt"], tokenSeconds))
	case simpleToken:
		w.loginFlags = append(w.loginFlags, fmt.Sprint("--auth-token-ttl=", tokenSeconds))
	case clientCertificate:
		ca := harness.NewAuthority(t, "clients")
		user, server := ca.Sign(t, "app", nil), ca.Sign(t, "server", func(certificate *x509.Certificate) {
			for _, m := range w.members {
				certificate.IPAddresses = append(certificate.IPAddresses, m.address.AsSlice())
			}
		})
		// The test itself uses the port without TLS.
		w.memberFlags = append(ca.Mutual(server), "--listen-client-urls=http://0.0.0.0:2379,https://0.0.0.0:2389")
		w.access.TLS, w.ctlFlags = ca.TLSConfig(t, user), []string{"--cacert=" + ca.File, "--cert=" + user.Cert, "--key=" + user.Key}
	}
	if login == signedToken || login == simpleToken {
		w.access.Username, w.access.Password, w.ctlFlags = "app", leasePassword, []string{"--user=app:" + leasePassword}
	}
	return w
}

// startCluster starts the members, and creates the users. victim is atLeader or atFollower.
func (w *leaseWorld) startCluster(victim int) {
	w.members = victimFirst(startMembersAt(w.program, w.members, w.peerPorts, slices.Concat(w.loginFlags, w.memberFlags)...), victim)
	operator, healthy := w.newMachine(), w.members[1:]
	if w.login != noLogin {
		// The holders are not root, whose renewals skip the check of permissions.
		for _, command := range []string{
			"user add root:" + leasePassword, "user grant-role root root", "user add app:" + leasePassword, "role add app",
			"role grant-permission app readwrite --from-key a", "user grant-role app app", "auth enable",
		} {
			harness.OK[string](w.t)(operator.etcdctl(append(strings.Fields(command), endpointsFlag(healthy...), "--command-timeout=30s")...))
		}
	}
	w.root = operator.connectGo(clientv3.Config{Username: "root", Password: leasePassword}, endpointsOf(healthy))
}

func endpointsOf(machines []*netMachine) []string {
	return strings.Split(joinMachines(machines, (*netMachine).endpoint), ",")
}

// connectGo returns a Go client on the machine, with the timeouts of docs/developers/connecting.md.
func (m *netMachine) connectGo(config clientv3.Config, endpoints []string) (client *clientv3.Client) {
	config.Endpoints, config.Logger, config.DialOptions = endpoints, zap.NewNop(), []grpc.DialOption{grpc.WithContextDialer(m.dial)}
	config.DialTimeout, config.DialKeepAliveTime, config.DialKeepAliveTimeout = 5*time.Second, 10*time.Second, 3*time.Second
	harness.Until(m.t, fmt.Sprint("a login at ", endpoints), func() (err error) {
		client, err = clientv3.New(config)
		return err
	})
	m.t.Cleanup(func() { client.Close() })
	return client
}

// leaseRoute is a way from the holders to the members.
type leaseRoute struct {
	name string
	// start starts the servers of the route. It returns the hops: the holders' endpoints first, and the members last.
	start func(w *leaseWorld) [][]*netMachine
	// isAtSite says that the first hop is on the holders' side of a narrow link.
	isAtSite bool
}

var (
	viaMembers = leaseRoute{name: "members", start: func(w *leaseWorld) [][]*netMachine { return [][]*netMachine{w.members} }}
	viaHAProxy = leaseRoute{name: "haproxy", start: oneHop((*leaseWorld).startHAProxy)}
	viaNginx   = leaseRoute{name: "nginx", start: oneHop((*leaseWorld).startNginx)}
	viaGateway = leaseRoute{name: "gateway", start: oneHop((*leaseWorld).startGateway)}
	viaReplica = leaseRoute{name: "replica", start: oneHop((*leaseWorld).startReplica)}
	viaProxy   = leaseRoute{name: "proxy", isAtSite: true, start: oneHop(func(w *leaseWorld, m *netMachine) { w.startProxy(m, w.members) })}
	// The gateway's buffers hold all that the proxy's windows allow, and the answers to renewals wait behind those bytes.
	viaProxyAndGateway = leaseRoute{name: "proxy-and-gateway", isAtSite: true, start: func(w *leaseWorld) [][]*netMachine {
		hops, proxy := viaGateway.start(w), w.newMachine()
		w.startProxy(proxy, hops[0])
		return slices.Insert(hops, 0, []*netMachine{proxy})
	}}
)

func oneHop(start func(*leaseWorld, *netMachine)) func(*leaseWorld) [][]*netMachine {
	return func(w *leaseWorld) [][]*netMachine {
		m := w.newMachine()
		start(w, m)
		return [][]*netMachine{{m}, w.members}
	}
}

// startHAProxy starts a TCP balancer with the checks of docs/operators/restarts.md.
func (w *leaseWorld) startHAProxy(m *netMachine) {
	config := `global
	maxconn 500
listen etcd
	bind LISTEN
	option httpchk GET /readyz
	timeout connect 5s
	timeout check 5s
	timeout client 50s
	timeout server 50s
`
	for _, member := range w.members {
		config += fmt.Sprintf("\tserver %s %s check inter 1s fall 1 rise 1\n", member.address, member.endpoint())
	}
	m.server = m.launch(&harness.Server{Program: harness.Installed(w.t, "haproxy"), Own: []string{"-db", "-f", harness.BalancerFile(w.t, config, m.endpoint())}})
}

func (w *leaseWorld) startNginx(m *netMachine) {
	file := harness.BalancerFile(w.t, harness.NginxConfig(endpointsOf(w.members)), m.endpoint())
	m.server = m.launch(&harness.Server{Program: harness.Installed(w.t, "nginx"), Own: []string{"-e", "stderr", "-c", file}})
}

func (w *leaseWorld) startGateway(m *netMachine) {
	m.server = m.launch(&harness.Server{Program: w.program, Own: []string{"gateway", "start", "--listen-addr=" + m.endpoint(), endpointsFlag(w.members...)}})
}

// startProxy starts a gRPC proxy with one thread, so that all its clients share the connections to the members.
func (w *leaseWorld) startProxy(m *netMachine, members []*netMachine) {
	command := m.proxyCommand(members)
	if w.program == "etch" {
		command = append(command, "--threads=1")
	}
	m.startServer(w.program, command...)
}

// startReplica starts a replica of all members, whose source is the first peer URL of the victim.
func (w *leaseWorld) startReplica(m *netMachine) {
	password := filepath.Join(w.t.TempDir(), "password")
	harness.Fine(w.t, os.WriteFile(password, []byte(leasePassword), 0o600))
	sources := joinMachines(w.members, func(member *netMachine) string { return member.peerURLs("", w.peerPorts) })
	m.setFirewall(fmt.Sprintf("ip saddr %s tcp sport 2380 accept", w.members[0].address), "tcp sport { 2380, 2381 } drop")
	m.startServer(w.program, slices.Concat(m.serverFlags(), w.loginFlags, []string{"--replica-of=" + sources, "--auto-join-password-file=" + password})...)
	harness.Fine(w.t, m.server.AwaitReady())
	m.setFirewall()
}

// leaseSite is the machine of the holders that use one route.
type leaseSite struct {
	*netMachine
	world *leaseWorld
	route leaseRoute
	hops  [][]*netMachine
	// goClients are the clients of the Go holders.
	goClients []*clientv3.Client
}

func (w *leaseWorld) startSite(route leaseRoute) *leaseSite {
	site := &leaseSite{netMachine: w.newMachine(), world: w, route: route, hops: route.start(w)}
	w.sites = append(w.sites, site)
	client := site.connectGo(w.access, site.endpoints(0))
	defer client.Close()
	harness.Until(w.t, route.name+" serves", func() error { return harness.PutWithin(client, harness.Patience/3, "ready", "") })
	return site
}

// endpoints returns the endpoints of a holder. Each holder's list begins with another member.
func (s *leaseSite) endpoints(holder int) (urls []string) {
	format := "http://%s:2379"
	if s.world.login == clientCertificate {
		format = "https://%s:2389"
	}
	for _, m := range victimFirst(s.hops[0], holder%len(s.hops[0])) {
		urls = append(urls, fmt.Sprintf(format, m.address))
	}
	return urls
}

// leaseClient is a kind of holder.
type leaseClient struct {
	name string
	// hold starts the site's holder with this number. The holder may take its lock later.
	hold func(s *leaseSite, number int, lock string, ttl int) *leaseHolder
}

var goLeaseClient, etchctlLeaseClient = leaseClient{"go", holdWithGo}, leaseClient{"etchctl", holdWithEtchctl}

// leaseHolder holds a lock with a lease of its own.
type leaseHolder struct {
	lock string
	// kill ends the holder without revoking its lease.
	kill func()
	// ended is set when the holder no longer believes that it has the lock.
	ended atomic.Pointer[holderEnd]
}

type holderEnd struct {
	at     time.Time
	reason string
}

func holdWithGo(s *leaseSite, number int, lock string, ttl int) *leaseHolder {
	client := s.connectGo(s.world.access, s.endpoints(number))
	s.goClients = append(s.goClients, client)
	holder := &leaseHolder{lock: lock, kill: func() { client.Close() }}
	hold := func() string {
		session, err := concurrency.NewSession(client, concurrency.WithTTL(ttl))
		if err == nil {
			err = concurrency.NewMutex(session, lock).Lock(client.Ctx())
		}
		if err != nil {
			return err.Error()
		}
		<-session.Done()
		return "the session is done"
	}
	go func() {
		reason := hold()
		holder.ended.Store(&holderEnd{time.Now(), reason})
	}()
	return holder
}

func holdWithEtchctl(s *leaseSite, number int, lock string, ttl int) *leaseHolder {
	words := []string{"ctl", "--endpoints=" + strings.Join(s.endpoints(number), ","), "lock", fmt.Sprint("--ttl=", ttl), lock}
	tool := s.launch(&harness.Server{Program: "etch", Own: append(words, s.world.ctlFlags...)})
	holder := &leaseHolder{lock: lock, kill: func() { tool.Stop(s.t, syscall.SIGKILL) }}
	go func() {
		<-tool.Exited
		holder.ended.Store(&holderEnd{time.Now(), strings.ReplaceAll(tool.Log.Tail(), "\n", " ")})
	}()
	return holder
}
