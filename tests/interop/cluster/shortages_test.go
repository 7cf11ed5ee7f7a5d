package cluster

// `cluster status` names the resource that is short, with one finding, and the finding ends with the incident.

import (
	"context"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// statusOutput runs `cluster status -w json`, and returns what it prints.
type statusOutput func() string

func statusWith(t *testing.T, flags ...string) statusOutput {
	return func() string {
		out, _, _ := harness.ClusterCommand(t, append([]string{"status", "-w", "json"}, flags...)...)
		return out
	}
}

const lacksCPU = "the member has waited for a CPU"

// findings returns all findings except notes, each as "level member: text advice". A busy test machine can cause a
// lack of CPU time, so that finding is left out unless it is among the wanted parts.
func (status statusOutput) findings(wanted []string) (lines []string, err error) {
	var report struct {
		Findings []struct{ Level, Member, Text, Advice string }
	}
	err = json.Unmarshal([]byte(status()), &report)
	for _, f := range report.Findings {
		isByChance := strings.HasPrefix(f.Text, lacksCPU) && !strings.Contains(f.Text, "overloaded") &&
			!slices.Contains(wanted, "warning "+f.Member+": "+lacksCPU)
		if f.Level != "note" && !isByChance {
			lines = append(lines, fmt.Sprintf("%s %s: %s %s", f.Level, f.Member, f.Text, f.Advice))
		}
	}
	return lines, err
}

// shows waits until there is exactly one finding, which has all of these parts. Without parts, it waits until there is
// no finding.
func (status statusOutput) shows(t *testing.T, parts ...string) {
	t.Helper()
	err := harness.RepeatFor(3*harness.Patience, 250*time.Millisecond, func() error {
		lines, err := status.findings(parts)
		lacks := func(part string) bool { return !strings.Contains(lines[0], part) }
		if err == nil && (len(lines) != min(1, len(parts)) || slices.ContainsFunc(parts, lacks)) {
			return fmt.Errorf("the findings are %q", lines)
		}
		return err
	})
	if err != nil {
		t.Fatalf("waiting for %q: %v", parts, err)
	}
}

// mentions waits until the output has all of these parts.
func (status statusOutput) mentions(t *testing.T, parts ...string) {
	t.Helper()
	harness.Until(t, fmt.Sprintf("the status has %q", parts), func() error {
		out := status()
		if slices.ContainsFunc(parts, func(part string) bool { return !strings.Contains(out, part) }) {
			return errors.New(out)
		}
		return nil
	})
}

// keepCalling repeats a call in the background until the test ends, or until the returned function is called.
func keepCalling(t *testing.T, pause time.Duration, call func()) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan struct{})
	go func() {
		defer close(done)
		for harness.SleepWhileActive(ctx, pause) {
			call()
		}
	}()
	stop = func() { cancel(); <-done }
	t.Cleanup(stop)
	return stop
}

func keepWriting(t *testing.T, client *clientv3.Client) {
	keepCalling(t, 200*time.Millisecond, func() { harness.PutWithin(client, 5*time.Second, "key", "value") })
}

func TestStatusNamesANearlyFullDisk(t *testing.T) {
	t.Parallel()
	c := harness.NewCluster(t, []string{"etch"})
	s := c.Members[0]
	var holder int
	s.Wrapper, holder = harness.SmallDisk(t, s.Dir, 300)
	filler := fmt.Sprintf("/proc/%d/root%s/filler", holder, s.Dir)
	harness.Fine(t, os.WriteFile(filler, make([]byte, 130<<20), 0o600))
	c.Start(t)
	status := statusWith(t, "--peer-url="+c.Peers[0])
	status.shows(t, "problem m0: the disk of the data directory has", "nearly full")
	if free := s.MetricSum(t, "etch_disk_free_bytes"); free <= 0 || free >= 128e6 {
		t.Errorf("the metric has %v free bytes", free)
	}
	if code, body := harness.HTTPGet(t, "http://"+s.OwnEndpoint()+"/readyz"); code != 200 {
		t.Error(code, body)
	}
	harness.Fine(t, os.Remove(filler))
	status.shows(t)
}

func TestStatusNamesADiskWithoutInodes(t *testing.T) {
	t.Parallel()
	c := harness.NewCluster(t, []string{"etch"})
	s := c.Members[0]
	s.Wrapper, _ = harness.SmallDisk(t, s.Dir, 1000)
	remount := append(s.Wrapper[1:], "mount", "-o", "remount,nr_inodes=50", s.Dir)
	harness.OK[[]byte](t)(exec.Command(s.Wrapper[0], remount...).Output())
	c.Start(t)
	statusWith(t, "--peer-url="+c.Peers[0]).shows(t, "problem m0: the disk of the data directory has", "inodes free")
	if free := s.MetricSum(t, "etch_disk_free_inodes"); free <= 0 || free >= 50 {
		t.Errorf("the metric has %v free inodes", free)
	}
}

// A survey waits 2 s for the paused member. Each survey has its own figures, such as the members' uptimes.
func TestConcurrentSurveysShareOneRun(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch"})
	s := c.SideOf(t, 0)
	c.Members[1].Pause(t)
	answers := make(chan string, 100)
	for range cap(answers) {
		go func() { answers <- s.Raw("/etchpb.Ledger/Survey", nil) }()
	}
	distinct := map[string]bool{}
	for range cap(answers) {
		answer := <-answers
		if strings.HasPrefix(answer, "error") {
			t.Fatal(answer)
		}
		distinct[answer] = true
	}
	if len(distinct) > 10 {
		t.Errorf("there were %d surveys", len(distinct))
	}
	if distinct[s.Raw("/etchpb.Ledger/Survey", nil)] {
		t.Error("a later call has got an old survey")
	}
}

func TestRemovedMemberLeavesNoMetricSeries(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"})
	s, id := c.SideOf(t, 0), c.ID(t, 2)
	alarms := pb.NewMaintenanceClient(s.Conn)
	series := func() (names []string) {
		_, values := s.Families(t)
		for name := range values {
			if strings.Contains(name, fmt.Sprintf(`"%x"`, id)) {
				names = append(names, name)
			}
		}
		return names
	}
	for _, action := range []pb.AlarmRequest_AlarmAction{pb.AlarmRequest_ACTIVATE, pb.AlarmRequest_DEACTIVATE} {
		harness.Until(t, "changing the alarm", func() error {
			_, err := alarms.Alarm(harness.Timeout(), &pb.AlarmRequest{Action: action, MemberID: id, Alarm: pb.AlarmType_NOSPACE})
			return err
		})
		harness.HasParts(t, "the series", fmt.Sprint(series()), "known_peers", "sent_bytes")
	}
	c.Remove(t, 2)
	harness.Until(t, "the series are gone", func() error {
		if left := series(); len(left) > 0 {
			return fmt.Errorf("%q", left)
		}
		return nil
	})
}

// fillQuota writes until the cluster refuses writes.
func fillQuota(t *testing.T, client *clientv3.Client) {
	harness.Until(t, "the quota is full", harness.Holds(func() bool {
		err := harness.PutWithin(client, harness.Patience, "big", strings.Repeat("x", 100_000))
		return err != nil && strings.Contains(err.Error(), "space exceeded")
	}))
}

const year = 365 * 24 * time.Hour

func signFor(t *testing.T, ca *harness.Authority, name string, lifetime time.Duration) harness.Identity {
	return ca.Sign(t, name, func(c *x509.Certificate) { c.NotAfter = time.Now().Add(lifetime) })
}

// The peer ports need a certificate, which the operator's machine does not have.
func TestStatusThroughTheClientPorts(t *testing.T) {
	// Without a login, the command tries port 2380, which must be the test's own.
	if !harness.HasOwnNames(t) {
		return
	}
	ca := harness.NewLastingAuthority(t, "members", year)
	id := signFor(t, ca, "member", year)
	flags := append(harness.Papers{Cert: id.Cert, Key: id.Key, Trusted: ca.File}.Flags(), "--quota-backend-bytes=1000000", "--bcrypt-cost=4")
	c := harness.NewSecureCluster(t, []string{"etch", "etch"}, func(int) []string { return flags })
	c.Start(t)
	client := c.Client(t)
	harness.WithUsers(t, client, "shop", "shop/")
	endpoint := "--endpoints=" + c.Endpoints()[0]
	out := harness.ClusterPrints(t, c, 0, "leader", "status", endpoint, "--user=root:r")
	if strings.Count(out, " etch ") != 2 {
		t.Error(out)
	}
	harness.ClusterPrints(t, c, 1, "permission denied", "status", endpoint, "--user=shop:shop")
	harness.ClusterPrints(t, c, 1, "which need root", "status", endpoint)

	fillQuota(t, harness.OpenClient(t, clientv3.Config{Endpoints: c.Endpoints(), Username: "root", Password: "r"}))
	statusWith(t, endpoint, "--user=root:r").shows(t, "problem : The space quota is full", "etchctl usage", "clears itself")
}

// One endpoint leads to a healthy stranger, such as a member that was restored alone.
func TestStatusFailsForEndpointsOfTwoClusters(t *testing.T) {
	t.Parallel()
	c, stranger := harness.RunCluster(t, []string{"etch", "etch"}), harness.RunCluster(t, []string{"etch"})
	endpoints := strings.Join(append(c.Endpoints(), stranger.Endpoints()...), ",")
	for range 5 {
		harness.ClusterPrints(t, c, 1, "belong to different clusters", "status", "--endpoints="+endpoints)
	}
}

// A gRPC proxy lists only itself as a member, without a peer URL.
func TestStatusThroughTheGrpcProxy(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch"})
	proxy := harness.StartGrpcProxy(t, "--endpoints="+c.Endpoints()[0])
	if out := harness.ClusterPrints(t, c, 0, "leader", "status", "--endpoints="+proxy.Addr); strings.Count(out, " etch ") != 2 {
		t.Error(out)
	}
}

// A member without a leader cannot tell whether the others are down, or whether it is cut off.
func TestStatusOfAMemberWithoutALeaderSaysWhoseViewItIs(t *testing.T) {
	if !harness.HasOwnNames(t) {
		return
	}
	ca := harness.NewLastingAuthority(t, "members", year)
	id := signFor(t, ca, "member", year)
	flags := harness.Papers{Cert: id.Cert, Key: id.Key, Trusted: ca.File}.Flags()
	c := harness.NewSecureCluster(t, []string{"etch", "etch"}, func(int) []string { return flags })
	c.Start(t)
	c.Members[1].Stop(t, syscall.SIGKILL)
	harness.ClusterPrints(t, c, 1, "This is the view of one member", "status", "--endpoints="+c.Endpoints()[0])
}

// The alert EtchWritesFail counts these requests.
func TestAbandonedWritesAreNoSuccess(t *testing.T) {
	t.Parallel()
	c, disks := withDisks(t, "etch")
	client := c.Client(t)
	disks[0].syncTakes(t, 2*time.Second)
	for range 4 {
		if harness.PutWithin(client, 200*time.Millisecond, "key", "value") == nil {
			t.Fatal("a put has ended before its sync")
		}
	}
	// This put ends after the others. It may time out too.
	last := harness.PutWithin(client, harness.Patience, "key", "value")
	disks[0].syncTakes(t, 0)
	_, values := (&harness.Side{Server: c.Members[0]}).Families(t)
	got := values[`etcd_server_request_duration_seconds_count{success="true",type="Put"}`]
	if want := map[bool]string{true: "1"}[last == nil]; got != want {
		t.Errorf("%q puts count as successes, want %q", got, want)
	}
}

// The alert EtchWritesFail also counts the writes whose clients give up within a second.
func TestWritesThatClientsGiveUpCountAsFailed(t *testing.T) {
	t.Parallel()
	c, disks := withDisks(t, "etch")
	s, client := c.Members[0], c.Client(t)
	// A mistake of the client does not count.
	if _, err := client.Put(harness.Timeout(), "key", "value", clientv3.WithLease(7)); err == nil || s.MetricSum(t, "etch_writes_failed_total") != 0 {
		t.Error("a put with an unknown lease:", err)
	}
	disks[0].syncTakes(t, 600*time.Millisecond)
	harness.Until(t, "a failed write is counted", harness.Holds(func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), 400*time.Millisecond)
		defer cancel()
		client.Txn(ctx).Then(clientv3.OpPut("key", "value")).Commit()
		return s.MetricSum(t, "etch_writes_failed_total") > 0
	}))
	disks[0].syncTakes(t, 0)
}

func TestIncidents(t *testing.T) {
	harness.SkipUnlessNightly(t, "a finding needs up to a minute to begin, and to end")
	for name, test := range map[string]func(*testing.T){
		"syncs/leader":   slowSyncs(1500*time.Millisecond, []int{0}, "warning m0: the member's disk is slow"),
		"syncs/follower": slowSyncs(3*time.Second, []int{2}, "warning m2: the member's disk is slow"),
		"syncs/two":      slowSyncs(3*time.Second, []int{1, 2}, "problem : Writes may time out", "on m1 and m2."),
		"syncs/all":      slowSyncs(6*time.Second, []int{0, 1, 2}, "problem : Writes may time out", "on m0, m1 and m2."),
		"syncs/stall":    oneStall,
		"quota":          quotaIsFull,
		"cpu":            cpuIsLimited,
		"overload":       listsTimeOut,
		"certificate":    certificateEnds,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t)
		})
	}
	// These run before the others, because members ignore their probes while they lack CPU time.
	t.Run("link/loss", linkLosesPackets)
	t.Run("link/distance", linksAreLong)
	t.Run("link/cut", linkIsCut)
}

func slowSyncs(delay time.Duration, places []int, parts ...string) func(*testing.T) {
	return func(t *testing.T) {
		c, disks := withDisks(t, "etch", "etch", "etch")
		status := statusWith(t, "--peer-url="+c.Peers[0])
		keepWriting(t, c.Client(t))
		for _, i := range places {
			disks[i].syncTakes(t, delay)
		}
		status.shows(t, parts...)
		for _, i := range places {
			disks[i].syncTakes(t, 0)
		}
		status.shows(t)
	}
}

// neverShows fails if a finding has this text within the given time.
func (status statusOutput) neverShows(t *testing.T, text string, duration time.Duration) {
	t.Helper()
	for end := time.Now().Add(duration); time.Now().Before(end); time.Sleep(time.Second) {
		if out := status(); strings.Contains(out, text) || !strings.Contains(out, `"findings"`) {
			t.Fatal(out)
		}
	}
}

func oneStall(t *testing.T) {
	c, disks := withDisks(t, "etch")
	client := c.Client(t)
	disks[0].syncTakes(t, 4*time.Second)
	harness.Fine(t, harness.PutWithin(client, harness.Patience, "key", "value"))
	disks[0].syncTakes(t, 0)
	keepWriting(t, client)
	statusWith(t, "--peer-url="+c.Peers[0]).neverShows(t, "syncs take", 20*time.Second)
}

func quotaIsFull(t *testing.T) {
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"}, "--quota-backend-bytes=1000000")
	status, client := statusWith(t, "--peer-url="+c.Peers[0]), c.Client(t)
	fillQuota(t, client)
	status.shows(t, "problem : The space quota is full", "etchctl usage")
	// These are the steps that the finding advises.
	deleted := harness.OK[*clientv3.DeleteResponse](t)(client.Delete(harness.Timeout(), "big"))
	harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), deleted.Header.Revision, clientv3.WithCompactPhysical()))
	status.shows(t)
}

// limitCPU gives a process a twentieth of a core, and returns the function that ends the limit.
func limitCPU(t *testing.T, pid int) (end func()) {
	root, file, limit, none := "/sys/fs/cgroup/cpu", "cpu.cfs_quota_us", "5000", "-1"
	if _, err := os.Stat(filepath.Join(root, file)); err != nil {
		root, file, limit, none = "/sys/fs/cgroup", "cpu.max", "5000 100000", "max"
	}
	dir, err := os.MkdirTemp(root, "etch-test-")
	if err != nil {
		t.Skip("NOT CHECKED: a CPU limit needs root and control groups: ", err)
	}
	write := func(dir, name, text string) error { return os.WriteFile(filepath.Join(dir, name), []byte(text), 0) }
	t.Cleanup(func() {
		// Only an empty group can be removed. The write fails if the process has ended.
		write(root, "cgroup.procs", strconv.Itoa(pid))
		harness.Until(t, "removing the control group", func() error { return os.Remove(dir) })
	})
	if err := write(dir, file, limit); err != nil {
		t.Skip("NOT CHECKED: new control groups have no CPU controller: ", err)
	}
	harness.Fine(t, write(dir, "cgroup.procs", strconv.Itoa(pid)))
	return func() { harness.Fine(t, write(dir, file, none)) }
}

// The member's syncs are slow too, but the finding must not blame the disk.
func cpuIsLimited(t *testing.T) {
	c, disks := withDisks(t, "etch", "etch", "etch")
	status := statusWith(t, "--peer-url="+c.Peers[0])
	reader := c.ClientOf(t, c.Endpoints()[2])
	harness.PutKeys(t, c.Client(t), "big/", 500, 2000)
	keepWriting(t, c.ClientOf(t, c.Endpoints()[0]))
	endLimit := limitCPU(t, c.Members[2].Cmd.Process.Pid)
	disks[2].syncTakes(t, time.Second)
	keepCalling(t, 5*time.Millisecond, func() { reader.Get(harness.Timeout(), "big/", clientv3.WithPrefix(), clientv3.WithSerializable()) })
	harness.Until(t, "the member reports slow syncs", harness.Holds(func() bool {
		var page map[string]any
		return c.PeerPage(2, "/etch/status", &page) == nil && !strings.Contains(fmt.Sprint(page), "slowSyncMs:<nil>")
	}))
	status.shows(t, "warning m2: "+lacksCPU, "etchctl top")
	disks[2].syncTakes(t, 0)
	endLimit()
	status.shows(t)
}

// The member has too little CPU time for the lists, so they time out.
func listsTimeOut(t *testing.T) {
	c := harness.RunCluster(t, []string{"etch"})
	status, client := statusWith(t, "--peer-url="+c.Peers[0]), c.Client(t)
	harness.PutKeys(t, client, "big/", 20_000, 10)
	endLimit := limitCPU(t, c.Members[0].Cmd.Process.Pid)
	var stops []func()
	for range 300 {
		stops = append(stops, keepCalling(t, time.Millisecond, func() {
			ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
			defer cancel()
			client.Get(ctx, "big/", clientv3.WithPrefix(), clientv3.WithSort(clientv3.SortByModRevision, clientv3.SortDescend), clientv3.WithLimit(1))
		}))
	}
	status.shows(t, "warning m0: the member", "is overloaded", "etchctl top")
	if failed := c.Members[0].MetricSum(t, "etch_writes_failed_total"); failed != 0 {
		t.Errorf("%v reads count as failed writes", failed)
	}
	endLimit()
	// Each stop waits for its call, which is slow while the other clients continue.
	var stopping sync.WaitGroup
	for _, stop := range stops {
		stopping.Go(stop)
	}
	stopping.Wait()
	status.shows(t)
}

// startLinked starts three members on a packet network.
func startLinked(t *testing.T, roundTrip time.Duration) (*packetNetwork, []*netMachine, statusOutput) {
	needsPacketNetwork(t)
	n := newPacketNetwork(t)
	machines := n.newMachines(3)
	n.connectAll(roundTrip, 0, machines...)
	members := startMembers("etch", machines)
	return n, members, func() string {
		// The exit status is 1 if the cluster is not healthy, which the findings show too.
		out, _ := members[0].run("", harness.Programs["etch"], "ctl", "cluster", "status", "-w", "json", endpointsFlag(members[0]))
		return out
	}
}

func linkLosesPackets(t *testing.T) {
	n, members, status := startLinked(t, 0)
	n.connect(members[1], 0, 0.3, members[2])
	status.shows(t, "warning", "is slow or loses packets", members[1].address.String(), members[2].address.String())
	n.connect(members[1], 0, 0, members[2])
	status.shows(t)
}

// Each end of the link takes the other end for silent, but the third member reaches both.
func linkIsCut(t *testing.T) {
	n, members, _ := startLinked(t, 0)
	status := statusOutput(func() string {
		out, _ := members[0].run("", harness.Programs["etch"], "ctl", "cluster", "status", "-w", "json", endpointsFlag(members[1], members[2], members[0]))
		return out
	})
	n.connect(members[1], 0, 1, members[2])
	status.mentions(t, "has no connection with")
	status.neverShows(t, "no answer", 10*time.Second)
}

func linksAreLong(t *testing.T) {
	_, _, status := startLinked(t, 80*time.Millisecond)
	status.neverShows(t, "the link to", 40*time.Second)
	status.shows(t)
}

func certificateEnds(t *testing.T) {
	ca := harness.NewLastingAuthority(t, "ca", year)
	files := []harness.Papers{newPapers(t), newPapers(t)}
	for i, duration := range []time.Duration{year, 20 * time.Hour} {
		files[i].Show(t, signFor(t, ca, fmt.Sprint("m", i), duration))
		files[i].Trust(t, ca)
	}
	c := harness.NewSecureCluster(t, []string{"etch", "etch"}, func(i int) []string { return files[i].Flags() })
	c.Start(t)
	status := statusWith(t, "--peer-url="+c.Peers[0], "--cacert="+ca.File, "--cert="+files[0].Cert, "--key="+files[0].Key)
	status.shows(t, "warning m1: the member's certificate CN=m1 expires within a day", "Renew")
	files[1].Show(t, signFor(t, ca, "m1", year))
	status.shows(t)
}
