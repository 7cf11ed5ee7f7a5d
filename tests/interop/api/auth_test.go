package api

// Users against etcd and etch: etcdctl's words, tokens of both kinds, clients
// that log in again, directories and snapshots that change hands, and what is
// stricter than etcd.

import (
	"context"
	"crypto"
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"math/big"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/golang-jwt/jwt/v5"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"etch.test/interop/harness"
)

func TestAuthByEtcdctl(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t, "--bcrypt-cost=4")
	root := func(args ...string) harness.Step { return ctl(append([]string{"--user=root:rpw"}, args...)...) }
	ann := func(args ...string) harness.Step { return ctl(append([]string{"--user=ann:apw"}, args...)...) }
	harness.RunSteps(t, p, []harness.Step{
		ctl("auth", "status"), ctl("auth", "enable"),
		ctl("user", "add", "root:rpw"), ctl("user", "add", "root:rpw"), ctl("role", "get", "root"),
		ctl("auth", "enable"), ctl("auth", "status"), ctl("put", "a", "1"), ctl("member", "list"),
		root("auth", "status"), root("auth", "enable"), root("put", "a", "1"), ctl("--user=root:wrong", "get", "a"), ctl("--user=nobody:x", "get", "a"),
		root("user", "add", "ann:apw"), root("user", "add", "cert", "--no-password"), root("user", "list"), ctl("--user=cert:x", "get", "a"),
		root("role", "add", "r"), root("role", "add", "r"), root("role", "add", "q"), root("role", "list"),
		root("role", "grant-permission", "r", "readwrite", "a", "c"), root("role", "grant-permission", "r", "read", "dir/", "--prefix"),
		root("role", "grant-permission", "q", "write", "x", "--from-key"), root("role", "grant-permission", "r", "nonsense", "a"),
		root("role", "grant-permission", "none", "read", "a"), root("role", "get", "r"), root("role", "get", "q", "-w", "json"), root("role", "get", "root"),
		root("user", "grant-role", "ann", "r"), root("user", "grant-role", "ann", "q"), root("user", "grant-role", "ann", "none"),
		root("user", "get", "ann"), root("user", "get", "ann", "--detail"), root("user", "get", "nobody"),
		ann("put", "a", "2"), ann("put", "a", "3", "--prev-kv"), ann("put", "d", "1"), ann("put", "x", "1"), ann("put", "y", "1", "--prev-kv"),
		ann("get", "a"), ann("get", "a", "c"), ann("get", "a", "d"), ann("get", "dir/", "--prefix"), ann("get", "", "--from-key"), ann("get", "x"),
		ann("del", "b"), ann("del", "a", "c"), ann("del", "x", "--from-key"), ann("del", "", "--prefix"),
		ann("user", "get", "ann"), ann("user", "get", "root"), ann("user", "list"), ann("role", "get", "r"), ann("role", "get", "root"), ann("role", "list"),
		ann("user", "add", "eve:x"), ann("auth", "disable"), ann("compact", "2"), ann("defrag"), ann("alarm", "list"), ann("alarm", "disarm"), ann("endpoint", "status", "-w", "json"), ann("endpoint", "hashkv"),
		ctlIn("value(\"a\") = \"nope\"\n\nput a 1\n\nput zz 2\n\n", "--user=ann:apw", "txn", "-i"),
		ctlIn("value(\"a\") = \"nope\"\n\nput a 1\n\nput x 2\nget a\n\n", "--user=ann:apw", "txn", "-i"),
		ctlIn("new\n", "--user=root:rpw", "user", "passwd", "ann", "--interactive=false"), ann("get", "a"), ctl("--user=ann:new", "get", "a"),
		ctl("--user=ann", "--password=new", "get", "a"),
		root("role", "revoke-permission", "r", "a", "c"), root("role", "revoke-permission", "r", "a", "c"), ctl("--user=ann:new", "get", "a"),
		root("user", "revoke-role", "ann", "q"), root("user", "revoke-role", "ann", "q"), root("user", "revoke-role", "root", "root"),
		root("role", "delete", "r"), root("role", "delete", "r"), root("role", "delete", "root"), root("user", "get", "ann"),
		root("user", "delete", "ann"), root("user", "delete", "ann"), root("user", "delete", "root"), ctl("--user=ann:new", "get", "a"),
		root("auth", "disable"), ctl("auth", "status"), ctl("get", "a"), root("get", "a"), ctl("user", "delete", "root"), ctl("auth", "enable"),
	})
}

// Tokens signed by one are taken by the other, and those of a third by both.
func TestSignedTokens(t *testing.T) {
	t.Parallel()
	for _, method := range []string{"RS256", "PS384", "ES256", "ES512", "EdDSA", "HS512"} {
		t.Run(method, func(t *testing.T) {
			t.Parallel()
			private, public, key := harness.KeyFiles(t, method)
			p := harness.NewPair(t, "--bcrypt-cost=4", fmt.Sprintf("--auth-token=jwt,sign-method=%s,pub-key=%s,priv-key=%s,ttl=10m", method, public, private))
			var mu sync.Mutex
			tokens := map[*harness.Side]string{}
			both(p, func(s *harness.Side) {
				root := s.EnableAuth(t)
				s.AddUser(t, root, "ann", [][]harness.Perm{{{Kind: harness.BothPerm, Key: "a", End: ""}}})
				root = s.Login(t, "root", "root")
				s.Must(t, root, "KV/Put", harness.Put("a", "1"))
				s.Must(t, root, "Lease/LeaseGrant", harness.Grant(7, 10000))
				s.Must(t, root, "KV/Put", harness.PutWith("c", 7, false))
				token := s.Login(t, "ann", "ann")
				mu.Lock()
				tokens[s] = token
				mu.Unlock()
			})
			claims := func(more jwt.MapClaims) string {
				c := jwt.MapClaims{"username": "ann", "revision": 8, "exp": time.Now().Add(time.Hour).Unix()}
				for k, v := range more {
					if v == nil {
						delete(c, k)
						continue
					}
					c[k] = v
				}
				text, err := jwt.NewWithClaims(jwt.GetSigningMethod(method), c).SignedString(key)
				if err != nil {
					t.Fatal(err)
				}
				return text
			}
			good := claims(nil)
			unsigned, _ := jwt.NewWithClaims(jwt.SigningMethodNone, jwt.MapClaims{"username": "root", "revision": 9}).SignedString(jwt.UnsafeAllowNoneSignatureType)
			all := map[string]string{
				"of etcd": tokens[p.A], "of etch": tokens[p.B], "of a third": good,
				"ended": claims(jwt.MapClaims{"exp": 5}), "without an end": claims(jwt.MapClaims{"exp": nil}),
				"not yet": claims(jwt.MapClaims{"nbf": time.Now().Add(time.Hour).Unix()}), "begun": claims(jwt.MapClaims{"nbf": 5}),
				"old revision": claims(jwt.MapClaims{"revision": 7}), "later revision": claims(jwt.MapClaims{"revision": 99}),
				"no revision": claims(jwt.MapClaims{"revision": nil}), "revision as text": claims(jwt.MapClaims{"revision": "8"}),
				"no user": claims(jwt.MapClaims{"username": nil}), "unknown user": claims(jwt.MapClaims{"username": "eve"}),
				"end as text": claims(jwt.MapClaims{"exp": "soon"}), "null as the end": claims(jwt.MapClaims{"exp": json.RawMessage("null")}),
				"cut": good[:len(good)-4], "unsigned": unsigned, "nonsense": "a.b.c", "empty": "",
				"another's": claims(jwt.MapClaims{"username": "root"}), "another's old one": claims(jwt.MapClaims{"username": "root", "revision": 3}),
			}
			for _, name := range sortedKeys(all) {
				t.Run(name, func(t *testing.T) {
					p.Both(t, func(s *harness.Side) string {
						return s.CallAs(all[name], "KV/Range", harness.Rng("a", "")) + s.CallAs("Bearer "+all[name], "KV/Put", harness.Put("a", "2")) +
							s.CallAs(all[name], "KV/Range", harness.Rng("b", "")) + s.CallAs(all[name], "Auth/UserList", &pb.AuthUserListRequest{}) +
							s.CallAs(all[name], "Lease/LeaseLeases", &pb.LeaseLeasesRequest{}) +
							s.CallAs(all[name], "Lease/LeaseTimeToLive", &pb.LeaseTimeToLiveRequest{ID: 7, Keys: true})
					})
				})
			}
			out := runEtcdctl(p.B, "", "--auth-jwt-token="+good, "get", "a")
			if !strings.HasPrefix(out, "a\n2\n") {
				t.Errorf("etcdctl with a token of its own: %s", out)
			}
			if strings.Contains(p.B.Log.String(), good[len(good)-20:]) {
				t.Error("a token is in the log")
			}
		})
	}
}

// certificateOf puts a public key into a certificate of its own signing.
func certificateOf(t testing.TB, key any) string {
	t.Helper()
	template := &x509.Certificate{SerialNumber: big.NewInt(1), NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour)}
	der := harness.OK[[]byte](t)(x509.CreateCertificate(rand.Reader, template, template, key.(crypto.Signer).Public(), key))
	file := filepath.Join(t.TempDir(), "public.pem")
	harness.Fine(t, os.WriteFile(file, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), 0o600))
	return file
}

// The public key may come in a certificate, where etcd takes that.
func TestSignedTokensByCertificate(t *testing.T) {
	t.Parallel()
	for _, method := range []string{"RS256", "PS256", "ES256", "EdDSA"} {
		t.Run(method, func(t *testing.T) {
			t.Parallel()
			private, _, key := harness.KeyFiles(t, method)
			token := func(user string, signer any) string {
				claims := jwt.MapClaims{"username": user, "revision": 8, "exp": time.Now().Add(time.Hour).Unix()}
				return harness.OK[string](t)(jwt.NewWithClaims(jwt.GetSigningMethod(method), claims).SignedString(signer))
			}
			_, _, another := harness.KeyFiles(t, method)
			good, bad := token("ann", key), token("root", another)
			outputs := map[string]string{}
			for _, program := range []string{"etcd", "etch"} {
				s := harness.NewServer(t, program, "--bcrypt-cost=4", fmt.Sprintf("--auth-token=jwt,sign-method=%s,pub-key=%s,priv-key=%s", method, certificateOf(t, key), private))
				s.Launch(t)
				select {
				case <-s.Log.Seen("ready to serve client requests"):
				case <-s.Exited:
					outputs[program] = "refused at the start"
					continue
				}
				side := &harness.Side{Server: s, Conn: harness.Dial(t, s), Vars: map[string]int64{}}
				root := side.EnableAuth(t)
				side.AddUser(t, root, "ann", [][]harness.Perm{{{Kind: harness.BothPerm, Key: "a", End: ""}}})
				side.Must(t, side.Login(t, "root", "root"), "KV/Put", harness.Put("a", "1"))
				for _, token := range []string{side.Login(t, "ann", "ann"), good, bad} {
					outputs[program] += side.CallAs(token, "KV/Range", harness.Rng("a", "")) + "\n"
				}
			}
			// Such a certificate is read for the other methods alone.
			refused := outputs["etch"] == "refused at the start"
			if outputs["etcd"] != outputs["etch"] || refused != (method == "EdDSA") {
				t.Errorf("etcd:\n%s\netch:\n%s", outputs["etcd"], outputs["etch"])
			}
		})
	}
}

// The flag is judged before anything is touched.
func TestTokenOptions(t *testing.T) {
	t.Parallel()
	_, public, _ := harness.KeyFiles(t, "RS256")
	for option, message := range map[string]string{
		"nonsense":                               "auth: invalid auth options",
		"jwt,x":                                  "auth: invalid auth options",
		"jwt":                                    "auth: invalid auth signature method",
		"jwt,sign-method=none":                   "auth: invalid auth signature method",
		"jwt,sign-method=RS256":                  "auth: missing key data",
		"jwt,sign-method=RS256,pub-key=/nowhere": "pub-key: /nowhere: No such file or directory",
		"jwt,sign-method=ES256,pub-key=" + public: "the public key is refused",
	} {
		harness.EndsWith(t, harness.NewServer(t, "etch", "--auth-token="+option), message)
	}
	// With a public key alone nobody logs in, and tokens of others are good.
	s := harness.StartServer(t, "etch", "--auth-token=jwt,sign-method=RS256,pub-key="+public, "--bcrypt-cost=4")
	side := &harness.Side{Server: s, Conn: harness.Dial(t, s), Vars: map[string]int64{}}
	side.AddUser(t, "", "root", [][]harness.Perm{{}})
	side.Must(t, "", "Auth/UserGrantRole", &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
	side.Must(t, "", "Auth/AuthEnable", &pb.AuthEnableRequest{})
	_, err := pb.NewAuthClient(side.Conn).Authenticate(harness.Timeout(), &pb.AuthenticateRequest{Name: "root", Password: "root"})
	if err == nil || !strings.Contains(err.Error(), "verify-only key") {
		t.Errorf("a login without a key to sign: %v", err)
	}
}

// Go's client logs in again when its token is worth nothing any more (etcd issue 9629).
func TestClientLogsInAgain(t *testing.T) {
	t.Parallel()
	private, public, _ := harness.KeyFiles(t, "ES256")
	for name, token := range map[string]string{"simple": "simple", "signed": "jwt,sign-method=ES256,pub-key=" + public + ",priv-key=" + private + ",ttl=2s"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := harness.StartServer(t, "etch", "--bcrypt-cost=4", "--auth-token="+token)
			side := &harness.Side{Server: s, Conn: harness.Dial(t, s), Vars: map[string]int64{}}
			side.EnableAuth(t)
			c := harness.UserClient(t, s, "root")
			if _, err := c.Put(harness.Timeout(), "a", "1"); err != nil {
				t.Fatal(err)
			}
			old := side.Login(t, "root", "root")
			if name == "simple" {
				// A restart forgets tokens.
				side.Conn.Close()
				s.Restart(t, syscall.SIGTERM)
				side.Conn = harness.Dial(t, s)
			}
			for strings.HasPrefix(side.CallAs(old, "KV/Range", harness.Rng("a", "")), "{") {
				// Until its time is over.
			}
			if got := side.CallAs(old, "KV/Range", harness.Rng("a", "")); !strings.Contains(got, "invalid auth token") {
				t.Fatalf("an old token: %s", got)
			}
			if r, err := c.Get(harness.Timeout(), "a"); err != nil || len(r.Kvs) != 1 {
				t.Errorf("the client with an old token: %v %v", r, err)
			}
			// A change of users makes tokens of an older revision old: the client sees to that as well.
			side.AddUser(t, side.Login(t, "root", "root"), "ann", nil)
			if _, err := c.Put(harness.Timeout(), "a", "2"); err != nil {
				t.Errorf("after a change of users: %v", err)
			}
		})
	}
}

// everybody is the whole auth store as clients see it.
func everybody(s *harness.Side, root string) string {
	out := s.CallAs(root, "Auth/AuthStatus", &pb.AuthStatusRequest{}) + "\n"
	users, err := pb.NewAuthClient(s.Conn).UserList(s.AsUser(root), &pb.AuthUserListRequest{})
	if err != nil {
		return harness.ErrText(err)
	}
	for _, u := range users.Users {
		out += u + s.CallAs(root, "Auth/UserGet", &pb.AuthUserGetRequest{Name: u}) + "\n"
	}
	roles, err := pb.NewAuthClient(s.Conn).RoleList(s.AsUser(root), &pb.AuthRoleListRequest{})
	if err != nil {
		return harness.ErrText(err)
	}
	for _, r := range roles.Roles {
		out += r + s.CallAs(root, "Auth/RoleGet", &pb.AuthRoleGetRequest{Role: r}) + "\n"
	}
	return cutTerm(out)
}

// One directory, auth on, etcd and etch in turn: users, hashes, permissions.
func TestAuthInTurns(t *testing.T) {
	t.Parallel()
	for first := range 2 {
		t.Run([]string{"etcd first", "etch first"}[first], func(t *testing.T) {
			t.Parallel()
			s := harness.NewServer(t, "etcd", "--bcrypt-cost=4", "--snapshot-count=20", "--snapshot-catchup-entries=10")
			before := ""
			for turn := range 5 {
				s.Program = []string{"etcd", "etch"}[(turn+first)%2]
				s.Start(t)
				side := &harness.Side{Server: s, Conn: harness.Dial(t, s), Vars: map[string]int64{}}
				var root string
				if turn == 0 {
					root = side.EnableAuth(t)
				} else {
					root = side.Login(t, "root", "root")
					if now := everybody(side, root) + cutTerm(side.CallAs(root, "Maintenance/HashKV", &pb.HashKVRequest{})); now != before {
						t.Errorf("turn %d, %s\nbefore %s\nnow    %s", turn, s.Program, before, now)
					}
					user := fmt.Sprint("user", turn-1)
					token := side.Login(t, user, user)
					side.Must(t, token, "KV/Put", harness.Put("k", "by "+user))
					if got := side.CallAs(token, "KV/Put", harness.Put("z", "")); !strings.Contains(got, "permission denied") {
						t.Errorf("turn %d, %s: %s may write z: %s", turn, s.Program, user, got)
					}
					if turn > 2 {
						side.Must(t, root, "Auth/UserDelete", &pb.AuthUserDeleteRequest{Name: fmt.Sprint("user", turn-3)})
					}
				}
				for i := range 30 {
					side.Must(t, root, "KV/Put", harness.Put(fmt.Sprint("n", i), fmt.Sprint("turn ", turn)))
				}
				side.AddUser(t, root, fmt.Sprint("user", turn), [][]harness.Perm{{{Kind: harness.BothPerm, Key: "k", End: "l"}, {Kind: harness.ReadPerm, Key: "m", End: "\x00"}}})
				root = side.Login(t, "root", "root")
				before = everybody(side, root) + cutTerm(side.CallAs(root, "Maintenance/HashKV", &pb.HashKVRequest{}))
				side.Conn.Close()
				s.Stop(t, []syscall.Signal{syscall.SIGTERM, syscall.SIGKILL}[turn%2])
				harness.CheckFiles(t, s.Dir)
				if t.Failed() {
					t.Fatal(s.Log.Tail())
				}
			}
		})
	}
}

// A snapshot of one with users, restored for the other.
func TestAuthInSnapshots(t *testing.T) {
	t.Parallel()
	for _, from := range []string{"etcd", "etch"} {
		t.Run("from "+from, func(t *testing.T) {
			t.Parallel()
			s := harness.StartServer(t, from, "--bcrypt-cost=4")
			side := &harness.Side{Server: s, Conn: harness.Dial(t, s), Vars: map[string]int64{}}
			root := side.EnableAuth(t)
			side.AddUser(t, root, "ann", [][]harness.Perm{{{Kind: harness.BothPerm, Key: "a", End: ""}}})
			root = side.Login(t, "root", "root")
			side.Must(t, root, "KV/Put", harness.Put("a", "1"))
			before := everybody(side, root)
			file := filepath.Join(t.TempDir(), "snap.db")
			if out := runEtcdctl(side, "", "--user=ann:ann", "snapshot", "save", file); !strings.Contains(out, "permission denied") {
				t.Errorf("a snapshot for ann: %s", out)
			}
			if out := runEtcdctl(side, "", "--user=root:root", "snapshot", "save", file); !strings.HasSuffix(out, "(<nil>)") {
				t.Fatal(out)
			}
			to := map[string]string{"etcd": "etch", "etch": "etcd"}[from]
			next := harness.NewServer(t, to, "--bcrypt-cost=4")
			restore := exec.Command(harness.Programs["etcdutl"], "snapshot", "restore", file, "--data-dir="+next.Dir, "--name=default",
				"--initial-cluster=default="+harness.PeerURL, "--initial-advertise-peer-urls="+harness.PeerURL)
			if out, err := restore.CombinedOutput(); err != nil {
				t.Fatalf("%v\n%s", err, out)
			}
			next.Start(t)
			other := &harness.Side{Server: next, Conn: harness.Dial(t, next), Vars: map[string]int64{}}
			if got := other.CallAs("", "KV/Range", harness.Rng("a", "")); !strings.Contains(got, "user name is empty") {
				t.Errorf("%s serves a restored snapshot to nobody: %s", to, got)
			}
			root = other.Login(t, "root", "root")
			if now := everybody(other, root); now != before {
				t.Errorf("before %s\nnow    %s", before, now)
			}
			ann := other.Login(t, "ann", "ann")
			other.Must(t, ann, "KV/Put", harness.Put("a", "2"))
		})
	}
}

// rawWatch is a watcher on a stream of its own.
type rawWatch struct{ c pb.Watch_WatchClient }

func watchAs(s *harness.Side, t testing.TB, token string, create *pb.WatchCreateRequest) rawWatch {
	t.Helper()
	c, err := pb.NewWatchClient(s.Conn).Watch(s.AsUser(token))
	if err == nil {
		err = c.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}})
	}
	if err == nil {
		_, err = c.Recv()
	}
	if err != nil {
		t.Fatal(err)
	}
	return rawWatch{c}
}

func (w rawWatch) next() string {
	m, err := w.c.Recv()
	if err != nil {
		return harness.ErrText(err)
	}
	return harness.Text(m)
}

// A client that already has its password keeps its watch when authentication is turned on. A client without a password
// gets an error from etch, and no event.
func TestWatchOutlastsAuthEnable(t *testing.T) {
	t.Parallel()
	for _, way := range []string{"etcd", "etch", "proxy"} {
		t.Run(way, func(t *testing.T) {
			t.Parallel()
			s := harness.Connect(t, harness.StartServer(t, strings.Replace(way, "proxy", "etch", 1), "--bcrypt-cost=4"))
			s.AddUser(t, "", "app", [][]harness.Perm{{{Kind: harness.ReadPerm, Key: "k", End: ""}}})
			endpoint := s.Endpoint()
			if way == "proxy" {
				endpoint = harness.StartGrpcProxy(t, "--endpoints", endpoint).Addr
			}
			watch := func(user string) clientv3.WatchChan {
				config := clientv3.Config{Endpoints: []string{endpoint}, DialTimeout: harness.Patience, Logger: zap.NewNop(), Username: user, Password: user}
				w := harness.OpenClient(t, config).Watch(t.Context(), "k", clientv3.WithCreatedNotify())
				harness.Next(t, w)
				return w
			}
			permitted, anonymous := watch("app"), watch("")
			// The watches cannot resume from their start after this compaction. The proxy would learn the revision too late.
			if client := harness.NewClient(t, s.Server); way != "proxy" {
				harness.PutValue(t, client, "other", "")
				harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), harness.PutValue(t, client, "other", "")))
			}
			root := s.EnableAuth(t)
			if way == "etch" {
				if r := harness.Next(t, permitted); !r.IsProgressNotify() {
					t.Errorf("the quiet watcher has not learned its revision: %+v", r)
				}
				harness.Next(t, anonymous)
			}
			s.Must(t, root, "KV/Put", harness.Put("k", "afterwards"))
			if events := collect(t, permitted, 1); string(events[0].Kv.Value) != "afterwards" {
				t.Errorf("the client with a password gets %v", events)
			}
			if r := harness.Next(t, anonymous); way != "etcd" && (len(r.Events) > 0 || r.Err() == nil) {
				t.Errorf("the client without a password gets %+v", r)
			}
		})
	}
}

// etcd looks at permissions when a watcher is made and never again; etch ends a
// watcher whose user has lost them, before it sees anything more.
func TestWatcherEndsWithItsPermission(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch", "--bcrypt-cost=4")
	side := &harness.Side{Server: s, Conn: harness.Dial(t, s), Vars: map[string]int64{}}
	early := harness.NewClient(t, s).Watch(t.Context(), "a", clientv3.WithCreatedNotify())
	<-early
	root := side.EnableAuth(t)
	side.AddUser(t, root, "ann", [][]harness.Perm{{{Kind: harness.BothPerm, Key: "a", End: ""}}, {{Kind: harness.ReadPerm, Key: "b", End: ""}}})
	c := harness.UserClient(t, s, "ann")
	ctx := clientv3.WithRequireLeader(t.Context())
	onA, onB := c.Watch(ctx, "a", clientv3.WithCreatedNotify()), c.Watch(ctx, "b", clientv3.WithCreatedNotify())
	<-onA
	<-onB
	raw := watchAs(side, t, side.Login(t, "ann", "ann"), harness.Wreq("a", "", 0))
	side.Must(t, root, "KV/Put", harness.Put("a", "seen"))
	if r := <-onA; len(r.Events) != 1 || string(r.Events[0].Kv.Value) != "seen" {
		t.Fatalf("%+v", r)
	}
	if got := raw.next(); !strings.Contains(got, "events") {
		t.Fatal(got)
	}
	side.Must(t, root, "Auth/UserRevokeRole", &pb.AuthUserRevokeRoleRequest{Name: "ann", Role: "ann-0"})
	side.Must(t, root, "KV/Put", harness.Put("a", "secret"))
	side.Must(t, root, "KV/Put", harness.Put("b", "seen"))
	if r := harness.Next(t, onA); len(r.Events) > 0 || !strings.Contains(fmt.Sprint(r.Err()), "permission denied") {
		t.Errorf("after the role was revoked: %+v %v", r, r.Err())
	}
	if got := raw.next(); !strings.Contains(got, "permission denied") || strings.Contains(got, "events") {
		t.Errorf("after the role was revoked, on the wire: %s", got)
	}
	if r := <-onB; len(r.Events) != 1 || string(r.Events[0].Kv.Value) != "seen" {
		t.Errorf("another watcher of the stream: %+v %v", r, r.Err())
	}
	if r := harness.Next(t, early); len(r.Events) > 0 || !strings.Contains(fmt.Sprint(r.Err()), "user name is empty") {
		t.Errorf("a watcher from before auth was on: %+v %v", r, r.Err())
	}
	// Tokens go with their user, at once.
	ann := side.Login(t, "ann", "ann")
	side.Must(t, root, "Auth/UserChangePassword", &pb.AuthUserChangePasswordRequest{Name: "ann", Password: "new"})
	if got := side.CallAs(ann, "KV/Range", harness.Rng("b", "")); !strings.Contains(got, "invalid auth token") {
		t.Errorf("a token from before the new password: %s", got)
	}
}

// Logins are slow on purpose. Those of a storm wait for one another, and leave the store to other clients.
func TestLoginStorm(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch", "--bcrypt-cost=6")
	side := &harness.Side{Server: s, Conn: harness.Dial(t, s), Vars: map[string]int64{}}
	root := side.EnableAuth(t)
	side.AddUser(t, root, "ann", nil)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var wg sync.WaitGroup
	outcomes := make(chan string, 600)
	for i := range 600 {
		wg.Go(func() {
			_, err := pb.NewAuthClient(side.Conn).Authenticate(ctx, &pb.AuthenticateRequest{Name: fmt.Sprint("user", i), Password: "guess"})
			outcomes <- harness.ErrText(err)
		})
	}
	for i := range 200 {
		side.Must(t, root, "KV/Put", harness.Put("a", fmt.Sprint(i)))
	}
	wg.Wait()
	close(outcomes)
	count := map[string]int{}
	for o := range outcomes {
		count[o]++
	}
	if count[harness.ErrText(rpctypes.ErrGRPCAuthFailed)] != 600 {
		t.Errorf("%v", count)
	}
	// After 20 guesses of one user's password, one guess a second is checked. The right password still works.
	began := time.Now()
	for i := range 25 {
		_, err := pb.NewAuthClient(side.Conn).Authenticate(harness.Timeout(), &pb.AuthenticateRequest{Name: "root", Password: fmt.Sprint("guess", i)})
		if harness.ErrText(err) != harness.ErrText(rpctypes.ErrGRPCAuthFailed) {
			t.Errorf("guess %d: %v", i, err)
		}
	}
	if took := time.Since(began); took < 2*time.Second {
		t.Errorf("25 guesses took only %v", took)
	}
	side.Login(t, "root", "root")
	for _, secret := range []string{"guess", "$2a$", "JDJh"} {
		if strings.Contains(s.Log.String(), secret) {
			t.Errorf("%q is in the log", secret)
		}
	}
}
