package packaging

// Takes three members with TLS and users from etcd to etch and back while a client writes, as a part of TestManual. The
// page shows one member and one release; the test repeats its steps for the other members and releases.

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"etch.test/interop/harness"
)

const (
	moveToEtch       = "docs/operators/replace-etcd.md#move-to-etch"
	prepareWayBack   = "docs/operators/replace-etcd.md#go-back-to-etcd"
	lowerVersion     = "docs/operators/replace-etcd.md#lower-the-version-to-36"
	switchOneMember  = "docs/operators/replace-etcd.md#switch-one-member-at-a-time"
	switchWithOutage = "docs/operators/replace-etcd.md#switch-with-an-outage"
)

var (
	moveSections = []string{moveToEtch, prepareWayBack, lowerVersion, switchOneMember, switchWithOutage}
	threeMembers = []string{"m1", "m2", "m3"}
)

func checkMovesThereAndBack(t *testing.T) {
	t.Parallel()
	type route struct {
		name   string
		travel func(*testing.T)
	}
	for _, r := range harness.PlusNightly([]route{
		{"3.5 with an outage", func(t *testing.T) {
			j := beginOnEtcd(t, "3.5")
			// The way back is short until the last member has moved.
			j.moveToEtch("m1", "m2")
			j.follow(prepareWayBack)
			j.switchBack("m1")
			j.moveToEtch("m1", "m3")
			j.follow(prepareWayBack)
			j.switchWithOutage()
			j.end()
		}},
	}, route{"3.5 through 3.6", func(t *testing.T) {
		j := beginOnEtcd(t, "3.5")
		j.moveToEtch(threeMembers...)
		j.follow(prepareWayBack)
		j.lower("3.6", "3.7")
		j.switchBack(threeMembers...)
		j.lower("3.5", "3.6")
		for _, member := range threeMembers {
			j.run(preparation(member, "systemctl stop etcd"))
			j.switchBack(member)
		}
		j.end()
	}}, route{"3.6", func(t *testing.T) {
		j := beginOnEtcd(t, "3.6")
		j.moveToEtch(threeMembers...)
		j.follow(prepareWayBack)
		j.lower("3.6", "3.7")
		j.switchBack(threeMembers...)
		j.end()
	}}, route{"3.6 with an outage", func(t *testing.T) {
		j := beginOnEtcd(t, "3.6")
		j.moveToEtch(threeMembers...)
		j.follow(prepareWayBack)
		j.switchWithOutage()
		j.end()
	}}, route{"3.7", func(t *testing.T) {
		j := beginOnEtcd(t, "3.7")
		j.moveToEtch(threeMembers...)
		j.follow(prepareWayBack)
		j.switchBack(threeMembers...)
		j.end()
	}}, route{"from etch to 3.5", func(t *testing.T) {
		j := beginOnEtch(t, "3.5")
		j.follow(prepareWayBack)
		j.switchWithOutage()
		j.end()
	}}, route{"from etch to 3.6", func(t *testing.T) {
		j := beginOnEtch(t, "3.6")
		j.follow(prepareWayBack)
		j.lower("3.6", "3.7")
		j.switchBack(threeMembers...)
		j.end()
	}}, route{"from etch without the data directory", checkForgottenDataDir}) {
		t.Run(r.name, func(t *testing.T) {
			t.Parallel()
			r.travel(t)
		})
	}
}

// checkForgottenDataDir skips the step that sets the data directory. Both checks of the page must notice.
func checkForgottenDataDir(t *testing.T) {
	j := beginOnEtch(t, "3.7")
	j.stopWriter()
	j.run(preparation("m1", "sed -i /INITIAL_CLUSTER=/d /etc/default/etcd"))
	var failures []string
	for _, c := range j.commands(switchOneMember) {
		text := strings.Replace(c.text, "--wait", "--wait --wait-timeout 2s", 1)
		if printed, failed := j.site.Run(c.machines[0], text); failed {
			failures = append(failures, c.text+"\n"+printed)
		}
	}
	for _, want := range []string{`doctor .*\n(?s:.*)starts empty`, `member status\n(?s:.*)answered where cluster`} {
		if !slices.ContainsFunc(failures, regexp.MustCompile(want).MatchString) {
			t.Errorf("no failed command matches %s: %q", want, failures)
		}
	}
}

// journey is a cluster that follows the page.
type journey struct {
	t    *testing.T
	site *harness.Site
	// The release that the service `etcd` starts, and the members' data directory.
	release, dataDir string
	// The members that run etch.
	moved map[string]bool
	// What `doctor` prints for a member that can switch back.
	verdict string

	stopWriter   func()
	mu           sync.Mutex
	acknowledged []string
}

func newJourney(t *testing.T, release, dataDir string) *journey {
	j := &journey{t: t, site: harness.NewSite(t), dataDir: dataDir, moved: map[string]bool{}, verdict: "no problem found"}
	j.install(release)
	return j
}

// beginOnEtcd starts the cluster that is managed by hand, with Debian's etcd.
func beginOnEtcd(t *testing.T, release string) *journey {
	j := newJourney(t, release, "/var/lib/etcd/default")
	j.run(walk{setup: clusterSetup, setupWithEtcd: true}.commands(t))
	j.run(preparation(harness.Workstation, "etch certs add --user shop", "etchctl user add shop --no-password --grant-prefix shop/"))
	j.startWriter()
	j.awaitVersion(release)
	return j
}

// beginOnEtch starts the secure cluster, and then writes the settings of a cluster that is managed by hand.
func beginOnEtch(t *testing.T, release string) *journey {
	j := newJourney(t, release, "/var/lib/etcd")
	j.follow("docs/getting-started/secure-cluster.md#start-a-cluster")
	j.startWriter()
	j.awaitVersion("3.7")
	j.run(slices.DeleteFunc(pageCommands(t, clusterSetup[0]), func(c pageCommand) bool {
		return !strings.HasPrefix(c.text, "name=") && !strings.HasPrefix(c.text, "cat > /etc/default/etcd")
	}))
	return j
}

// install chooses the release that the service `etcd` starts from now on.
func (j *journey) install(release string) {
	program, link := "etcd", filepath.Join(j.site.Dir, "bin", "etcd")
	if release != "3.7" {
		program = harness.OldEtcd(j.t, release)
	}
	j.release = release
	harness.Fine(j.t, os.Remove(link))
	harness.Fine(j.t, os.Symlink(harness.OK[string](j.t)(filepath.Abs(harness.Programs[program])), link))
}

func (j *journey) run(commands []pageCommand) {
	j.t.Helper()
	harness.Fine(j.t, runCommands(j.t, j.site, commands))
}

// commands returns the commands of a section, after replacing pairs of texts in them and in their output.
func (j *journey) commands(section string, pairs ...string) []pageCommand {
	replacer := strings.NewReplacer(append(pairs, "doctor /var/lib/etcd/default", "doctor "+j.dataDir)...)
	commands := pageCommands(j.t, section)
	for i, c := range commands {
		commands[i].text = replacer.Replace(c.text)
		commands[i].shown = strings.ReplaceAll(replacer.Replace(c.shown), "/var/lib/etcd/default", j.dataDir)
	}
	return commands
}

func (j *journey) follow(section string) {
	j.t.Helper()
	j.run(j.commands(section))
}

// followOn runs a section on any member in place of m1. The table of `member status` counts only where the page shows this
// very situation. Otherwise the command must succeed, and name the member's new program.
func (j *journey) followOn(member, server string, commands []pageCommand) {
	j.t.Helper()
	for i, c := range commands {
		if c.machines[0] == "m1" {
			commands[i].machines = []string{member}
		}
		commands[i].text = strings.NewReplacer("m1:", member+":", "=m1", "="+member).Replace(c.text)
		if c.text == "etchctl member status" && (member != "m1" || j.release != "3.7") {
			commands[i].text += fmt.Sprintf(" > status && grep -E '^%s .* %s ' status", member, server)
			commands[i].hidden = true
		}
	}
	j.run(commands)
	j.awaitWrites()
}

func (j *journey) moveToEtch(members ...string) {
	j.t.Helper()
	for _, member := range members {
		commands := j.commands(moveToEtch, "data of etcd 3.7", "data of etcd "+j.release)
		for i, c := range commands {
			if strings.HasPrefix(c.text, "etchutl doctor") && j.release != "3.7" {
				commands[i].text += " | grep -E '^(before|error|warning)' | cut -d, -f1"
				commands[i].shown = strings.Split(c.shown, ",")[0] + "\nwarning: login-required: authentication is on\n"
			}
		}
		j.followOn(member, "etch", commands)
		j.moved[member] = true
	}
	if j.moved["m1"] && j.moved["m2"] && j.moved["m3"] {
		j.awaitVersion("3.7")
	}
}

func (j *journey) lower(to, from string) {
	j.t.Helper()
	j.install(to)
	// A cluster takes a downgrade only when the previous downgrade has ended.
	j.run(preparation(harness.Workstation, "until etchctl downgrade validate "+to+"; do sleep 0.2; done"))
	j.run(j.commands(lowerVersion, "3.6", to, "3.7", from))
	j.verdict = fmt.Sprintf("\nnote: downgrade: a downgrade to %s.0 is under way\netcd %[1]s: keeps the cluster at the lower version\n"+
		"What to do: complete the downgrade, or run `downgrade cancel` once the cluster runs", to)
}

func (j *journey) switchBack(members ...string) {
	j.t.Helper()
	for _, member := range members {
		commands := j.commands(switchOneMember, "target 3.7", "target "+j.release, "etcd 3.7", "etcd "+j.release, "no problem found", j.verdict)
		j.followOn(member, "etcd", commands)
		j.moved[member] = false
	}
}

func (j *journey) switchWithOutage() {
	j.t.Helper()
	j.run(j.commands(switchWithOutage, "3.5", j.release))
	j.awaitWrites()
}

// client logs in with the certificate of a user.
func (j *journey) client(user string) *clientv3.Client {
	dir := filepath.Join(j.site.Dir, harness.Workstation, "root", "certs", user)
	info := transport.TLSInfo{CertFile: dir + "/user.crt", KeyFile: dir + "/user.key", TrustedCAFile: dir + "/ca.crt"}
	config, err := info.ClientConfig()
	harness.Fine(j.t, err)
	var endpoints []string
	for _, member := range threeMembers {
		endpoints = append(endpoints, "https://127.0.0.1"+member[1:]+":"+j.site.Port("2379"))
	}
	return harness.OpenClient(j.t, clientv3.Config{Endpoints: endpoints, TLS: config, Logger: zap.NewNop()})
}

// awaitVersion waits until every member has applied this cluster version. etcd 3.5 reports no storage version.
func (j *journey) awaitVersion(release string) {
	j.t.Helper()
	for _, member := range threeMembers {
		page := "curl -s --cacert certs/ca.crt --cert certs/root/user.crt --key certs/root/user.key https://10.0.0.1" + member[1:] + ":2379/version"
		want := `"etcdcluster":"` + release + `.0"`
		if release != "3.5" {
			want += `,"storage":"` + release + `.0"`
		}
		j.run(preparation(harness.Workstation, "until "+page+" | grep -F '"+want+"'; do sleep 0.1; done"))
	}
}

// startWriter writes new keys as the user shop until the journey ends.
func (j *journey) startWriter() {
	client := j.client("shop")
	ctx, cancel := context.WithCancel(context.Background())
	var writer sync.WaitGroup
	j.stopWriter = func() { cancel(); writer.Wait() }
	j.t.Cleanup(j.stopWriter)
	writer.Go(func() {
		for n := 0; ctx.Err() == nil; n++ {
			key := fmt.Sprint("shop/", n)
			call, done := context.WithTimeout(ctx, time.Second)
			if _, err := client.Put(call, key, key); err == nil {
				j.mu.Lock()
				j.acknowledged = append(j.acknowledged, key)
				j.mu.Unlock()
			}
			done()
			time.Sleep(20 * time.Millisecond)
		}
	})
	j.awaitWrites()
}

func (j *journey) awaitWrites() {
	j.t.Helper()
	count := func() int {
		j.mu.Lock()
		defer j.mu.Unlock()
		return len(j.acknowledged)
	}
	before := count()
	harness.Until(j.t, "the client writes", harness.Holds(func() bool { return count() >= before+5 }))
}

// end demands that all members run the release, and have all acknowledged writes, the same hash and the users' permissions.
func (j *journey) end() {
	t := j.t
	j.stopWriter()
	root := j.client("root")
	all := harness.OK[*clientv3.GetResponse](t)(root.Get(harness.Timeout(), "shop/", clientv3.WithPrefix()))
	stored := map[string]string{}
	for _, kv := range all.Kvs {
		stored[string(kv.Key)] = string(kv.Value)
	}
	for _, key := range j.acknowledged {
		if stored[key] != key {
			t.Errorf("the acknowledged key %s has the value %q", key, stored[key])
		}
	}
	hashes := map[uint32]bool{}
	for _, endpoint := range root.Endpoints() {
		harness.Until(t, "the member has all writes", func() error {
			r, err := root.HashKV(harness.Timeout(), endpoint, all.Header.Revision)
			if err == nil {
				hashes[r.Hash] = true
			}
			return err
		})
	}
	if len(hashes) != 1 {
		t.Errorf("the members have the hashes %v", hashes)
	}
	j.run(preparation(harness.Workstation,
		"etchctl member status | grep -cE ' etcd +"+j.release+"' | grep -x 3",
		"etchctl get greeting | grep -x hello",
		"ETCDCTL_CERTS_DIR=certs/shop etchctl get greeting 2>&1 | grep 'permission denied'"))
	password := "change-me"
	if j.dataDir == "/var/lib/etcd" {
		password = "$(cat certs/password)"
	}
	j.run(preparation(harness.Workstation, `ETCDCTL_CERTS_DIR=certs/shop etchctl --user "root:`+password+`" get greeting | grep -x hello`))
	t.Logf("%d writes were acknowledged", len(j.acknowledged))
}
