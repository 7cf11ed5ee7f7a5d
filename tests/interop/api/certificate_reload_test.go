package api

// Running processes whose revocation list changes, or whose files stop responding.

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"etch.test/interop/harness"
)

// etcd keeps such connections open.
func TestRevokedCertificateLosesItsConnections(t *testing.T) {
	t.Parallel()
	for _, way := range []string{"member", "proxy"} {
		t.Run(way, func(t *testing.T) {
			t.Parallel()
			ca := harness.NewAuthority(t, "ca")
			server, revoked, valid := ca.Sign(t, "server", nil), ca.Sign(t, "shop", nil), ca.Sign(t, "bank", nil)
			flags := []string{"--cert-file=" + server.Cert, "--key-file=" + server.Key, "--trusted-ca-file=" + ca.File, "--client-crl-file=" + ca.Revoke(t)}
			var endpoint string
			if way == "proxy" {
				endpoint = harness.StartGrpcProxy(t, append(flags, "--endpoints="+harness.StartServer(t, "etch").Endpoint())...).Addr
			} else {
				s := harness.SecureServer(t, "etch", flags...)
				s.Start(t)
				endpoint = s.Endpoint()
			}
			other := ca.ConnectAs(t, valid, endpoint)
			ended, kept := ca.ConnectAs(t, revoked, endpoint).WatchKey(t, "", "key"), other.WatchKey(t, "", "key")

			// No new connection and no event tells the server of the change.
			ca.Revoke(t, revoked.Serial)
			if _, err := ended.Recv(); status.Code(err) != codes.Unavailable {
				t.Errorf("the watch of the revoked certificate: %v", err)
			}
			other.Must(t, "", "KV/Put", harness.Put("key", "later"))
			harness.GetsValue(t, kept, "later")
		})
	}
}

// hangFiles replaces each file with a pipe that has no writer, so that opening the file waits for ever.
func hangFiles(t testing.TB, paths ...string) {
	for _, path := range paths {
		harness.Fine(t, syscall.Mkfifo(path+".new", 0o600))
		harness.Fine(t, os.Rename(path+".new", path))
	}
}

func TestHungFilesStopNothing(t *testing.T) {
	t.Parallel()
	ca, dir := harness.NewAuthority(t, "ca"), t.TempDir()
	member, nameless, user := ca.Sign(t, "member", nil), ca.Sign(t, "", nil), ca.Sign(t, "root", nil)
	c := harness.NewSecureCluster(t, []string{"etch"}, func(int) []string { return nil })
	password, list := harness.File(t, dir, "password", "root"), harness.File(t, dir, "list", c.Initial(0))
	s := c.Members[0]
	secure := slices.Concat(ca.Mutual(member), harness.Papers{Cert: member.Cert, Key: member.Key, Trusted: ca.File}.Flags(),
		[]string{"--peer-cert-allowed-cn=member,operator", "--auto-join-password-file=" + password})
	s.Own = append([]string{"--name=m0", "--data-dir=" + s.Dir, "--auto-join-file=" + list, "--auto-join-init", "--bcrypt-cost=4",
		"--listen-client-urls=https://" + s.OwnEndpoint(), "--advertise-client-urls=https://" + s.OwnEndpoint(), "--listen-peer-urls=" + c.Peers[0]}, secure...)
	s.Start(t)
	r := harness.NewReplica(t, "r", c.Peers, secure...)
	r.SetFlag("listen-peer-urls", fmt.Sprint("https://127.0.0.1:", harness.FreePort(t)))
	r.SetFlag("listen-client-urls", "https://"+r.OwnEndpoint())
	r.SetFlag("advertise-client-urls", "https://"+r.OwnEndpoint())
	r.Start(t)
	proxy := harness.StartGrpcProxy(t, "--endpoints=https://"+r.OwnEndpoint()+",https://"+s.OwnEndpoint(), "--cert-file="+member.Cert, "--key-file="+member.Key,
		"--cacert="+ca.File, "--cert="+nameless.Cert, "--key="+nameless.Key,
		"--endpoints-auto-sync-interval=1s", "--user=root", "--password-file="+password)
	// The test reads its own files first.
	root, peer := ca.TLSConfig(t, user), ca.Sign(t, "operator", nil)
	trusted := harness.File(t, dir, "trusted", string(harness.OK[[]byte](t)(os.ReadFile(ca.File))))
	writes := func(endpoint string) {
		t.Helper()
		client := harness.OpenClient(t, clientv3.Config{Endpoints: []string{"https://" + endpoint}, DialTimeout: harness.Patience, Logger: zap.NewNop(), TLS: root, Username: "root", Password: "root"})
		harness.PutValue(t, client, "key", endpoint)
	}
	writes(proxy.Addr)

	hangFiles(t, member.Cert, member.Key, nameless.Cert, ca.File, password, list)
	for _, endpoint := range []string{s.OwnEndpoint(), r.OwnEndpoint(), proxy.Addr, s.OwnEndpoint()} {
		writes(endpoint)
	}
	s.Says(t, "failed to reload TLS files", "does not respond")
	harness.Until(t, "the status names the list", func() error {
		out, errs, _ := harness.ClusterCommand(t, "status", "--peer-url="+c.Peers[0], "--cacert="+trusted, "--cert="+peer.Cert, "--key="+peer.Key)
		if !strings.Contains(out, list+": the file system does not respond") {
			return errors.New(out + errs)
		}
		return nil
	})
	for _, process := range []*harness.Server{r.Server, s} {
		process.Stop(t, syscall.SIGTERM)
	}
}
