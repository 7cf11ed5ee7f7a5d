package packaging

// The long-running examples of the guides survive the loss of their member. They connect as connecting.md shows for the
// secure cluster. All examples of one fault run at the same time, each below a key prefix of its own.

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// memberFault is what happens to the member of the examples.
type memberFault struct {
	name     string
	isLeader bool
	signal   syscall.Signal // After SIGSTOP the member stays frozen. After another signal it starts again. 0 cuts it off from its peers.
}

func memberFaults() []memberFault {
	return harness.PlusNightly(
		[]memberFault{{"frozen follower", false, syscall.SIGSTOP}, {"restarted follower", false, syscall.SIGTERM}, {"follower that is cut off", false, 0}},
		memberFault{"frozen leader", true, syscall.SIGSTOP}, memberFault{"killed leader", true, syscall.SIGKILL},
	)
}

// longExample is an example in the state in which the fault finds it. Its keys are relative to its root.
type longExample struct {
	program, page string
	leased        string // the prefix of the key that has the example's lease; empty for a watch
	waits         bool   // whether another client has the lock or leads until after the fault
	result        string // the key that the example writes when it has the lock or leads
}

var longExamples = []longExample{
	{program: "go", page: "watches"},
	{program: "go", page: "leases", leased: "shop/workers/"},
	{program: "go", page: "locks", leased: "shop/locks/report/", result: "shop/report", waits: true},
	{program: "go", page: "elections", leased: "shop/elections/mailer/", result: "shop/mailer"},
	{program: "go", page: "elections", leased: "shop/elections/mailer/", result: "shop/mailer", waits: true},
	{program: "python", page: "watches"},
	{program: "python", page: "leases", leased: "shop/workers/"},
	{program: "python", page: "elections", leased: "shop/elections/mailer/", result: "shop/mailer"},
	{program: "python", page: "elections", leased: "shop/elections/mailer/", result: "shop/mailer", waits: true},
	{program: "rust", page: "watches"},
	{program: "rust", page: "leases", leased: "shop/workers/"},
	{program: "rust", page: "locks", leased: "shop/locks/report/", result: "shop/report", waits: true},
	{program: "rust", page: "elections", leased: "shop/elections/mailer/", result: "shop/mailer", waits: true},
	{program: "etchctl", page: "watches"},
	{program: "etchctl", page: "locks", leased: "shop/locks/report/", waits: true},
	{program: "etchctl", page: "elections", leased: "shop/elections/mailer/"},
}

func (e longExample) name() string {
	if e.waits {
		return e.program + "-" + e.page + "-waiting"
	}
	return e.program + "-" + e.page
}

func checkMemberFault(t *testing.T, fault memberFault, goCommand exampleCommand) {
	rust := harness.RustProgram(t)
	commands := map[string]exampleCommand{"go": goCommand, "python": writePythonExamples(t), "rust": func(name, port string) []string {
		return []string{rust, "guide", strings.TrimPrefix(name, "secure-"), port}
	}}
	c := startGuideCluster(t, fault.signal == 0)
	if fault.isLeader {
		c.Lead(t, 0)
	} else {
		c.Lead(t, 1)
	}
	client := c.ClientExcept(t, 0)
	var runs, watches []*longRun
	for _, example := range longExamples {
		if fault.signal == 0 && example.name() == "etchctl-watches" {
			continue // watches.md says that this command exits.
		}
		r := &longRun{longExample: example, root: example.name() + "/", t: t, client: client}
		r.command = []string{"env", "-C", c.dir, "GUIDE_ROOT=" + r.root}
		if command := commands[r.program]; command != nil {
			r.command = append(r.command, command("secure-"+r.page, c.port)...)
		} else {
			r.command = append(r.command, etchctlExample(t, r.page, r.root, c.port)...)
		}
		// One example starts at a time, because all at once could exceed their timeouts on a slow machine.
		r.begin()
		if runs = append(runs, r); r.leased == "" {
			watches = append(watches, r)
		}
	}
	// The waiting examples cannot resume their watches after this compaction.
	revision := runs[0].change(clientv3.OpPut("other", "")).Put().Header.Revision
	harness.OK[*clientv3.CompactResponse](t)(client.Compact(t.Context(), revision))
	for _, r := range watches {
		r.setConfig("before")
		r.awaitConfig("before")
	}

	member := c.Members[0]
	switch fault.signal {
	case 0:
		c.relays.CutOff(0, c.ID(t, 0))
	case syscall.SIGSTOP:
		member.Pause(t)
	default:
		member.Stop(t, fault.signal)
	}
	c.openOtherMembers()
	for _, r := range watches {
		r.setConfig("after")
	}
	if fault.signal != 0 && fault.signal != syscall.SIGSTOP {
		member.Start(t)
	}
	since := &leaseEpoch{start: time.Now(), term: runs[0].get("other").Header.RaftTerm}
	for _, r := range runs {
		t.Run(r.name(), func(t *testing.T) {
			after := *r
			after.t = t
			after.checkSurvival(since)
		})
	}
}

// etchctlExample returns the command line for the long-running etchctl command of a page.
func etchctlExample(t *testing.T, page, root, port string) []string {
	text := harness.OK[[]byte](t)(os.ReadFile(filepath.Join(harness.Repository, "docs/developers", page+".md")))
	found := regexp.MustCompile(`(?m)^\$ etchctl ((?:watch|lock|elect) .*?)(?: &)?$`).FindSubmatch(text)
	if found == nil {
		t.Fatalf("the guide %s has no long-running etchctl command", page)
	}
	return []string{
		fmt.Sprintf("ETCDCTL_ENDPOINTS=https://127.0.0.11:%s,https://127.0.0.12:%[1]s,https://127.0.0.13:%[1]s", port),
		"ETCDCTL_CERTS_DIR=certs/shop",
		"sh", "-c", `exec "$0" ` + strings.ReplaceAll(string(found[1]), "shop/", root+"shop/"), harness.LinkTo(t, "etchctl"),
	}
}

// guideCluster has three members, which also serve TLS on one port of 127.0.0.11 to 127.0.0.13. Only the first address
// answers until openOtherMembers is called, so all examples use member 0.
type guideCluster struct {
	*harness.Cluster
	dir, port        string // dir contains the directory certs
	openOtherMembers func()
	relays           *harness.PeerLinks
}

func startGuideCluster(t *testing.T, hasRelays bool) guideCluster {
	opened := make(chan struct{})
	c := guideCluster{
		Cluster: harness.NewCluster(t, []string{"etch", "etch", "etch"}), dir: t.TempDir(), port: fmt.Sprint(harness.FreePort(t)),
		openOtherMembers: func() { close(opened) },
	}
	create := exec.Command(harness.LinkTo(t, "etch"), "certs", "create", "--user", "shop",
		"m0=https://127.0.0.11:2380", "m1=https://127.0.0.12:2380", "m2=https://127.0.0.13:2380")
	create.Dir = c.dir
	if output, err := create.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, output)
	}
	for i, member := range c.Members {
		address := fmt.Sprintf("127.0.0.%d:%s", 11+i, c.port)
		if i > 0 {
			hidden := fmt.Sprint("127.0.0.1:", harness.FreePort(t))
			harness.StartRelay(t, address, func(harness.RelayClient) harness.RelayRoute {
				select {
				case <-opened:
				case <-t.Context().Done():
				}
				return harness.RelayRoute{Target: hidden}
			})
			address = hidden
		}
		for n, flag := range member.Own {
			if strings.HasPrefix(flag, "--listen-client-urls=") {
				member.Own[n] += ",https://" + address
			}
		}
		certs := filepath.Join(c.dir, "certs", c.Name(i))
		member.Own = append(member.Own,
			"--cert-file="+certs+"/member.crt", "--key-file="+certs+"/member.key", "--trusted-ca-file="+certs+"/ca.crt")
	}
	if hasRelays {
		c.relays = c.RelayPeers(t)
	}
	c.Start(t)
	return c
}

// longRun is a running longExample. Its client uses the members that do not fail.
type longRun struct {
	longExample
	guideRun
	root string
	key  *mvccpb.KeyValue // the key with the example's lease, before the fault
}

// begin starts the example, and waits until it watches, has its lease, waits or leads.
func (r *longRun) begin() {
	if r.leased == "" {
		r.setConfig("first")
		r.start()
		r.awaitConfig("first")
		return
	}
	keys := 1
	if r.waits {
		r.change(clientv3.OpPut(r.root+r.leased+"holder", ""))
		keys++
	}
	r.start()
	r.awaitKeys(r.root+r.leased, keys)
	r.key = r.get(r.root+r.leased, clientv3.WithLastCreate()...).Kvs[0]
	if r.result != "" && !r.waits {
		r.awaitKeys(r.root+r.result, 1)
	}
}

// checkSurvival checks that the example has a current copy, or that it still has its lease and can do its work.
func (r *longRun) checkSurvival(since *leaseEpoch) {
	if r.leased == "" {
		r.awaitConfig("after")
		return
	}
	r.awaitRenewal(since)
	if len(r.ended) > 0 {
		r.t.Fatalf("the example has ended: %v", <-r.ended)
	}
	if r.waits {
		if r.result != "" && len(r.get(r.root+r.result).Kvs) > 0 {
			r.t.Errorf("the example has written %s without waiting", r.result)
		}
		r.change(clientv3.OpDelete(r.root + r.leased + "holder"))
	} else if now := r.get(string(r.key.Key)).Kvs; len(now) == 0 || now[0].ModRevision != r.key.ModRevision {
		r.t.Fatalf("the example's key was %v, and is now %v", r.key, now)
	} else if r.result != "" {
		r.change(clientv3.OpDelete(r.root + r.result))
	}
	if r.result != "" {
		r.awaitKeys(r.root+r.result, 1)
	}
	if r.page == "locks" {
		r.awaitEnd()
		r.awaitKeys(r.root+r.leased, 0)
	}
}

// leaseEpoch starts after the fault, and again in each new raft term, because a new leader extends all leases by itself.
type leaseEpoch struct {
	start time.Time
	term  uint64
}

// awaitRenewal waits until the example has renewed its lease in the current epoch. It fails if the lease expires.
func (r *longRun) awaitRenewal(since *leaseEpoch) {
	harness.Fine(r.t, harness.RepeatFor(2*harness.Patience, 250*time.Millisecond, func() error {
		asked := time.Now()
		lease, err := r.client.TimeToLive(harness.Timeout(), clientv3.LeaseID(r.key.Lease))
		if err != nil {
			return err
		}
		if lease.GrantedTTL == 0 {
			r.t.Fatal("the example has lost its lease")
		}
		if lease.RaftTerm > since.term {
			*since = leaseEpoch{start: time.Now(), term: lease.RaftTerm}
		}
		// The remaining TTL is rounded to seconds.
		if renewed := asked.Add(time.Duration(lease.TTL-lease.GrantedTTL-1) * time.Second); renewed.Before(since.start) {
			return fmt.Errorf("the lease has not been renewed, and has %d s left", lease.TTL)
		}
		return nil
	}))
}

// change repeats a write until it succeeds, because the cluster may be electing a leader.
func (r *longRun) change(write clientv3.Op) (response clientv3.OpResponse) {
	harness.Until(r.t, "writing "+string(write.KeyBytes()), func() (err error) {
		response, err = r.client.Do(harness.Timeout(), write)
		return err
	})
	return response
}

func (r *longRun) setConfig(value string) { r.change(clientv3.OpPut(r.root+"shop/config/a", value)) }

// awaitConfig waits until the last line that the example has printed contains the value.
func (r *longRun) awaitConfig(value string) {
	harness.Until(r.t, r.name()+" prints "+value, func() error {
		printed := strings.TrimSpace(r.output.String())
		if !strings.Contains(printed[strings.LastIndex(printed, "\n")+1:], value) {
			return fmt.Errorf("the example has printed:\n%s", printed)
		}
		return nil
	})
}
