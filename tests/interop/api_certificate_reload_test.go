package interop

// Running processes whose revocation list changes, or whose files stop responding.

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"
)

// connectAs opens a new connection with a client certificate.
func (a *authority) connectAs(t testing.TB, id identity, endpoint string) *Side {
	conn := ok[*grpc.ClientConn](t)(grpc.NewClient(endpoint, grpc.WithTransportCredentials(credentials.NewTLS(a.tlsConfig(t, id)))))
	t.Cleanup(func() { conn.Close() })
	return &Side{Server: &Server{Program: "etch"}, Conn: conn}
}

// watchKey returns a stream that has one running watcher.
func (s *Side) watchKey(t testing.TB, token, key string) pb.Watch_WatchClient {
	t.Helper()
	stream := ok[pb.Watch_WatchClient](t)(pb.NewWatchClient(s.Conn).Watch(s.asUser(token)))
	fine(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: wreq(key, "", 0)}}))
	if created := ok[*pb.WatchResponse](t)(stream.Recv()); created.Canceled {
		t.Fatal(created.CancelReason)
	}
	return stream
}

// getsValue checks the next event of a stream.
func getsValue(t testing.TB, stream pb.Watch_WatchClient, want string) {
	t.Helper()
	if events := ok[*pb.WatchResponse](t)(stream.Recv()).Events; len(events) != 1 || string(events[0].Kv.Value) != want {
		t.Errorf("the events are %v, not %q", events, want)
	}
}

// etcd keeps such connections open.
func TestRevokedCertificateLosesItsConnections(t *testing.T) {
	t.Parallel()
	for _, way := range []string{"member", "proxy"} {
		t.Run(way, func(t *testing.T) {
			t.Parallel()
			ca := newAuthority(t, "ca")
			server, revoked, valid := ca.sign(t, "server", nil), ca.sign(t, "shop", nil), ca.sign(t, "bank", nil)
			flags := []string{"--cert-file=" + server.cert, "--key-file=" + server.key, "--trusted-ca-file=" + ca.file, "--client-crl-file=" + ca.revoke(t)}
			var endpoint string
			if way == "proxy" {
				endpoint = startGrpcProxy(t, append(flags, "--endpoints="+startServer(t, "etch").Endpoint())...).addr
			} else {
				s := secureServer(t, "etch", flags...)
				s.Start(t)
				endpoint = s.Endpoint()
			}
			other := ca.connectAs(t, valid, endpoint)
			ended, kept := ca.connectAs(t, revoked, endpoint).watchKey(t, "", "key"), other.watchKey(t, "", "key")

			// No new connection and no event tells the server of the change.
			ca.revoke(t, revoked.serial)
			if _, err := ended.Recv(); status.Code(err) != codes.Unavailable {
				t.Errorf("the watch of the revoked certificate: %v", err)
			}
			other.must(t, "", "KV/Put", put("key", "later"))
			getsValue(t, kept, "later")
		})
	}
}

// hangFiles replaces each file with a pipe that has no writer, so that opening the file waits for ever.
func hangFiles(t testing.TB, paths ...string) {
	for _, path := range paths {
		fine(t, syscall.Mkfifo(path+".new", 0o600))
		fine(t, os.Rename(path+".new", path))
	}
}

func TestHungFilesStopNothing(t *testing.T) {
	t.Parallel()
	ca, dir := newAuthority(t, "ca"), t.TempDir()
	member, nameless, user := ca.sign(t, "member", nil), ca.sign(t, "", nil), ca.sign(t, "root", nil)
	c := newSecureCluster(t, []string{"etch"}, func(int) []string { return nil })
	password, list := file(t, dir, "password", "root"), file(t, dir, "list", c.initial(0))
	s := c.members[0]
	secure := slices.Concat(ca.mutual(member), papers{member.cert, member.key, ca.file}.flags(),
		[]string{"--peer-cert-allowed-cn=member,operator", "--auto-join-password-file=" + password})
	s.Own = append([]string{"--name=m0", "--data-dir=" + s.Dir, "--auto-join-file=" + list, "--auto-join-init", "--bcrypt-cost=4",
		"--listen-client-urls=https://" + s.own(), "--advertise-client-urls=https://" + s.own(), "--listen-peer-urls=" + c.peers[0]}, secure...)
	s.Start(t)
	r := newReplica(t, "r", c.peers, secure...)
	r.setFlag("listen-peer-urls", fmt.Sprint("https://127.0.0.1:", freePort(t)))
	r.setFlag("listen-client-urls", "https://"+r.own())
	r.setFlag("advertise-client-urls", "https://"+r.own())
	r.Start(t)
	proxy := startGrpcProxy(t, "--endpoints=https://"+r.own()+",https://"+s.own(), "--cert-file="+member.cert, "--key-file="+member.key,
		"--cacert="+ca.file, "--cert="+nameless.cert, "--key="+nameless.key,
		"--endpoints-auto-sync-interval=1s", "--user=root", "--password-file="+password)
	// The test reads its own files first.
	root, peer := ca.tlsConfig(t, user), ca.sign(t, "operator", nil)
	trusted := file(t, dir, "trusted", string(ok[[]byte](t)(os.ReadFile(ca.file))))
	writes := func(endpoint string) {
		t.Helper()
		client := openClient(t, clientv3.Config{Endpoints: []string{"https://" + endpoint}, DialTimeout: patience, Logger: zap.NewNop(), TLS: root, Username: "root", Password: "root"})
		putValue(t, client, "key", endpoint)
	}
	writes(proxy.addr)

	hangFiles(t, member.cert, member.key, nameless.cert, ca.file, password, list)
	for _, endpoint := range []string{s.own(), r.own(), proxy.addr, s.own()} {
		writes(endpoint)
	}
	s.says(t, "failed to reload TLS files", "does not respond")
	until(t, "the status names the list", func() error {
		out, errs, _ := clusterCommand(t, "status", "--peer-url="+c.peers[0], "--cacert="+trusted, "--cert="+peer.cert, "--key="+peer.key)
		if !strings.Contains(out, list+": the file system does not respond") {
			return errors.New(out + errs)
		}
		return nil
	})
	for _, process := range []*Server{r.Server, s} {
		process.Stop(t, syscall.SIGTERM)
	}
}
