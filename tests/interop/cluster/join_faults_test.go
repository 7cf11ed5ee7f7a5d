package cluster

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

	"etch.test/interop/harness"
)

// TestDiscoveryRetriesEachStep: each member's user lacks the permission for one step, until the user gets the role root.
func TestDiscoveryRetriesEachStep(t *testing.T) {
	harness.OnBoth(t, func(t *testing.T, program string) {
		registry := harness.RunCluster(t, []string{"etch"}, "--bcrypt-cost=4")
		registry.EnableAuth(t, "secret")
		registry.Access.Username, registry.Access.Password = "root", "secret"
		root := registry.Client(t)
		memberOf := func(name, password string) *harness.Server {
			return harness.NewMember(t, program, name, "--discovery-endpoints="+registry.Members[0].OwnEndpoint(), "--discovery-token="+name,
				"--discovery-user="+name, "--discovery-password="+password, "--discovery-dial-timeout=1m")
		}
		var members []*harness.Server
		for _, step := range []struct{ name, readable, failure, reason string }{
			{"size", "/nothing", "failed to get cluster size", "cluster status check"},
			{"list", "/_config", "failed to get cluster members", "cluster status check"},
			{"register", "/", "failed to register members itself", "register member itself"},
		} {
			name, prefix := step.name, "/_etcd/registry/"+step.name
			harness.PutAll(t, root, prefix+"/_config/size=1", prefix+"/members/1=no member")
			harness.OK[*clientv3.AuthUserAddResponse](t)(root.UserAdd(harness.Timeout(), name, "secret"))
			harness.OK[*clientv3.AuthRoleAddResponse](t)(root.RoleAdd(harness.Timeout(), name))
			key, read := prefix+step.readable, clientv3.PermissionType(clientv3.PermRead)
			harness.OK[*clientv3.AuthRoleGrantPermissionResponse](t)(root.RoleGrantPermission(harness.Timeout(), name, key, clientv3.GetPrefixRangeEnd(key), read))
			harness.OK[*clientv3.AuthUserGrantRoleResponse](t)(root.UserGrantRole(harness.Timeout(), name, name))
			s := memberOf(name, "secret")
			s.Launch(t)
			s.Says(t, step.failure, "permission denied")
			s.Says(t, "retry connecting to discovery service", step.reason)
			harness.OK[*clientv3.AuthUserGrantRoleResponse](t)(root.UserGrantRole(harness.Timeout(), name, "root"))
			members = append(members, s)
		}
		harness.EndsWith(t, memberOf("root", "wrong"), "authentication failed")
		for _, s := range members {
			s.Says(t, "invalid peer info returned from discovery service", "no member")
			s.Says(t, harness.ReadyLine)
			agrees(t, s)
		}
	})
}

func TestDiscoveryWaitsForItsService(t *testing.T) {
	t.Parallel()
	registry := harness.StartServer(t, "etch")
	harness.PutAll(t, harness.NewClient(t, registry), "/_etcd/registry/one/_config/size=1")
	registry.Stop(t, syscall.SIGTERM)
	// Only a client with a user connects before its first request.
	s := harness.NewMember(t, "etch", "m", "--discovery-user=root:unused", "--discovery-endpoints="+registry.OwnEndpoint(), "--discovery-token=one")
	s.Launch(t)
	s.Says(t, "retry connecting to discovery service", `"reason":"connect"`)
	registry.Start(t)
	s.Says(t, harness.ReadyLine)
	agrees(t, s)
}

// joinerWithHostName prepares a learner that its cluster knows by address, and whose own list has a host name instead.
func joinerWithHostName(t *testing.T, program, host string) *harness.Server {
	first := startCluster(t, []string{"etch"})[0]
	s := harness.NewMember(t, program, "joiner", "--initial-cluster-state=existing")
	harness.OK[*clientv3.MemberAddResponse](t)(harness.NewClient(t, first).MemberAddAsLearner(harness.Timeout(), []string{s.Peer()}))
	s.Own = append(s.Own, harness.Listed(first)+",joiner="+strings.Replace(s.Peer(), "127.0.0.1", host, 1))
	return s
}

func TestJoinWaitsForADNSRecord(t *testing.T) {
	if !harness.HasOwnNames(t) {
		return
	}
	var hasRecord atomic.Bool
	harness.ServeNames(t, "127.0.0.1", func(query []byte) ([]byte, error) {
		if hasRecord.Load() {
			return harness.Zone{}.Answer(query)
		}
		return harness.Zone{"host.late.test": nil}.Answer(query)
	})
	for _, program := range []string{"etch", "etcd"} {
		hasRecord.Store(false)
		s := joinerWithHostName(t, program, "host.late.test")
		s.Launch(t)
		s.Says(t, "failed to resolve URL Host", "host.late.test")
		hasRecord.Store(true)
		s.Says(t, "resolved URL Host", "host.late.test")
		s.Says(t, harness.ReadyLine)
	}
}

func TestJoinEndsWithoutADNSRecord(t *testing.T) {
	harness.SkipUnlessNightly(t, "the member retries for 30 s")
	if !harness.HasOwnNames(t) {
		return
	}
	harness.Zone{}.Serve(t)
	s := joinerWithHostName(t, "etch", "missing.test")
	harness.EndsWith(t, s, `last resolver error (failed to resolve \"http://missing.test:`)
}

// TestJoinRefusesBadAnswers: the only other member is a mock that answers with HTML, except for the list of members.
func TestJoinRefusesBadAnswers(t *testing.T) {
	harness.OnBoth(t, func(t *testing.T, program string) {
		refused := func(clusterID, words string) *harness.Server {
			s := harness.NewMember(t, program, "joiner", "--initial-cluster-state=existing")
			own := s.Peer()
			peer := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				w.Header().Set("X-Etcd-Cluster-ID", clusterID)
				if r.URL.Path == "/members" {
					fmt.Fprintf(w, `[{"id":1,"name":"mock","peerURLs":["http://%s"]},{"id":2,"peerURLs":[%q]}]`, r.Host, own)
				} else {
					fmt.Fprint(w, "<html>")
				}
			}))
			defer peer.Close()
			s.Own = append(s.Own, harness.Listed(s)+",mock="+peer.URL)
			harness.EndsWith(t, s, words)
			if _, err := os.Stat(s.Dir + "/member/wal"); err == nil {
				t.Error("a refused start has created a WAL")
			}
			return s
		}
		refused("no-number", "cannot fetch cluster info from peer urls").Says(t, "failed to parse cluster ID", "no-number")
		s := refused("c1", "incompatible with current running cluster")
		s.Says(t, "failed to unmarshal response", "/version")
		s.Says(t, "failed to", "response", "/downgrade/enabled")
	})
}

// TestJoinerRestartsWithoutItsFlags: Talos and k0s drop the flags of a join as soon as the member has files, even if no
// leader has reached it.
func TestJoinerRestartsWithoutItsFlags(t *testing.T) {
	harness.OnBoth(t, func(t *testing.T, program string) {
		for _, keeps := range []string{"nothing", "list", "discovery"} {
			first := startCluster(t, []string{"etch"})[0]
			client := harness.NewClient(t, first)
			harness.PutAll(t, client, "key=value")
			s := harness.NewMember(t, program, "joiner")
			own := slices.Clip(s.Own)
			harness.OK[*clientv3.MemberAddResponse](t)(client.MemberAddAsLearner(harness.Timeout(), []string{s.Peer()}))

			// The joiner takes the list of members from a mock, while the leader is down.
			pages := map[string]*httptest.ResponseRecorder{}
			for _, path := range []string{"/members", "/version", "/downgrade/enabled"} {
				pages[path] = httptest.NewRecorder()
				leader := httputil.NewSingleHostReverseProxy(harness.OK[*url.URL](t)(url.Parse(first.Peer())))
				leader.ServeHTTP(pages[path], httptest.NewRequest("GET", first.Peer()+path, nil))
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
			go mock.Serve(harness.OK[net.Listener](t)(net.Listen("tcp", strings.TrimPrefix(first.Peer(), "http://"))))
			s.Own = append(own, harness.Listed(first, s), "--initial-cluster-state=existing")
			s.Launch(t)
			s.Says(t, "starting local member")
			s.Stop(t, syscall.SIGKILL)
			harness.Fine(t, mock.Close())

			if program == "etch" {
				// The flags of the join remain in one round, and are dropped in the others.
				if keeps != "list" {
					s.Own = own
				}
				s.Own = append(s.Own, "--force-new-cluster")
				harness.Refuses(t, s, "has not received any data from its cluster")
			}

			s.Own = own
			switch keeps {
			case "list":
				s.Own = append(own, harness.Listed(first, s))
			case "discovery":
				// The joiner must not ask the service with which the cluster was created.
				s.Own = append(own, "--discovery-token=used", "--discovery-endpoints="+first.Peer())
			}
			s.Launch(t)
			first.Start(t)
			harness.Fine(t, s.AwaitReady())
			if r := harness.OK[*clientv3.GetResponse](t)(harness.NewClient(t, s).Get(harness.Timeout(), "key", clientv3.WithSerializable())); r.Count != 1 {
				t.Fatalf("the joiner serves an empty cluster\n%s", s.Log.Tail())
			}
		}
	})
}

// TestInterruptedCreation: a log that has only its header is created again, unless the flags give other IDs.
func TestInterruptedCreation(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch")
	ids := harness.OK[*clientv3.GetResponse](t)(harness.NewClient(t, s).Get(harness.Timeout(), "key")).Header
	metadata := harness.OK[[]byte](t)(proto.Marshal(&pb.Metadata{NodeID: &ids.MemberId, ClusterID: &ids.ClusterId}))
	for _, flags := range [][]string{nil, {"--force-new-cluster"}} {
		s.Stop(t, syscall.SIGKILL)
		harness.Fine(t, os.RemoveAll(s.Dir))
		harness.Fine(t, harness.OK[*wal.WAL](t)(wal.Create(zap.NewNop(), filepath.Join(s.Dir, "member", "wal"), metadata)).Close())

		if flags == nil {
			s.Args = []string{"--initial-cluster-token=other"}
			s.Launch(t)
			s.Says(t, "belongs to another cluster than the flags would create")
			s.Stop(t, syscall.SIGKILL)
		}

		s.Args = flags
		s.Start(t)
		harness.PutAll(t, harness.NewClient(t, s), "key=value")
	}
}
