package cluster

// Answers that etcd gives wrongly, by its own documentation. The sorted ranges are in the tables of the package api.

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"etch.test/interop/harness"
)

// A member that is cut off cannot know whether a lock is still held, or which leases exist.
func TestComparisonsAndLeaseListsNeedAQuorum(t *testing.T) {
	t.Parallel()
	c := harness.RunSources(t, 2)
	replica := harness.StartReplica(t, "replica", c.Peers[:1])
	proxy := harness.StartGrpcProxy(t, "--threads=1", "--endpoints", c.Members[0].OwnEndpoint())
	harness.PutAll(t, c.Client(t), "lock=mine")
	isOwner := []*pb.Compare{harness.CompareValue("lock", "", pb.Compare_EQUAL, "mine")}
	stale := harness.Rng("lock", "")
	stale.Serializable = true
	conns := map[string]*grpc.ClientConn{}
	for name, endpoint := range map[string]string{"member": c.Members[0].OwnEndpoint(), "replica": replica.OwnEndpoint(), "proxy": proxy.Addr} {
		conns[name] = harness.DialAt(t, endpoint)
		if !harness.OK[*pb.TxnResponse](t)(pb.NewKVClient(conns[name]).Txn(harness.Timeout(), harness.Txn(isOwner, nil, nil))).Succeeded {
			t.Errorf("the comparison at the %s has missed the put", name)
		}
	}

	c.Members[1].Stop(t, syscall.SIGKILL)
	var asked sync.WaitGroup
	for name, conn := range conns {
		kv := pb.NewKVClient(conn)
		harness.OK[*pb.TxnResponse](t)(kv.Txn(harness.Timeout(), harness.Txn(isOwner, harness.Ops(harness.OpRange(stale)), nil)))
		short, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		asked.Go(func() {
			if _, err := kv.Txn(short, harness.Txn(isOwner, nil, nil)); err == nil {
				t.Errorf("the %s compares without a quorum", name)
			}
		})
		asked.Go(func() {
			if _, err := pb.NewLeaseClient(conn).LeaseLeases(short, &pb.LeaseLeasesRequest{}); err == nil {
				t.Errorf("the %s lists leases without a quorum", name)
			}
		})
	}
	asked.Wait()
}

func TestWritesAtTheQuotaAreStoredOrRefused(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"}, "--quota-backend-bytes=1000000")
	client := c.Client(t)
	var refused sync.Map
	var writers sync.WaitGroup
	for writer := range 24 {
		writers.Go(func() {
			for i := range 100 {
				key := fmt.Sprint("k/", writer, "/", i)
				if _, err := client.Put(harness.Timeout(), key, strings.Repeat("x", 20_000)); errors.Is(err, rpctypes.ErrNoSpace) {
					refused.Store(key, true)
					return
				}
			}
			t.Error("the quota refuses no put")
		})
	}
	writers.Wait()
	for _, kv := range harness.OK[*clientv3.GetResponse](t)(client.Get(harness.Timeout(), "k/", clientv3.WithPrefix(), clientv3.WithKeysOnly())).Kvs {
		if _, is := refused.Load(string(kv.Key)); is {
			t.Errorf("%s is refused and stored", kv.Key)
		}
	}
	if len(harness.OK[*clientv3.AlarmResponse](t)(client.AlarmList(harness.Timeout())).Alarms) == 0 {
		t.Error("there is no alarm")
	}
}

// The corruption checks compare this hash (etcd's pull request 23018).
func TestCompactionAtZeroLeavesTheNewestHash(t *testing.T) {
	t.Parallel()
	s, client := harness.Etch(t)
	harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), 0, clientv3.WithCompactPhysical()))
	revision := harness.PutAll(t, client, "a=1")
	hash := func(at int64) uint32 {
		return harness.OK[*clientv3.HashKVResponse](t)(client.HashKV(harness.Timeout(), s.OwnEndpoint(), at)).Hash
	}
	if hash(0) != hash(revision) {
		t.Error("the hash at 0 is not that of the newest revision")
	}
}

func TestDisarmingForMemberZeroCoversAllMembers(t *testing.T) {
	t.Parallel()
	s, _ := harness.Etch(t)
	maintenance := pb.NewMaintenanceClient(harness.Dial(t, s))
	ask := func(action pb.AlarmRequest_AlarmAction, member uint64, kind pb.AlarmType) []*pb.AlarmMember {
		request := &pb.AlarmRequest{Action: action, MemberID: member, Alarm: kind}
		return harness.OK[*pb.AlarmResponse](t)(maintenance.Alarm(harness.Timeout(), request)).Alarms
	}
	for _, member := range []uint64{0, 5, 6} {
		ask(pb.AlarmRequest_ACTIVATE, member, pb.AlarmType_NOSPACE)
	}
	ask(pb.AlarmRequest_ACTIVATE, 5, pb.AlarmType_CORRUPT)
	if disarmed := ask(pb.AlarmRequest_DEACTIVATE, 0, pb.AlarmType_NOSPACE); len(disarmed) != 3 {
		t.Errorf("disarmed: %v", disarmed)
	}
	if left := ask(pb.AlarmRequest_GET, 0, pb.AlarmType_NONE); len(left) != 1 || left[0].Alarm != pb.AlarmType_CORRUPT {
		t.Errorf("left: %v", left)
	}
}
