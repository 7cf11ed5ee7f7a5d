package cluster

// Read replicas whose source fails, or whose data is no longer the cluster's.

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// watchWithoutResume watches a key on one stream, whose end clientv3 would hide. The result waits for a value.
func watchWithoutResume(t *testing.T, s *harness.Server, key string) (await func(value string) error) {
	ctx, cancel := context.WithTimeout(t.Context(), 3*harness.Patience)
	t.Cleanup(cancel)
	stream := harness.OK[pb.Watch_WatchClient](t)(pb.NewWatchClient(harness.Dial(t, s)).Watch(ctx))
	harness.Fine(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: harness.Wreq(key, "", 0)}}))
	harness.OK[*pb.WatchResponse](t)(stream.Recv())
	return func(value string) error {
		for {
			r, err := stream.Recv()
			if ctx.Err() != nil {
				t.Fatalf("the watch has neither shown %q nor ended", value)
			}
			if err != nil || len(r.Events) > 0 && string(r.Events[len(r.Events)-1].Kv.Value) == value {
				return err
			}
		}
	}
}

// The ports pass from a stand-in to the member at about the time of that line.
func TestReplicaServesRightAfterItsReadyLine(t *testing.T) {
	t.Parallel()
	r := harness.NewReplica(t, "r", harness.RunSources(t, 1).Peers)
	for range 15 {
		r.Start(t)
		watchWithoutResume(t, r.Server, "key")
		r.Stop(t, syscall.SIGKILL)
	}
}

func TestReplicaChangesItsSource(t *testing.T) {
	t.Parallel()
	c := harness.RunSources(t, 3)
	parent := harness.StartReplica(t, "parent", c.Peers)
	child := harness.StartReplica(t, "child", []string{parent.Feed})
	replicas := &harness.Cluster{Members: []*harness.Server{parent.Server, child.Server}, Pace: 200 * time.Millisecond}
	load, client := replicas.StartTraffic(t, true), harness.NewClient(t, child.Server)
	await := watchWithoutResume(t, child.Server, "fault")
	for _, signal := range []syscall.Signal{syscall.SIGTERM, syscall.SIGKILL, syscall.SIGSTOP} {
		at := c.Feeder(t)
		source := c.Members[at]
		if signal == syscall.SIGSTOP {
			source.Pause(t)
		} else {
			source.Stop(t, signal)
		}
		c.Feeder(t, at)
		harness.PutValue(t, client, "fault", signal.String())
		harness.Fine(t, await(signal.String()))
		if signal != syscall.SIGSTOP {
			source.Start(t)
		}
	}
	load.End(t, replicas)
	parent.HasCopied(t, 1)
	child.HasCopied(t, 1)
}

func TestReplicaWithoutALeader(t *testing.T) {
	t.Parallel()
	for name, members := range map[string]int{"no source": 1, "no quorum": 2} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := harness.RunSources(t, members)
			r := harness.StartReplica(t, "r", c.Peers[:1])
			client := harness.NewClient(t, r.Server)
			harness.PutValue(t, client, "key", "before")
			await := watchWithoutResume(t, r.Server, "key")
			strict := client.Watch(clientv3.WithRequireLeader(harness.Timeout()), "key", clientv3.WithCreatedNotify())
			<-strict
			givesUp := func(op clientv3.Op) {
				ctx, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
				defer cancel()
				if _, err := client.Do(ctx, op); err == nil {
					t.Errorf("a call for %q has succeeded without a leader", op.KeyBytes())
				}
			}

			c.Members[members-1].Stop(t, syscall.SIGKILL)
			r.Says(t, "left a source")
			givesUp(clientv3.OpPut("given up", "at once"))
			if end := <-strict; !errors.Is(end.Err(), rpctypes.ErrNoLeader) {
				t.Errorf("the watch that requires a leader: %v", end.Err())
			}
			r.IsUnready(t, "no source")
			givesUp(clientv3.OpPut("given up", "later"))
			givesUp(clientv3.OpGet("key"))
			harness.ReadsValue(t, client, "key", "before", clientv3.WithSerializable())
			harness.Until(t, "the lag grows", harness.Holds(func() bool { return r.MetricSum(t, "etch_replica_lag_milliseconds") > 3000 }))

			c.Members[members-1].Start(t)
			harness.AwaitPageCode(t, r.Server, "/readyz", 200)
			harness.PutValue(t, client, "key", "after")
			harness.Fine(t, await("after"))
			harness.ReadsValue(t, client, "given up", "")
			r.HasCopied(t, 1)
		})
	}
}

// The replica is paused while its source gets other data, so that the source's log can grow beyond its own.
func TestReplicaTakesANewCopy(t *testing.T) {
	t.Parallel()
	restore := func(t *testing.T, c *harness.Cluster, backup, token string, flags ...string) {
		c.Members[0].Wipe(t)
		harness.RestoreTo(t, backup, c.Members[0].Dir, append(flags, "--name="+c.Name(0), "--initial-cluster="+c.Initial(0),
			"--initial-advertise-peer-urls="+c.Peers[0], "--initial-cluster-token="+token)...)
	}
	// runAhead makes the stopped source drop the entry at the replica's index.
	runAhead := func(t *testing.T, c *harness.Cluster, key string) {
		source := c.Members[0]
		source.Own = append(source.Own, "--snapshot-count=5", "--snapshot-catchup-entries=2")
		source.Start(t)
		client := c.Client(t)
		for i := range 60 {
			harness.PutValue(t, client, key, fmt.Sprint("missed ", i))
		}
		source.Stop(t, syscall.SIGTERM)
	}
	restoreSame := func(t *testing.T, c *harness.Cluster, backup string) { restore(t, c, backup, c.Token) }
	for _, row := range []struct {
		name, cause, value string
		writes             int
		change             func(t *testing.T, c *harness.Cluster, backup string)
	}{
		{"restored", "restored or replaced", "backed up", 0, restoreSame},
		{"restored and ahead", "", "backed up", 20, restoreSame},
		{"replaced", "restored or replaced", "backed up", 0, func(t *testing.T, c *harness.Cluster, backup string) { restore(t, c, backup, "other") }},
		{"wiped and ahead", "", "", 20, func(t *testing.T, c *harness.Cluster, _ string) { c.Members[0].Wipe(t) }},
		{"another digest", "differs", "forged", 0, func(t *testing.T, c *harness.Cluster, _ string) { harness.Falsify(t, c.Members[0], "latest", "forged") }},
		{"restored with a raised revision, and far ahead", "restored or replaced", "backed up", 0, func(t *testing.T, c *harness.Cluster, backup string) {
			restore(t, c, backup, c.Token, "--bump-revision=1000000000", "--mark-compacted")
			runAhead(t, c, "other")
		}},
		{"behind", "behind the entries", "missed 59", 0, func(t *testing.T, c *harness.Cluster, _ string) { runAhead(t, c, "key") }},
	} {
		t.Run(row.name, func(t *testing.T) {
			t.Parallel()
			c, backup := harness.RunSources(t, 1), filepath.Join(t.TempDir(), "backup.db")
			parent := harness.StartReplica(t, "parent", c.Peers)
			child := harness.StartReplica(t, "child", []string{parent.Feed})
			client := harness.NewClient(t, child.Server)
			harness.PutValue(t, client, "key", "backed up")
			harness.SaveSnapshot(t, child.Server, backup)
			harness.PutValue(t, client, "key", "latest")
			await := watchWithoutResume(t, child.Server, "end")

			parent.Pause(t)
			c.Members[0].Stop(t, syscall.SIGTERM)
			row.change(t, c, backup)
			c.Start(t)
			voter := c.Client(t)
			for range row.writes {
				harness.PutValue(t, voter, "other", "x")
			}
			// Calls that still wait must not keep the old database open.
			waiting := pb.NewKVClient(harness.Dial(t, child.Server))
			go waiting.Range(harness.Timeout(), harness.Rng("key", ""))
			go waiting.DeleteRange(harness.Timeout(), harness.Del("absent", ""))
			harness.Fine(t, parent.Cmd.Process.Signal(syscall.SIGCONT))

			parent.Says(t, "discarding the replica's data", row.cause)
			harness.PutValue(t, voter, "end", "yes")
			if await("yes") == nil {
				t.Error("a watch has gone on with other data")
			}
			harness.ReadsValue(t, client, "key", row.value)
			(&harness.Cluster{Members: []*harness.Server{c.Members[0], parent.Server, child.Server}}).Agree(t)
			parent.HasCopied(t, 2)
			child.HasCopied(t, 2)
			if row.name == "behind" {
				if parent.KeptFiles(t) != nil {
					t.Error("the replica has kept data that the cluster has too")
				}
			} else {
				parent.HasKept(t, "key", "latest")
			}
		})
	}
}

// The replica has a write that the only surviving member has missed.
func TestReplicaInARecovery(t *testing.T) {
	t.Parallel()
	c := harness.RunAutoCluster(t, 3, "--replica-feed=any-peer")
	r := harness.StartReplica(t, "r", c.Peers)
	c.Members[0].Stop(t, syscall.SIGTERM)
	revision := harness.PutValue(t, harness.NewClient(t, r.Server), "key", "latest")
	c.Members[1].Stop(t, syscall.SIGKILL)
	c.Members[2].Stop(t, syscall.SIGKILL)
	c.Launch(t, 0)
	var code []string
	namesReplica := func() error {
		plan, _, _ := harness.ClusterCommand(t, "recover", "--peer-url", c.Peers[0])
		plan = strings.Join(strings.Fields(plan), " ")
		code = regexp.MustCompile(`--confirm \w+`).FindAllString(plan, 1)
		if code == nil || !strings.Contains(plan, fmt.Sprintf("r (revision %d). To keep the newer writes", revision)) {
			return errors.New(plan)
		}
		return nil
	}
	harness.Until(t, "the plan names the replica", namesReplica)
	r.Stop(t, syscall.SIGTERM)
	c.Members[0].Stop(t, syscall.SIGKILL)
	r.Launch(t)
	c.Launch(t, 0)
	harness.Until(t, "the plan names the restarted replica", namesReplica)
	harness.ClusterPrints(t, c, 0, "Recovered", append([]string{"recover", "--peer-url", c.Peers[0]}, strings.Fields(code[0])...)...)
	r.HasKept(t, "key", "latest")
	harness.Until(t, "the status names the file", func() error {
		if status, _, _ := harness.ClusterCommand(t, "status", "--peer-url", c.Peers[0]); !strings.Contains(status, r.KeptFiles(t)[0]) {
			return errors.New(status)
		}
		return nil
	})
}

// The link is so slow that no copy ends, and the source keeps 8 MiB of writes for a replica.
func TestReplicaExplainsAFailedCopy(t *testing.T) {
	t.Parallel()
	c := harness.RunSources(t, 1, "--memory-limit=64MiB")
	client, value := c.Client(t), strings.Repeat("x", 500_000)
	for i := range 20 {
		harness.PutValue(t, client, fmt.Sprint("key", i), value)
	}
	link := harness.SlowLink{Listen: fmt.Sprint("127.0.0.1:", harness.FreePort(t)), Target: strings.TrimPrefix(c.Peers[0], "http://"), Rate: 150_000}
	link.Start(t)
	r := harness.NewReplica(t, "r", []string{"http://" + link.Listen})
	r.Launch(t)
	r.IsUnready(t, "copies the database")
	harness.Until(t, "the copy is counted", harness.Holds(func() bool { return r.MetricSum(t, "etch_replica_copies_total") == 1 }))
	for range 20 {
		harness.PutValue(t, client, "busy", value)
	}
	r.IsUnready(t, "attempt 1 has failed: the writes during the copy exceeded")
	harness.ClusterPrints(t, c, 0, "--memory-limit", "status", "--peer-url", c.Peers[0])
	harness.Until(t, "the second copy is counted", harness.Holds(func() bool { return r.MetricSum(t, "etch_replica_copies_total") == 2 }))
}

func TestReplicaWithDamage(t *testing.T) {
	t.Parallel()
	c := harness.RunSources(t, 1, "--scrub-interval=1s")
	harness.PutPrecious(t, c.Client(t))
	r := harness.StartReplica(t, "r", c.Peers, "--scrub-interval=1s")
	harness.SpoilPrecious(t, r.Files(), false)
	r.Says(t, "discarding the replica's data", "damaged")
	harness.ReadsValue(t, harness.NewClient(t, r.Server), "k/precious", harness.PreciousValue)
	r.HasCopied(t, 2)
	if alarms := harness.OK[*clientv3.AlarmResponse](t)(c.Client(t).AlarmList(harness.Timeout())).Alarms; len(alarms) > 0 {
		t.Errorf("the cluster has alarms: %v", alarms)
	}
	harness.SpoilPrecious(t, c.Members[0], false)
	r.IsUnready(t, "its data is damaged")
}

func TestReplicaOfTwoClusters(t *testing.T) {
	t.Parallel()
	ours, other := harness.RunSources(t, 1), harness.RunSources(t, 1)
	harness.PutValue(t, ours.Client(t), "cluster", "ours")
	r := harness.NewReplica(t, "r", []string{ours.Peers[0], other.Peers[0]})
	r.Launch(t)
	r.IsUnready(t, "and another source is not")
	other.Members[0].Stop(t, syscall.SIGKILL)
	// The one that is silent may be the right one.
	r.IsUnready(t, "connection refused")
	r.IsUnready(t, "and another source is not")
	r.Stop(t, syscall.SIGKILL)
	r.Launch(t)
	client := harness.NewClient(t, r.Server)
	harness.ReadsValue(t, client, "cluster", "ours")

	other.Start(t)
	ours.Members[0].Stop(t, syscall.SIGKILL)
	r.IsUnready(t, "restart the replica to follow that one")
	harness.ReadsValue(t, client, "cluster", "ours", clientv3.WithSerializable())
}

func TestReplicasInACircle(t *testing.T) {
	t.Parallel()
	c := harness.NewSources(t, 1)
	a := harness.NewReplica(t, "a", nil)
	b := harness.NewReplica(t, "b", []string{a.Feed})
	a.SetFlag("replica-of", b.Feed+","+c.Peers[0])
	a.Launch(t)
	b.Launch(t)
	// In the second round both have data, and a leader to tell each other of.
	for _, round := range []string{"first", "second"} {
		a.IsUnready(t, "circle")
		b.IsUnready(t, "no source")
		c.Start(t)
		harness.PutValue(t, c.Client(t), "round", round)
		harness.ReadsValue(t, harness.NewClient(t, b.Server), "round", round)
		c.Members[0].Stop(t, syscall.SIGKILL)
	}
}

func TestReplicaThatIsSilentIsDropped(t *testing.T) {
	harness.SkipUnlessNightly(t, "it waits for 30 s")
	t.Parallel()
	c := harness.RunSources(t, 1)
	r := harness.StartReplica(t, "r", c.Peers)
	r.Pause(t)
	harness.PutValue(t, c.Client(t), "key", "meanwhile")
	c.Members[0].Says(t, "a replica has disconnected")
	harness.Until(t, "the feed ends", harness.Holds(func() bool { return c.Members[0].MetricSum(t, "etch_replica_feeds") == 0 }))
	harness.Fine(t, r.Cmd.Process.Signal(syscall.SIGCONT))
	harness.ReadsValue(t, harness.NewClient(t, r.Server), "key", "meanwhile")
}
