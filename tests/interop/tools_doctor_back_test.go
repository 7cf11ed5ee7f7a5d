package interop

// etchutl doctor on the way back from etch to etcd: a cluster that was stopped under load, and settings that only etch takes.

import (
	"context"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// runLatest starts three members of etch, and waits until they have applied the version 3.7. The members write that
// version and later changes to their databases only on request, or when they stop cleanly.
func runLatest(t *testing.T) *cluster {
	// The long timeout keeps a leader without followers in office until it has logged a request.
	c := runCluster(t, []string{"etch", "etch", "etch"}, "--election-timeout=3000", "--backend-batch-interval=1h")
	c.awaitLatest(t)
	return c
}

func (c *cluster) awaitLatest(t *testing.T) {
	for _, s := range c.members {
		awaitStatus(t, connect(t, s), func(s *pb.StatusResponse) bool { return s.StorageVersion == "3.7.0" })
	}
}

// lowerAll repairs all members, and starts the older etcd on them.
func (c *cluster) lowerAll(t *testing.T, release string) {
	for _, s := range c.members {
		if d, exit := doctor(t, s.Dir, "--target", release, "--repair", "--yes"); exit != 0 {
			t.Fatalf("exit code %d, %+v", exit, d)
		}
		s.Program = oldEtcd(t, release)
	}
	c.start(t)
}

// TestDoctorLowersStoppedCluster: the last member's log has a write that no quorum has committed. After a kill, all logs
// also have acknowledged writes that the databases lack.
func TestDoctorLowersStoppedCluster(t *testing.T) {
	t.Parallel()
	type row struct {
		release string
		signal  syscall.Signal
	}
	for _, r := range plusNightly([]row{{"3.5", syscall.SIGKILL}, {"3.6", syscall.SIGTERM}}, row{"3.5", syscall.SIGTERM}, row{"3.6", syscall.SIGKILL}) {
		t.Run(fmt.Sprint(r.release, " ", r.signal), func(t *testing.T) {
			t.Parallel()
			oldEtcd(t, r.release)
			c := runLatest(t)
			for _, s := range c.members {
				// A defragmentation writes the version to the database.
				ok[*clientv3.DefragmentResponse](t)(newClient(t, s).Defragment(timeout(), s.own()))
			}
			c.lead(t, 2)
			client := newClient(t, c.members[2])
			lease := ok[*clientv3.LeaseGrantResponse](t)(client.Grant(timeout(), 1000)).ID
			const writes = 50
			for i := range writes {
				ok[*clientv3.PutResponse](t)(client.Put(timeout(), fmt.Sprint("k", i), "v", clientv3.WithLease(lease)))
			}
			c.members[0].Stop(t, r.signal)
			c.members[1].Stop(t, r.signal)
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			if _, err := client.Put(ctx, "without a quorum", "v"); err == nil {
				t.Fatal("a single member has committed a write")
			}
			c.members[2].Stop(t, r.signal)

			c.lowerAll(t, r.release)
			for _, s := range c.members {
				got := ok[*clientv3.GetResponse](t)(newClient(t, s).Get(timeout(), "k", clientv3.WithPrefix()))
				if len(got.Kvs) != writes || got.Kvs[writes-1].Lease != int64(lease) {
					t.Errorf("%d of %d acknowledged keys, or not with their lease", len(got.Kvs), writes)
				}
			}
			putAll(t, c.client(t), "after=the repair")
			c.agree(t)
		})
	}
}

// TestDoctorWaitsForVersionChange follows the advice for a member that was killed before its database had the cluster
// version, after the other members have been repaired.
func TestDoctorWaitsForVersionChange(t *testing.T) {
	t.Parallel()
	oldEtcd(t, "3.5")
	c := runLatest(t)
	putAll(t, c.client(t), "before=the repair")
	last := c.members[2]
	last.Stop(t, syscall.SIGKILL)
	for _, s := range c.members[:2] {
		s.Stop(t, syscall.SIGTERM)
		doctor(t, s.Dir, "--target=3.5", "--repair", "--yes")
	}
	(&patient{Server: last}).found(t, "3.5", "version-change-pending", "error")
	out, err := exec.Command(programs["etch"], "utl", "doctor", last.Dir, "--target=3.5", "--repair", "--yes").CombinedOutput()
	if err == nil || !strings.Contains(string(out), "start all members") {
		t.Fatalf("%v: %s", err, out)
	}

	c.start(t)
	// The advice allows a minute for this. A repaired leader raises the version again.
	c.lead(t, 0)
	c.awaitLatest(t)
	putAll(t, c.client(t), "between=the repairs")
	c.agree(t)
	for _, s := range c.members {
		s.Stop(t, syscall.SIGTERM)
	}
	c.lowerAll(t, "3.5")
	if got := ok[*clientv3.GetResponse](t)(c.client(t).Get(timeout(), "be", clientv3.WithPrefix())); len(got.Kvs) != 2 {
		t.Errorf("the keys are %v", got.Kvs)
	}
	c.agree(t)
}

// TestDoctorSettingsOfEtch: doctor reports an error for exactly those settings with which the real etcd does not start.
func TestDoctorSettingsOfEtch(t *testing.T) {
	t.Parallel()
	keys := []string{
		"max-wals: 3", `max-wals: "3"`, "pre-vote: yes", `pre-vote: "true"`, "pre-vote: 1",
		"backend-batch-interval: 100ms", "backend-batch-interval: 100000000", "corrupt-check-time: 1h",
		"experimental-corrupt-check-time: 1h", "quota-backend-bytes: 2GiB", "bootstrap-defrag-threshold-megabytes: 1GiB",
		"auto-compaction-retention: 1", `auto-compaction-retention: "1"`, "auto-compaction-retention: 1h",
		"cors: ['http://a']", "host-whitelist: [a]", "host-whitelist: a", "log-outputs: stderr", "log-outputs: [stderr]",
		"cipher-suites: TLS_AES_128_GCM_SHA256", "peer-transport-security: {allowed-cn: a}", "peer-transport-security: {allowed-cn: [a]}",
		"discovery-config: {client: {dial-timeout: 2s}}", "feature-gates: FastLeaseKeepAlive=true", "drain-timeout: 20s",
		"compaction-batch-limit: 5\nexperimental-compaction-batch-limit: 5",
		"feature-gates: InitialCorruptCheck=true\nexperimental-initial-corrupt-check: true",
	}
	variables := []string{
		"ETCD_DRAIN_TIMEOUT=20s", "ETCD_QUOTA_BACKEND_BYTES=2GiB", "ETCD_ADVERTISE_CLIENT_URLS=",
		"ETCD_LISTEN_CLIENT_URLS=https://127.0.0.1:0", "ETCD_LISTEN_PEER_URLS=https://127.0.0.1:0",
		"ETCD_ADVERTISE_CLIENT_URLS=http://[127.0.0.1]:2379",
	}
	for _, release := range plusNightly([]string{"3.6"}, "3.5", "3.7") {
		t.Run(release, func(t *testing.T) {
			t.Parallel()
			program := "etcd"
			if release != "3.7" {
				program = oldEtcd(t, release)
			}
			s := startServer(t, program)
			s.Stop(t, syscall.SIGTERM)
			for _, setting := range slices.Concat(keys, variables) {
				url := "http://" + s.own()
				var path string
				if strings.HasPrefix(setting, "ETCD_") {
					s.Own, s.Env = []string{}, []string{
						"ETCD_DATA_DIR=" + s.Dir, "ETCD_LISTEN_CLIENT_URLS=" + url, "ETCD_ADVERTISE_CLIENT_URLS=" + url,
						"ETCD_LISTEN_PEER_URLS=http://127.0.0.1:0", "ETCD_HEARTBEAT_INTERVAL=10", "ETCD_ELECTION_TIMEOUT=50", setting,
					}
					path = file(t, t.TempDir(), "etcd.env", strings.Join(s.Env, "\n"))
				} else {
					path = file(t, t.TempDir(), "etcd.yaml", fmt.Sprintf("data-dir: %s\nlisten-client-urls: %s\nadvertise-client-urls: %[2]s\n"+
						"listen-peer-urls: http://127.0.0.1:0\nheartbeat-interval: 10\nelection-timeout: 50\n%s\n", s.Dir, url, setting))
					s.Own, s.Env = []string{"--config-file=" + path}, nil
				}
				d, exit := doctor(t, s.Dir, "--target", release, "--config-file", path)
				s.Launch(t)
				if err := s.awaitReady(); (err != nil) != (exit == 3) {
					t.Errorf("%s: doctor exits with %d: %+v\netcd: %v\n%s", setting, exit, d, err, s.Log.Tail())
				}
				s.Stop(t, syscall.SIGKILL)
			}
		})
	}
}

// TestMemberStatusFindsOtherCluster: the command fails whichever of the endpoints gives the member list. Each list alone is
// in order.
func TestMemberStatusFindsOtherCluster(t *testing.T) {
	t.Parallel()
	one, other := runCluster(t, []string{"etch"}).members[0], runCluster(t, []string{"etcd"}).members[0]
	out, err := exec.Command(programs["etch"], "ctl", "member", "status", "--endpoints="+one.own()+","+other.own()).CombinedOutput()
	if err == nil || !strings.Contains(string(out), "answered where cluster") {
		t.Errorf("%v: %s", err, out)
	}
}
