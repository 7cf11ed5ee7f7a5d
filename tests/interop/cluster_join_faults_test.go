package interop

// Faults of the services that a new member asks for its cluster: the discovery service, DNS and the other members.

import (
	"fmt"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/storage/wal"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"
)

// TestDiscoveryRetriesEachStep: each member's user lacks the permission for one step, until the user gets the role root.
func TestDiscoveryRetriesEachStep(t *testing.T) {
	onBoth(t, func(t *testing.T, program string) {
		registry := runCluster(t, []string{"etch"}, "--bcrypt-cost=4")
		registry.enableAuth(t, "secret")
		registry.access.Username, registry.access.Password = "root", "secret"
		root := registry.client(t)
		memberOf := func(name, password string) *Server {
			return newMember(t, program, name, "--discovery-endpoints="+registry.members[0].own(), "--discovery-token="+name,
				"--discovery-user="+name, "--discovery-password="+password, "--discovery-dial-timeout=1m")
		}
		var members []*Server
		for _, step := range []struct{ name, readable, failure, reason string }{
			{"size", "/nothing", "failed to get cluster size", "cluster status check"},
			{"list", "/_config", "failed to get cluster members", "cluster status check"},
			{"register", "/", "failed to register members itself", "register member itself"},
		} {
			name, prefix := step.name, "/_etcd/registry/"+step.name
			putAll(t, root, prefix+"/_config/size=1", prefix+"/members/1=no member")
			ok[*clientv3.AuthUserAddResponse](t)(root.UserAdd(timeout(), name, "secret"))
			ok[*clientv3.AuthRoleAddResponse](t)(root.RoleAdd(timeout(), name))
			key, read := prefix+step.readable, clientv3.PermissionType(clientv3.PermRead)
			ok[*clientv3.AuthRoleGrantPermissionResponse](t)(root.RoleGrantPermission(timeout(), name, key, clientv3.GetPrefixRangeEnd(key), read))
			ok[*clientv3.AuthUserGrantRoleResponse](t)(root.UserGrantRole(timeout(), name, name))
			s := memberOf(name, "secret")
			s.Launch(t)
			s.says(t, step.failure, "permission denied")
			s.says(t, "retry connecting to discovery service", step.reason)
			ok[*clientv3.AuthUserGrantRoleResponse](t)(root.UserGrantRole(timeout(), name, "root"))
			members = append(members, s)
		}
		endsWith(t, memberOf("root", "wrong"), "authentication failed")
		for _, s := range members {
			s.says(t, "invalid peer info returned from discovery service", "no member")
			s.says(t, readyLine)
			agrees(t, s)
		}
	})
}

func TestDiscoveryWaitsForItsService(t *testing.T) {
	t.Parallel()
	registry := startServer(t, "etch")
	putAll(t, newClient(t, registry), "/_etcd/registry/one/_config/size=1")
	registry.Stop(t, syscall.SIGTERM)
	// Only a client with a user connects before its first request.
	s := newMember(t, "etch", "m", "--discovery-user=root:unused", "--discovery-endpoints="+registry.own(), "--discovery-token=one")
	s.Launch(t)
	s.says(t, "retry connecting to discovery service", `"reason":"connect"`)
	registry.Start(t)
	s.says(t, readyLine)
	agrees(t, s)
}

// joinerWithHostName prepares a learner that its cluster knows by address, and whose own list has a host name instead.
func joinerWithHostName(t *testing.T, program, host string) *Server {
	first := startCluster(t, []string{"etch"})[0]
	s := newMember(t, program, "joiner", "--initial-cluster-state=existing")
	ok[*clientv3.MemberAddResponse](t)(newClient(t, first).MemberAddAsLearner(timeout(), []string{s.peer()}))
	s.Own = append(s.Own, listed(first)+",joiner="+strings.Replace(s.peer(), "127.0.0.1", host, 1))
	return s
}

func TestJoinWaitsForADNSRecord(t *testing.T) {
	if !hasOwnNames(t) {
		return
	}
	var hasRecord atomic.Bool
	serveNames(t, "127.0.0.1", func(query []byte) ([]byte, error) {
		if hasRecord.Load() {
			return zone{}.answer(query)
		}
		return zone{"host.late.test": nil}.answer(query)
	})
	for _, program := range []string{"etch", "etcd"} {
		hasRecord.Store(false)
		s := joinerWithHostName(t, program, "host.late.test")
		s.Launch(t)
		s.says(t, "failed to resolve URL Host", "host.late.test")
		hasRecord.Store(true)
		s.says(t, "resolved URL Host", "host.late.test")
		s.says(t, readyLine)
	}
}

func TestJoinEndsWithoutADNSRecord(t *testing.T) {
	skipUnlessNightly(t, "the member retries for 30 s")
	if !hasOwnNames(t) {
		return
	}
	zone{}.serve(t)
	s := joinerWithHostName(t, "etch", "missing.test")
	endsWith(t, s, `last resolver error (failed to resolve \"http://missing.test:`)
}

// TestJoinRefusesBadAnswers: the only other member is a mock that answers with HTML, except for the list of members.
func TestJoinRefusesBadAnswers(t *testing.T) {
	onBoth(t, func(t *testing.T, program string) {
		refused := func(clusterID, words string) *Server {
			s := newMember(t, program, "joiner", "--initial-cluster-state=existing")
			own := s.peer()
			peer := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				w.Header().Set("X-Etcd-Cluster-ID", clusterID)
				if r.URL.Path == "/members" {
					fmt.Fprintf(w, `[{"id":1,"name":"mock","peerURLs":["http://%s"]},{"id":2,"peerURLs":[%q]}]`, r.Host, own)
				} else {
					fmt.Fprint(w, "<html>")
				}
			}))
			defer peer.Close()
			s.Own = append(s.Own, listed(s)+",mock="+peer.URL)
			endsWith(t, s, words)
			if _, err := os.Stat(s.Dir + "/member/wal"); err == nil {
				t.Error("a refused start has created a WAL")
			}
			return s
		}
		refused("no-number", "cannot fetch cluster info from peer urls").says(t, "failed to parse cluster ID", "no-number")
		s := refused("c1", "incompatible with current running cluster")
		s.says(t, "failed to unmarshal response", "/version")
		s.says(t, "failed to", "response", "/downgrade/enabled")
	})
}

// TestJoinerRestartsWithoutItsFlags: Talos and k0s drop the flags of a join as soon as the member has files, even if no
// leader has reached it.
func TestJoinerRestartsWithoutItsFlags(t *testing.T) {
	onBoth(t, func(t *testing.T, program string) {
		for _, keeps := range []string{"nothing", "list", "discovery"} {
			first := startCluster(t, []string{"etch"})[0]
			client := newClient(t, first)
			putAll(t, client, "key=value")
			s := newMember(t, program, "joiner")
			own := slices.Clip(s.Own)
			ok[*clientv3.MemberAddResponse](t)(client.MemberAddAsLearner(timeout(), []string{s.peer()}))

			// The joiner takes the list of members from a mock, while the leader is down.
			pages := map[string]*httptest.ResponseRecorder{}
			for _, path := range []string{"/members", "/version", "/downgrade/enabled"} {
				pages[path] = httptest.NewRecorder()
				leader := httputil.NewSingleHostReverseProxy(ok[*url.URL](t)(url.Parse(first.peer())))
				leader.ServeHTTP(pages[path], httptest.NewRequest("GET", first.peer()+path, nil))
			}
			first.Stop(t, syscall.SIGKILL)
			mock := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if page := pages[r.URL.Path]; page != nil {
					maps.Copy(w.Header(), page.Header())
					w.Write(page.Body.Bytes())
				} else {
					w.WriteHeader(http.StatusServiceUnavailable)
				}
			})}
			go mock.Serve(ok[net.Listener](t)(net.Listen("tcp", strings.TrimPrefix(first.peer(), "http://"))))
			s.Own = append(own, listed(first, s), "--initial-cluster-state=existing")
			s.Launch(t)
			s.says(t, "starting local member")
			s.Stop(t, syscall.SIGKILL)
			fine(t, mock.Close())

			if program == "etch" {
				// The flags of the join remain in one round, and are dropped in the others.
				if keeps != "list" {
					s.Own = own
				}
				s.Own = append(s.Own, "--force-new-cluster")
				refuses(t, s, "has not received any data from its cluster")
			}

			s.Own = own
			switch keeps {
			case "list":
				s.Own = append(own, listed(first, s))
			case "discovery":
				// The joiner must not ask the service with which the cluster was created.
				s.Own = append(own, "--discovery-token=used", "--discovery-endpoints="+first.peer())
			}
			s.Launch(t)
			first.Start(t)
			fine(t, s.awaitReady())
			if r := ok[*clientv3.GetResponse](t)(newClient(t, s).Get(timeout(), "key", clientv3.WithSerializable())); r.Count != 1 {
				t.Fatalf("the joiner serves an empty cluster\n%s", s.Log.Tail())
			}
		}
	})
}

// TestInterruptedCreation: a log that has only its header is created again, unless the flags give other IDs.
func TestInterruptedCreation(t *testing.T) {
	t.Parallel()
	s := startServer(t, "etch")
	ids := ok[*clientv3.GetResponse](t)(newClient(t, s).Get(timeout(), "key")).Header
	metadata := ok[[]byte](t)(proto.Marshal(&pb.Metadata{NodeID: &ids.MemberId, ClusterID: &ids.ClusterId}))
	for _, flags := range [][]string{nil, {"--force-new-cluster"}} {
		s.Stop(t, syscall.SIGKILL)
		fine(t, os.RemoveAll(s.Dir))
		fine(t, ok[*wal.WAL](t)(wal.Create(zap.NewNop(), filepath.Join(s.Dir, "member", "wal"), metadata)).Close())

		if flags == nil {
			s.Args = []string{"--initial-cluster-token=other"}
			s.Launch(t)
			s.says(t, "belongs to another cluster than the flags would create")
			s.Stop(t, syscall.SIGKILL)
		}

		s.Args = flags
		s.Start(t)
		putAll(t, newClient(t, s), "key=value")
	}
}
