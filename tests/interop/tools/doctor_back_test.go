package tools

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

	"etch.test/interop/harness"
)

// runLatest starts three members of etch, and waits until they have applied the version 3.7. The members write that
// version and later changes to their databases only on request, or when they stop cleanly.
func runLatest(t *testing.T) *harness.Cluster {
	// The long timeout keeps a leader without followers in office until it has logged a request.
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"}, "--election-timeout=3000", "--backend-batch-interval=1h")
	awaitLatest(c, t)
	return c
}

func awaitLatest(c *harness.Cluster, t *testing.T) {
	for _, s := range c.Members {
		harness.AwaitStatus(t, harness.Connect(t, s), func(s *pb.StatusResponse) bool { return s.StorageVersion == "3.7.0" })
	}
}

// lowerAll repairs all members, and starts the older etcd on them.
func lowerAll(c *harness.Cluster, t *testing.T, release string) {
	for _, s := range c.Members {
		if d, exit := harness.Doctor(t, s.Dir, "--target", release, "--repair", "--yes"); exit != 0 {
			t.Fatalf("exit code %d, %+v", exit, d)
		}
		s.Program = harness.OldEtcd(t, release)
	}
	c.Start(t)
}

// TestDoctorLowersStoppedCluster: the last member's log has a write that no quorum has committed. After a kill, all logs
// also have acknowledged writes that the databases lack.
func TestDoctorLowersStoppedCluster(t *testing.T) {
	t.Parallel()
	type row struct {
		release string
		signal  syscall.Signal
	}
	for _, r := range harness.PlusNightly([]row{{"3.5", syscall.SIGKILL}, {"3.6", syscall.SIGTERM}}, row{"3.5", syscall.SIGTERM}, row{"3.6", syscall.SIGKILL}) {
		t.Run(fmt.Sprint(r.release, " ", r.signal), func(t *testing.T) {
			t.Parallel()
			harness.OldEtcd(t, r.release)
			c := runLatest(t)
			for _, s := range c.Members {
				// A defragmentation writes the version to the database.
				harness.OK[*clientv3.DefragmentResponse](t)(harness.NewClient(t, s).Defragment(harness.Timeout(), s.OwnEndpoint()))
			}
			c.Lead(t, 2)
			client := harness.NewClient(t, c.Members[2])
			lease := harness.OK[*clientv3.LeaseGrantResponse](t)(client.Grant(harness.Timeout(), 1000)).ID
			const writes = 50
			for i := range writes {
				harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), fmt.Sprint("k", i), "v", clientv3.WithLease(lease)))
			}
			c.Members[0].Stop(t, r.signal)
			c.Members[1].Stop(t, r.signal)
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			if _, err := client.Put(ctx, "without a quorum", "v"); err == nil {
				t.Fatal("a single member has committed a write")
			}
			c.Members[2].Stop(t, r.signal)

			lowerAll(c, t, r.release)
			for _, s := range c.Members {
				got := harness.OK[*clientv3.GetResponse](t)(harness.NewClient(t, s).Get(harness.Timeout(), "k", clientv3.WithPrefix()))
				if len(got.Kvs) != writes || got.Kvs[writes-1].Lease != int64(lease) {
					t.Errorf("%d of %d acknowledged keys, or not with their lease", len(got.Kvs), writes)
				}
			}
			harness.PutAll(t, c.Client(t), "after=the repair")
			c.Agree(t)
		})
	}
}

// TestDoctorWaitsForVersionChange follows the advice for a member that was killed before its database had the cluster
// version, after the other members have been repaired.
func TestDoctorWaitsForVersionChange(t *testing.T) {
	t.Parallel()
	harness.OldEtcd(t, "3.5")
	c := runLatest(t)
	harness.PutAll(t, c.Client(t), "before=the repair")
	last := c.Members[2]
	last.Stop(t, syscall.SIGKILL)
	for _, s := range c.Members[:2] {
		s.Stop(t, syscall.SIGTERM)
		harness.Doctor(t, s.Dir, "--target=3.5", "--repair", "--yes")
	}
	(&patient{Server: last}).found(t, "3.5", "version-change-pending", "error")
	out, err := exec.Command(harness.Programs["etch"], "utl", "doctor", last.Dir, "--target=3.5", "--repair", "--yes").CombinedOutput()
	if err == nil || !strings.Contains(string(out), "start all members") {
		t.Fatalf("%v: %s", err, out)
	}

	c.Start(t)
	// The advice allows a minute for this. A repaired leader raises the version again.
	c.Lead(t, 0)
	awaitLatest(c, t)
	harness.PutAll(t, c.Client(t), "between=the repairs")
	c.Agree(t)
	for _, s := range c.Members {
		s.Stop(t, syscall.SIGTERM)
	}
	lowerAll(c, t, "3.5")
	if got := harness.OK[*clientv3.GetResponse](t)(c.Client(t).Get(harness.Timeout(), "be", clientv3.WithPrefix())); len(got.Kvs) != 2 {
		t.Errorf("the keys are %v", got.Kvs)
	}
	c.Agree(t)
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
	for _, release := range harness.PlusNightly([]string{"3.6"}, "3.5", "3.7") {
		t.Run(release, func(t *testing.T) {
			t.Parallel()
			program := "etcd"
			if release != "3.7" {
				program = harness.OldEtcd(t, release)
			}
			s := harness.StartServer(t, program)
			s.Stop(t, syscall.SIGTERM)
			for _, setting := range slices.Concat(keys, variables) {
				url := "http://" + s.OwnEndpoint()
				var path string
				if strings.HasPrefix(setting, "ETCD_") {
					s.Own, s.Env = []string{}, []string{
						"ETCD_DATA_DIR=" + s.Dir, "ETCD_LISTEN_CLIENT_URLS=" + url, "ETCD_ADVERTISE_CLIENT_URLS=" + url,
						"ETCD_LISTEN_PEER_URLS=http://127.0.0.1:0", "ETCD_HEARTBEAT_INTERVAL=10", "ETCD_ELECTION_TIMEOUT=50", setting,
					}
					path = harness.File(t, t.TempDir(), "etcd.env", strings.Join(s.Env, "\n"))
				} else {
					path = harness.File(t, t.TempDir(), "etcd.yaml", fmt.Sprintf("data-dir: %s\nlisten-client-urls: %s\nadvertise-client-urls: %[2]s\n"+
						"listen-peer-urls: http://127.0.0.1:0\nheartbeat-interval: 10\nelection-timeout: 50\n%s\n", s.Dir, url, setting))
					s.Own, s.Env = []string{"--config-file=" + path}, nil
				}
				d, exit := harness.Doctor(t, s.Dir, "--target", release, "--config-file", path)
				s.Launch(t)
				if err := s.AwaitReady(); (err != nil) != (exit == 3) {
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
	one, other := harness.RunCluster(t, []string{"etch"}).Members[0], harness.RunCluster(t, []string{"etcd"}).Members[0]
	out, err := exec.Command(harness.Programs["etch"], "ctl", "member", "status", "--endpoints="+one.OwnEndpoint()+","+other.OwnEndpoint()).CombinedOutput()
	if err == nil || !strings.Contains(string(out), "answered where cluster") {
		t.Errorf("%v: %s", err, out)
	}
}
