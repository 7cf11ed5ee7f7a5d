package interop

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
)

// watchWithoutResume watches a key on one stream, whose end clientv3 would hide. The result waits for a value.
func watchWithoutResume(t *testing.T, s *Server, key string) (await func(value string) error) {
	ctx, cancel := context.WithTimeout(t.Context(), 3*patience)
	t.Cleanup(cancel)
	stream := ok[pb.Watch_WatchClient](t)(pb.NewWatchClient(dial(t, s)).Watch(ctx))
	fine(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: wreq(key, "", 0)}}))
	ok[*pb.WatchResponse](t)(stream.Recv())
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
	r := newReplica(t, "r", runSources(t, 1).peers)
	for range 15 {
		r.Start(t)
		watchWithoutResume(t, r.Server, "key")
		r.Stop(t, syscall.SIGKILL)
	}
}

func TestReplicaChangesItsSource(t *testing.T) {
	t.Parallel()
	c := runSources(t, 3)
	parent := startReplica(t, "parent", c.peers)
	child := startReplica(t, "child", []string{parent.feed})
	replicas := &cluster{members: []*Server{parent.Server, child.Server}, pace: 200 * time.Millisecond}
	load, client := replicas.startTraffic(t, true), newClient(t, child.Server)
	await := watchWithoutResume(t, child.Server, "fault")
	for _, signal := range []syscall.Signal{syscall.SIGTERM, syscall.SIGKILL, syscall.SIGSTOP} {
		at := c.feeder(t)
		source := c.members[at]
		if signal == syscall.SIGSTOP {
			source.Pause(t)
		} else {
			source.Stop(t, signal)
		}
		c.feeder(t, at)
		putValue(t, client, "fault", signal.String())
		fine(t, await(signal.String()))
		if signal != syscall.SIGSTOP {
			source.Start(t)
		}
	}
	load.end(t, replicas)
	parent.hasCopied(t, 1)
	child.hasCopied(t, 1)
}

func TestReplicaWithoutALeader(t *testing.T) {
	t.Parallel()
	for name, members := range map[string]int{"no source": 1, "no quorum": 2} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := runSources(t, members)
			r := startReplica(t, "r", c.peers[:1])
			client := newClient(t, r.Server)
			putValue(t, client, "key", "before")
			await := watchWithoutResume(t, r.Server, "key")
			strict := client.Watch(clientv3.WithRequireLeader(timeout()), "key", clientv3.WithCreatedNotify())
			<-strict
			givesUp := func(op clientv3.Op) {
				ctx, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
				defer cancel()
				if _, err := client.Do(ctx, op); err == nil {
					t.Errorf("a call for %q has succeeded without a leader", op.KeyBytes())
				}
			}

			c.members[members-1].Stop(t, syscall.SIGKILL)
			r.says(t, "left a source")
			givesUp(clientv3.OpPut("given up", "at once"))
			if end := <-strict; !errors.Is(end.Err(), rpctypes.ErrNoLeader) {
				t.Errorf("the watch that requires a leader: %v", end.Err())
			}
			r.isUnready(t, "no source")
			givesUp(clientv3.OpPut("given up", "later"))
			givesUp(clientv3.OpGet("key"))
			readsValue(t, client, "key", "before", clientv3.WithSerializable())
			until(t, "the lag grows", holds(func() bool { return r.metricSum(t, "etch_replica_lag_milliseconds") > 3000 }))

			c.members[members-1].Start(t)
			awaitPageCode(t, r.Server, "/readyz", 200)
			putValue(t, client, "key", "after")
			fine(t, await("after"))
			readsValue(t, client, "given up", "")
			r.hasCopied(t, 1)
		})
	}
}

// The replica is paused while its source gets other data, so that the source's log can grow beyond its own.
func TestReplicaTakesANewCopy(t *testing.T) {
	t.Parallel()
	restore := func(t *testing.T, c *cluster, backup, token string, flags ...string) {
		c.members[0].wipe(t)
		restoreTo(t, backup, c.members[0].Dir, append(flags, "--name="+c.name(0), "--initial-cluster="+c.initial(0),
			"--initial-advertise-peer-urls="+c.peers[0], "--initial-cluster-token="+token)...)
	}
	// runAhead makes the stopped source drop the entry at the replica's index.
	runAhead := func(t *testing.T, c *cluster, key string) {
		source := c.members[0]
		source.Own = append(source.Own, "--snapshot-count=5", "--snapshot-catchup-entries=2")
		source.Start(t)
		client := c.client(t)
		for i := range 60 {
			putValue(t, client, key, fmt.Sprint("missed ", i))
		}
		source.Stop(t, syscall.SIGTERM)
	}
	restoreSame := func(t *testing.T, c *cluster, backup string) { restore(t, c, backup, c.token) }
	for _, row := range []struct {
		name, cause, value string
		writes             int
		change             func(t *testing.T, c *cluster, backup string)
	}{
		{"restored", "restored or replaced", "backed up", 0, restoreSame},
		{"restored and ahead", "", "backed up", 20, restoreSame},
		{"replaced", "restored or replaced", "backed up", 0, func(t *testing.T, c *cluster, backup string) { restore(t, c, backup, "other") }},
		{"wiped and ahead", "", "", 20, func(t *testing.T, c *cluster, _ string) { c.members[0].wipe(t) }},
		{"another digest", "differs", "forged", 0, func(t *testing.T, c *cluster, _ string) { falsify(t, c.members[0], "latest", "forged") }},
		{"restored with a raised revision, and far ahead", "restored or replaced", "backed up", 0, func(t *testing.T, c *cluster, backup string) {
			restore(t, c, backup, c.token, "--bump-revision=1000000000", "--mark-compacted")
			runAhead(t, c, "other")
		}},
		{"behind", "behind the entries", "missed 59", 0, func(t *testing.T, c *cluster, _ string) { runAhead(t, c, "key") }},
	} {
		t.Run(row.name, func(t *testing.T) {
			t.Parallel()
			c, backup := runSources(t, 1), filepath.Join(t.TempDir(), "backup.db")
			parent := startReplica(t, "parent", c.peers)
			child := startReplica(t, "child", []string{parent.feed})
			client := newClient(t, child.Server)
			putValue(t, client, "key", "backed up")
			saveSnapshot(t, child.Server, backup)
			putValue(t, client, "key", "latest")
			await := watchWithoutResume(t, child.Server, "end")

			parent.Pause(t)
			c.members[0].Stop(t, syscall.SIGTERM)
			row.change(t, c, backup)
			c.start(t)
			voter := c.client(t)
			for range row.writes {
				putValue(t, voter, "other", "x")
			}
			// Calls that still wait must not keep the old database open.
			waiting := pb.NewKVClient(dial(t, child.Server))
			go waiting.Range(timeout(), rng("key", ""))
			go waiting.DeleteRange(timeout(), del("absent", ""))
			fine(t, parent.cmd.Process.Signal(syscall.SIGCONT))

			parent.says(t, "discarding the replica's data", row.cause)
			putValue(t, voter, "end", "yes")
			if await("yes") == nil {
				t.Error("a watch has gone on with other data")
			}
			readsValue(t, client, "key", row.value)
			(&cluster{members: []*Server{c.members[0], parent.Server, child.Server}}).agree(t)
			parent.hasCopied(t, 2)
			child.hasCopied(t, 2)
			if row.name == "behind" {
				if parent.keptFiles(t) != nil {
					t.Error("the replica has kept data that the cluster has too")
				}
			} else {
				parent.hasKept(t, "key", "latest")
			}
		})
	}
}

// The replica has a write that the only surviving member has missed.
func TestReplicaInARecovery(t *testing.T) {
	t.Parallel()
	c := runAutoCluster(t, 3, "--replica-feed=any-peer")
	r := startReplica(t, "r", c.peers)
	c.members[0].Stop(t, syscall.SIGTERM)
	revision := putValue(t, newClient(t, r.Server), "key", "latest")
	c.members[1].Stop(t, syscall.SIGKILL)
	c.members[2].Stop(t, syscall.SIGKILL)
	c.launch(t, 0)
	var code []string
	namesReplica := func() error {
		plan, _, _ := clusterCommand(t, "recover", "--peer-url", c.peers[0])
		plan = strings.Join(strings.Fields(plan), " ")
		code = regexp.MustCompile(`--confirm \w+`).FindAllString(plan, 1)
		if code == nil || !strings.Contains(plan, fmt.Sprintf("r (revision %d). To keep the newer writes", revision)) {
			return errors.New(plan)
		}
		return nil
	}
	until(t, "the plan names the replica", namesReplica)
	r.Stop(t, syscall.SIGTERM)
	c.members[0].Stop(t, syscall.SIGKILL)
	r.Launch(t)
	c.launch(t, 0)
	until(t, "the plan names the restarted replica", namesReplica)
	clusterPrints(t, c, 0, "Recovered", append([]string{"recover", "--peer-url", c.peers[0]}, strings.Fields(code[0])...)...)
	r.hasKept(t, "key", "latest")
	until(t, "the status names the file", func() error {
		if status, _, _ := clusterCommand(t, "status", "--peer-url", c.peers[0]); !strings.Contains(status, r.keptFiles(t)[0]) {
			return errors.New(status)
		}
		return nil
	})
}

// The link is so slow that no copy ends, and the source keeps 8 MiB of writes for a replica.
func TestReplicaExplainsAFailedCopy(t *testing.T) {
	t.Parallel()
	c := runSources(t, 1, "--memory-limit=64MiB")
	client, value := c.client(t), strings.Repeat("x", 500_000)
	for i := range 20 {
		putValue(t, client, fmt.Sprint("key", i), value)
	}
	link := fleetLink{Listen: fmt.Sprint("127.0.0.1:", freePort(t)), Target: strings.TrimPrefix(c.peers[0], "http://"), Rate: 150_000}
	link.start(t)
	r := newReplica(t, "r", []string{"http://" + link.Listen})
	r.Launch(t)
	r.isUnready(t, "copies the database")
	until(t, "the copy is counted", holds(func() bool { return r.metricSum(t, "etch_replica_copies_total") == 1 }))
	for range 20 {
		putValue(t, client, "busy", value)
	}
	r.isUnready(t, "attempt 1 has failed: the writes during the copy exceeded")
	clusterPrints(t, c, 0, "--memory-limit", "status", "--peer-url", c.peers[0])
	until(t, "the second copy is counted", holds(func() bool { return r.metricSum(t, "etch_replica_copies_total") == 2 }))
}

func TestReplicaWithDamage(t *testing.T) {
	t.Parallel()
	c := runSources(t, 1, "--scrub-interval=1s")
	putPrecious(t, c.client(t))
	r := startReplica(t, "r", c.peers, "--scrub-interval=1s")
	spoilPrecious(t, r.files(), false)
	r.says(t, "discarding the replica's data", "damaged")
	readsValue(t, newClient(t, r.Server), "k/precious", preciousValue)
	r.hasCopied(t, 2)
	if alarms := ok[*clientv3.AlarmResponse](t)(c.client(t).AlarmList(timeout())).Alarms; len(alarms) > 0 {
		t.Errorf("the cluster has alarms: %v", alarms)
	}
	spoilPrecious(t, c.members[0], false)
	r.isUnready(t, "its data is damaged")
}

func TestReplicaOfTwoClusters(t *testing.T) {
	t.Parallel()
	ours, other := runSources(t, 1), runSources(t, 1)
	putValue(t, ours.client(t), "cluster", "ours")
	r := newReplica(t, "r", []string{ours.peers[0], other.peers[0]})
	r.Launch(t)
	r.isUnready(t, "and another source is not")
	other.members[0].Stop(t, syscall.SIGKILL)
	// The one that is silent may be the right one.
	r.isUnready(t, "connection refused")
	r.isUnready(t, "and another source is not")
	r.Stop(t, syscall.SIGKILL)
	r.Launch(t)
	client := newClient(t, r.Server)
	readsValue(t, client, "cluster", "ours")

	other.start(t)
	ours.members[0].Stop(t, syscall.SIGKILL)
	r.isUnready(t, "restart the replica to follow that one")
	readsValue(t, client, "cluster", "ours", clientv3.WithSerializable())
}

func TestReplicasInACircle(t *testing.T) {
	t.Parallel()
	c := newSources(t, 1)
	a := newReplica(t, "a", nil)
	b := newReplica(t, "b", []string{a.feed})
	a.setFlag("replica-of", b.feed+","+c.peers[0])
	a.Launch(t)
	b.Launch(t)
	// In the second round both have data, and a leader to tell each other of.
	for _, round := range []string{"first", "second"} {
		a.isUnready(t, "circle")
		b.isUnready(t, "no source")
		c.start(t)
		putValue(t, c.client(t), "round", round)
		readsValue(t, newClient(t, b.Server), "round", round)
		c.members[0].Stop(t, syscall.SIGKILL)
	}
}

func TestReplicaThatIsSilentIsDropped(t *testing.T) {
	skipUnlessNightly(t, "it waits for 30 s")
	t.Parallel()
	c := runSources(t, 1)
	r := startReplica(t, "r", c.peers)
	r.Pause(t)
	putValue(t, c.client(t), "key", "meanwhile")
	c.members[0].says(t, "a replica has disconnected")
	until(t, "the feed ends", holds(func() bool { return c.members[0].metricSum(t, "etch_replica_feeds") == 0 }))
	fine(t, r.cmd.Process.Signal(syscall.SIGCONT))
	readsValue(t, newClient(t, r.Server), "key", "meanwhile")
}
