package cluster

// An authority is replaced while everything that has certificates of it is in use: three members, clients, a proxy and a
// command that runs for long. docs/operators/tls-and-auth.md has the same steps for users.

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net/http"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// rotation is the files that all of them read, and an old and a new authority.
type rotation struct {
	dir      string
	old, new *harness.Authority
	members  []*harness.Server
	peers    []string

	// Held by whoever connects: a client's files are replaced between its connections.
	files sync.RWMutex
	// The identity that clients show today.
	shown  harness.Identity
	trusts *x509.CertPool
	// Connections that new clients have made to each member.
	met [3]atomic.Int64
}

func (r *rotation) path(name string) string { return filepath.Join(r.dir, name+".pem") }

// trust replaces the file of authorities, of servers and clients.
func (r *rotation) trust(t testing.TB, authorities ...*harness.Authority) {
	t.Helper()
	r.files.Lock()
	defer r.files.Unlock()
	var files []string
	r.trusts = x509.NewCertPool()
	for _, a := range authorities {
		files = append(files, a.File)
		r.trusts.AddCert(a.Cert)
	}
	harness.Replace(t, r.path("ca"), files...)
}

// issue replaces all certificates by those of an authority. The proxy's own bears no name, as it must.
func (r *rotation) issue(t testing.TB, by *harness.Authority) {
	t.Helper()
	r.files.Lock()
	defer r.files.Unlock()
	r.shown = by.Sign(t, "client", nil)
	nameless := by.Sign(t, "nameless", func(c *x509.Certificate) { c.Subject.CommonName = "" })
	for name, id := range map[string]harness.Identity{"client": r.shown, "server": by.Sign(t, "server", nil), "nameless": nameless} {
		harness.Replace(t, r.path(name), id.Cert)
		harness.Replace(t, r.path(name+"-key"), id.Key)
	}
}

// config is what a client reads from the files of today.
func (r *rotation) config(t testing.TB) *tls.Config {
	config := r.new.TLSConfig(t, r.shown)
	config.RootCAs = r.trusts
	return config
}

// start starts three members that want a certificate of everybody.
func (r *rotation) start(t testing.TB, program string) {
	t.Helper()
	var args []string
	for _, side := range []string{"", "peer-"} {
		args = append(args, "--"+side+"cert-file="+r.path("server"), "--"+side+"key-file="+r.path("server-key"),
			"--"+side+"trusted-ca-file="+r.path("ca"), "--"+side+"client-cert-auth")
	}
	c := harness.NewCluster(t, []string{program, program, program}, args...)
	for i, s := range c.Members {
		for n, flag := range s.Own {
			s.Own[n] = strings.ReplaceAll(flag, "http://", "https://")
		}
		r.peers = append(r.peers, strings.Replace(c.Peers[i], "http://", "https://", 1))
	}
	c.Start(t)
	r.members = c.Members
}

// arrive makes new connections to a member, one after the other, and wants each to be served.
func (r *rotation) arrive(ctx context.Context, t testing.TB, i int) {
	for n := 0; ctx.Err() == nil; n++ {
		r.files.RLock()
		c := harness.SecureClient(t, r.members[i], r.config(t))
		if _, err := c.Put(harness.Timeout(), fmt.Sprint("new", i), strconv.Itoa(n)); err != nil {
			t.Errorf("a new client of member %d: %v", i, err)
		}
		c.Close()
		r.files.RUnlock()
		r.met[i].Add(1)
		time.Sleep(time.Millisecond)
	}
}

// newcomers waits until new clients have been at all members since now.
func (r *rotation) newcomers(t testing.TB) {
	t.Helper()
	for i := range r.met {
		before := r.met[i].Load()
		harness.Until(t, fmt.Sprint("new clients of member ", i), func() error {
			if now := r.met[i].Load(); now < before+3 {
				return fmt.Errorf("%d of 3", now-before)
			}
			return nil
		})
	}
}

// page asks over a connection of its own with this certificate.
func (r *rotation) page(t testing.TB, url string, id harness.Identity) (string, error) {
	t.Helper()
	client := &http.Client{Timeout: harness.Patience, Transport: &http.Transport{TLSClientConfig: r.new.TLSConfig(t, id), DisableKeepAlives: true}}
	answer, err := client.Get(url)
	if err != nil {
		return "", err
	}
	defer answer.Body.Close()
	text, err := io.ReadAll(answer.Body)
	return string(text), err
}

// untrusted is the number of a server's connections whose authority has gone.
func (r *rotation) untrusted(t testing.TB, url, endpoint string) int {
	t.Helper()
	text := harness.OK[string](t)(r.page(t, url, r.shown))
	for line := range strings.SplitSeq(text, "\n") {
		if value, found := strings.CutPrefix(line, fmt.Sprintf("etch_tls_untrusted_connections{endpoint=%q} ", endpoint)); found {
			return harness.OK[int](t)(strconv.Atoi(value))
		}
	}
	t.Fatalf("%s does not count the connections of each %s:\n%s", url, endpoint, text)
	return 0
}

func TestAuthorityRotation(t *testing.T) {
	t.Parallel()
	r := &rotation{dir: t.TempDir(), old: harness.NewAuthority(t, "ca"), new: harness.NewAuthority(t, "ca")}
	r.trust(t, r.old)
	r.issue(t, r.old)
	former := r.shown
	r.start(t, "etch")
	metrics := func(i int) string { return "https://" + r.members[i].OwnEndpoint() + "/metrics" }

	// They know the last member alone, which ends their connections when it starts again.
	last := r.members[2]
	env := []string{"ETCDCTL_CACERT=" + r.path("ca"), "ETCDCTL_CERT=" + r.path("client"), "ETCDCTL_KEY=" + r.path("client-key")}
	watch := harness.StartLive(t, last, harness.LinkTo(t, "etchctl"), env, "watch", "k", "--rev=1")
	proxy := harness.StartGrpcProxy(t, "--endpoints", "https://"+last.OwnEndpoint(), "--cacert", r.path("ca"), "--cert", r.path("nameless"), "--key", r.path("nameless-key"),
		"--trusted-ca-file", r.path("ca"), "--cert-file", r.path("server"), "--key-file", r.path("server-key"))
	proxied := &harness.Server{Front: proxy}

	// A client that stays, and new ones all the time.
	ctx, stop := context.WithCancel(t.Context())
	var load sync.WaitGroup
	stays := harness.SecureClient(t, r.members[0], r.config(t))
	load.Go(func() {
		for n := 0; ctx.Err() == nil; n++ {
			if _, err := stays.Put(harness.Timeout(), "stays", strconv.Itoa(n)); err != nil {
				t.Errorf("the client that stays: %v", err)
			}
		}
	})
	for i := range r.members {
		load.Go(func() { r.arrive(ctx, t, i) })
	}
	through := harness.SecureClient(t, proxied, r.config(t))
	harness.OK[*clientv3.PutResponse](t)(through.Put(harness.Timeout(), "k", "1"))
	watch.Await(3)

	r.newcomers(t)
	r.trust(t, r.old, r.new)
	r.newcomers(t)
	r.issue(t, r.new)
	r.newcomers(t)
	if n := r.untrusted(t, metrics(0), "client"); n != 0 {
		t.Errorf("%d connections rest on no authority, and none has gone", n)
	}
	r.trust(t, r.new)
	r.newcomers(t)
	stop()
	load.Wait()

	for i, s := range r.members {
		for _, url := range []string{"https://" + s.OwnEndpoint() + "/health", r.peers[i] + "/version"} {
			if _, err := r.page(t, url, former); err == nil {
				t.Errorf("member %d lets in a certificate of the old authority at %s", i, url)
			}
			harness.OK[string](t)(r.page(t, url, r.shown))
		}
	}
	if _, err := r.page(t, "https://"+proxy.Addr+"/health", former); err == nil {
		t.Error("the proxy lets in a certificate of the old authority")
	}
	if n := r.untrusted(t, metrics(0), "client"); n != 1 {
		t.Errorf("%d clients of member 0 rest on the old authority, not the one that stays", n)
	}
	if n := r.untrusted(t, "https://"+proxy.Addr+"/proxy/metrics", "client"); n != 1 {
		t.Errorf("%d clients of the proxy rest on the old authority, not 1", n)
	}
	proxyMetrics := harness.OK[string](t)(r.page(t, "https://"+proxy.Addr+"/proxy/metrics", r.shown))
	for _, want := range []string{`etch_reload_failed{config="client-tls"} 0`, `usage="server"} `, `usage="ca"} `} {
		if !strings.Contains(proxyMetrics, want) {
			t.Errorf("the proxy's metrics lack %s", want)
		}
	}
	stays.Close()
	harness.Until(t, "a client less", harness.Holds(func() bool { return r.untrusted(t, metrics(0), "client") == 0 }))

	// Nothing that began under the old authority outlives a start.
	last.Restart(t, syscall.SIGTERM)
	harness.Until(t, "the last member is back", func() error {
		_, err := harness.SecureClient(t, last, r.config(t)).Put(harness.Timeout(), "k", "2")
		return err
	})
	watch.Await(3)
	harness.Until(t, "the proxy is connected", func() error {
		_, err := harness.SecureClient(t, proxied, r.config(t)).Put(harness.Timeout(), "k", "3")
		return err
	})
	watch.Await(3)
	for _, endpoint := range []string{"client", "peer"} {
		if n := r.untrusted(t, metrics(2), endpoint); n != 0 {
			t.Errorf("after its start %d connections of the last member (%s) rest on the old authority", n, endpoint)
		}
	}
	if r.untrusted(t, metrics(0), "peer") == 0 {
		t.Error("members 0 and 1 are connected since before, and it does not show")
	}
}
