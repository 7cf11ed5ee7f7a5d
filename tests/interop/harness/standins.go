package harness

// What takes the place of a single etch while TestCarried runs: a cluster, a proxy or a replica.

import (
	"context"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Behind names the programs of the members that stand in for a single etch, with
// commas, and between the frontend of etch's before them, if there is one.
var (
	Behind  = os.Getenv("INTEROP_BEHIND")
	Between = os.Getenv("INTEROP_BETWEEN")
)

// InCluster says whether what stands in for etch is a cluster of three, or a replica, which answers as a follower does.
func InCluster() bool { return strings.Contains(Behind, ",") || Between == "replica" }

// OfOne are the steps whose answers tell how many members there are, and which of them answers: a cluster of three
// cannot give those of the single server that it is compared with. Where all keys are deleted, a hash also tells how far
// the member has got with a compaction.
var OfOne = regexp.MustCompile(`Cluster/Member(List|Add|Update)|Maintenance/HashKV/empty|/v3/cluster/member/list|/v3/maintenance/transfer-leadership|` +
	`etcdctl .*(member list|endpoint status|move-leader|-w protobuf)`)

// putBehind has a server that has not been started yet stand behind a frontend,
// with two members more where it stands in for a cluster.
func (s *Server) putBehind(t testing.TB) {
	t.Helper()
	programs := strings.Split(Behind, ",")
	if Between == "replica" {
		s.BecomeReplica(t, programs)
		return
	}
	s.Program = programs[0]
	if InCluster() {
		s.gather(t, programs[1:])
	}
	if Between == "" {
		return
	}
	list := []string{s.OwnEndpoint()}
	for _, other := range s.others {
		list = append(list, other.OwnEndpoint())
	}
	endpoints := strings.Join(list, ",")
	if Between == "gateway" {
		s.Front = StartGateway(t, endpoints)
		return
	}
	s.Front = StartGrpcProxy(t, "--endpoints", endpoints, "--advertise-client-url", "")
}

// gather makes a server the first of a cluster with these programs.
func (s *Server) gather(t testing.TB, programs []string) {
	t.Helper()
	members := []*Server{s}
	for _, program := range programs {
		other := &Server{Program: program, Dir: fmt.Sprint(t.TempDir(), "/data"), Port: FreePort(t)}
		s.others = append(s.others, other)
		members = append(members, other)
	}
	var cluster []string
	for i := range members {
		cluster = append(cluster, fmt.Sprintf("m%d=http://127.0.0.1:%d", i, FreePort(t)))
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
		s.conns = append(s.conns, DialAt(t, member.OwnEndpoint()))
	}
}

// hasVersions says whether all members of a cluster have written down its version.
func (s *Server) hasVersions() bool {
	for _, conn := range s.conns {
		ctx, cancel := context.WithTimeout(context.Background(), Patience/3)
		r, err := pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{})
		cancel()
		if err != nil || r.StorageVersion != "3.7.0" {
			return false
		}
	}
	return true
}

// Level waits until every member of a cluster has heard of all that was
// answered, so that each says the same.
func (s *Server) Level() {
	var all sync.WaitGroup
	for _, conn := range s.conns {
		all.Go(func() {
			ctx, cancel := context.WithTimeout(context.Background(), Patience/3)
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
	if !InCluster() {
		return out
	}
	return strings.ReplaceAll(clusterIDs.ReplaceAllString(out, ""), ",}", "}")
}
