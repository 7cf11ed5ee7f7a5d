package interop

// The tests of the server once more with a cluster in its place, of etch or of
// etch and real etcds, and with `grpc-proxy`, `gateway` or a replica between: this program
// runs itself, and where a test asks for an etch it gets one of these.

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// behind names the programs of the members that stand in for a single etch, with
// commas, and between the frontend of etch's before them, if there is one.
var (
	behind  = os.Getenv("INTEROP_BEHIND")
	between = os.Getenv("INTEROP_BETWEEN")
)

// inCluster says whether what stands in for etch is a cluster of three, or a replica, which answers as a follower does.
func inCluster() bool { return strings.Contains(behind, ",") || between == "replica" }

// carried are the tests that hold with a frontend between as they do without.
var carried = slices.Concat(carriedTables, carriedClients)

// carriedTables compare the responses to single gRPC requests.
var carriedTables = []string{
	"TestTableRange", "TestTableRangeCompacted", "TestTableRangeStream", "TestTablePut",
	"TestTableDelete", "TestTableCompact", "TestTableLease", "TestTableLeaseExpiry",
	"TestTableCompare", "TestTableTxn", "TestTableTxnLimit", "TestTableCluster", "TestTableAuth",
	"TestTableWatchHistory", "TestTableWatchCreate", "TestTableWatchLive",
	"TestTableWatchFragment", "TestTableWatchNotify",
}

// carriedClients use client libraries, tools and the JSON API.
var carriedClients = []string{
	"TestClientKV", "TestClientTxn", "TestClientWatchResumes", "TestClientWatchFragments",
	"TestClientWatchProgress", "TestClientWatchCompacted", "TestClientManyWatches",
	"TestClientLease", "TestClientLeaseRestart",
	"TestCtlLive", "TestEtcdctl", "TestAuthByEtcdctl",
	"TestLockAndElectionTable", "TestLocksGoInOrder", "TestACancelledWaitLeavesTheLine",
	"TestRecipeMutex", "TestRecipeSessionLost", "TestRecipeElection", "TestRecipeSTM",
	"TestRecipeQueues", "TestRecipeBarriers", "TestMirror", "TestNamespace", "TestOrdering",
	"TestLeasing", "TestKubernetes",
	"TestJSONTable", "TestJSONAsAUser", "TestJSONWatch", "TestJSONWatchAnswersWhileItIsAsked", "TestJSONStreams",
	"TestJSONWebSocket", "TestJSONWebSocketAsAUser",
}

// ofOne are the steps whose answers tell how many members there are, and which of them answers: a cluster of three
// cannot give those of the single server that it is compared with. Where all keys are deleted, a hash also tells how far
// the member has got with a compaction.
var ofOne = regexp.MustCompile(`Cluster/Member(List|Add|Update)|Maintenance/HashKV/empty|/v3/cluster/member/list|/v3/maintenance/transfer-leadership|` +
	`etcdctl .*(member list|endpoint status|move-leader|-w protobuf)`)

// TestCarried has clusters and proxies answer as a single etcd does. All carried tests take minutes in each arrangement,
// so -short without -nightly runs only some of the tests, in three arrangements.
func TestCarried(t *testing.T) {
	if behind != "" {
		t.Skip("this process already runs one of the arrangements")
	}
	// Each arrangement runs a test on each core. The ten nightly arrangements leave no room for other tests.
	if !includesNightly() {
		t.Parallel()
	}
	carry(t, "", "etch,etch,etch", plusNightly(carriedTables, carriedClients...))
	carry(t, "grpc-proxy", "etch", plusNightly(carriedTables, carriedClients...))
	if !includesNightly() {
		carry(t, "replica", "etch", []string{"TestTablePut", "TestTableLease", "TestTableAuth", "TestTableWatchLive", "TestJSONAsAUser"})
		return
	}
	carry(t, "", "etch,etcd,etcd", carried)
	carry(t, "", "etch,etch,etcd", carried)
	carry(t, "grpc-proxy", "etch,etch,etch", carried)
	// The gateway does not parse messages, so the tables would add nothing.
	carry(t, "gateway", "etch", carriedClients)
	carry(t, "gateway", "etch,etch,etch", carriedClients)
	carry(t, "replica", "etch", slices.Concat(carried, []string{"TestPermissionMatrix"}))
	carry(t, "replica", "etch,etch,etch", carried)
	carry(t, "replica", "etch,etcd,etcd", carried)
}

// carry runs the listed tests in a child process, with these members in etch's place.
func carry(t *testing.T, between, members string, list []string) {
	t.Run(between+"/"+members, func(t *testing.T) {
		t.Parallel()
		run := "^(" + strings.Join(list, "|") + ")$"
		cmd := exec.Command(os.Args[0], "-test.run", run, "-test.timeout=20m", "-test.count=1", "-test.v")
		cmd.Env = append(os.Environ(), "INTEROP_BEHIND="+members, "INTEROP_BETWEEN="+between)
		cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGTERM}
		out, err := cmd.CombinedOutput()
		reportChild(t, string(out), err)
	})
}

// putBehind has a server that has not been started yet stand behind a frontend,
// with two members more where it stands in for a cluster.
func (s *Server) putBehind(t testing.TB) {
	t.Helper()
	programs := strings.Split(behind, ",")
	if between == "replica" {
		s.becomeReplica(t, programs)
		return
	}
	s.Program = programs[0]
	if inCluster() {
		s.gather(t, programs[1:])
	}
	if between == "" {
		return
	}
	list := []string{s.own()}
	for _, other := range s.others {
		list = append(list, other.own())
	}
	endpoints := strings.Join(list, ",")
	if between == "gateway" {
		s.front = startGateway(t, endpoints)
		return
	}
	s.front = startGrpcProxy(t, "--endpoints", endpoints, "--advertise-client-url", "")
}

// gather makes a server the first of a cluster with these programs.
func (s *Server) gather(t testing.TB, programs []string) {
	t.Helper()
	members := []*Server{s}
	for _, program := range programs {
		other := &Server{Program: program, Dir: fmt.Sprint(t.TempDir(), "/data"), Port: freePort(t)}
		s.others = append(s.others, other)
		members = append(members, other)
	}
	var cluster []string
	for i := range members {
		cluster = append(cluster, fmt.Sprintf("m%d=http://127.0.0.1:%d", i, freePort(t)))
	}
	for i, member := range members {
		name, peer, _ := strings.Cut(cluster[i], "=")
		member.Member = []string{
			"--name=" + name, "--listen-peer-urls=" + peer, "--initial-advertise-peer-urls=" + peer,
			"--initial-cluster=" + strings.Join(cluster, ","),
		}
	}
}

// dialAll connects with every member of a cluster.
func (s *Server) dialAll(t testing.TB) {
	t.Helper()
	if s.others == nil || s.conns != nil {
		return
	}
	for _, member := range append(slices.Clone(s.others), s) {
		s.conns = append(s.conns, dialAt(t, member.own()))
	}
}

// hasVersions says whether all members of a cluster have written down its version.
func (s *Server) hasVersions() bool {
	for _, conn := range s.conns {
		ctx, cancel := context.WithTimeout(context.Background(), patience/3)
		r, err := pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{})
		cancel()
		if err != nil || r.StorageVersion != "3.7.0" {
			return false
		}
	}
	return true
}

// level waits until every member of a cluster has heard of all that was
// answered, so that each says the same.
func (s *Server) level() {
	var all sync.WaitGroup
	for _, conn := range s.conns {
		all.Go(func() {
			ctx, cancel := context.WithTimeout(context.Background(), patience/3)
			defer cancel()
			for ctx.Err() == nil {
				_, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte("\x00")})
				// A member that wants to know who asks has caught up all the same.
				if code := status.Code(err); code == codes.OK || code == codes.InvalidArgument {
					return
				}
				time.Sleep(20 * time.Millisecond)
			}
		})
	}
	all.Wait()
}

// clusterIDs are the marks of a cluster in its answers, in each form that they are printed in.
var clusterIDs = regexp.MustCompile(`"(cluster_id|member_id|raft_term|ClusterID|MemberID|RaftTerm)"( : [0-9]+\n|:"?[0-9]+"?,?)`)

// oneCluster takes out of an answer what a cluster of three cannot have in
// common with the single server that it is compared with.
func oneCluster(out string) string {
	if !inCluster() {
		return out
	}
	return strings.ReplaceAll(clusterIDs.ReplaceAllString(out, ""), ",}", "}")
}
