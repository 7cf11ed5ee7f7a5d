package packaging

// docs/getting-started/secure-cluster.md and docs/operators/clusters.md work on booted machines: three members and a
// workstation. Not here: single machines (boot_test.go).

import (
	"slices"
	"strings"
	"testing"

	"etch.test/interop/harness"
)

const (
	clusterStartSection   = "docs/getting-started/secure-cluster.md#start-a-cluster"
	clusterStatusSection  = "docs/operators/clusters.md#status"
	clusterRepairSection  = "docs/operators/clusters.md#repair"
	clusterRecoverSection = "docs/operators/restore.md#recover-from-a-lost-quorum"

	askClusterStatus = "etchctl cluster status --peer-url https://10.0.0.11:2380"
)

type bootedCluster struct {
	t        *testing.T
	machines guests
	members  []*guest
}

func checkBootedCluster(t *testing.T, media bootMedia) {
	c := bootedCluster{t: t, machines: newGuests(t, media, "m1", "m2", "m3", harness.Workstation)}
	for _, name := range []string{"m1", "m2", "m3"} {
		g := c.machines[name]
		allowForEmulation(g)
		killAtForbiddenCalls(g)
		c.members = append(c.members, g)
	}
	// The page takes etchctl on the reader's machine for granted.
	c.machines[harness.Workstation].must("dpkg -i etch_*.deb")

	for _, section := range []string{clusterStartSection, clusterRepairSection, clusterRecoverSection} {
		c.enter(pageCommands(t, section)...)
		c.expectOneCluster()
	}
	c.holdsLeftoverAtRepair()
	c.holdsLeftoverAtInit()
}

// allowForEmulation adds settings for machines on which a TLS handshake or a password's hash can take seconds.
func allowForEmulation(g *guest) {
	const dir = "/etc/systemd/system/etch.service.d"
	const settings = "ETCD_HEARTBEAT_INTERVAL=1000 ETCD_ELECTION_TIMEOUT=10000 ETCD_BCRYPT_COST=4"
	g.must("mkdir " + dir + ` && printf '[Service]\nEnvironment=` + settings + `\n' >` + dir + "/slow.conf")
}

func (c bootedCluster) enter(commands ...pageCommand) {
	c.t.Helper()
	harness.Fine(c.t, runCommands(c.t, c.machines, commands))
}

// startAt returns the commands that start a cluster, from the first that has this text.
func (c bootedCluster) startAt(text string) []pageCommand {
	commands := pageCommands(c.t, clusterStartSection)
	at := slices.IndexFunc(commands, func(command pageCommand) bool { return strings.Contains(command.text, text) })
	if at < 0 {
		c.t.Fatalf("%s has no command with %q", clusterStartSection, text)
	}
	return commands[at:]
}

// expectOneCluster wants the page's status, and each member to have the key and to show it only to a user.
func (c bootedCluster) expectOneCluster() {
	c.t.Helper()
	c.enter(pageCommands(c.t, clusterStatusSection)...)
	for _, g := range c.members {
		get := "ETCDCTL_ENDPOINTS=https://" + g.address() + ":2379 " + getGreeting + " --consistency s"
		g.await("systemctl is-active etch")
		c.machines[harness.Workstation].expect(get, "hello")
		c.machines[harness.Workstation].refuses("ETCDCTL_CERTS_DIR=certs/m1 "+get, "permission denied")
		g.expect(showService+"NRestarts,ActiveState", "0\nactive")
	}
}

// holdsLeftoverAtRepair replaces m3 with a machine that was tried as a single server, and so has a key.
func (c bootedCluster) holdsLeftoverAtRepair() {
	m3 := c.machines["m3"]
	m3.must("lose_disk && mv /etc/default/etcd settings")
	m3.must("systemctl start etch && etchctl put greeting leftover")
	m3.must("mv settings /etc/default/etcd && systemctl restart --no-block etch")
	c.expectHeld(m3)
	moveLeftoverAway(m3)
	c.expectOneCluster()
}

// holdsLeftoverAtInit begins anew, after the service has run once on m3 without settings.
func (c bootedCluster) holdsLeftoverAtInit() {
	for _, g := range c.members {
		g.must("systemctl disable --now etch && rm -r /var/lib/etcd /etc/default/etcd")
	}
	m1, m3 := c.machines["m1"], c.machines["m3"]
	m3.must("systemctl start etch && systemctl stop etch")
	fromSettings, fromInit := c.startAt("mkdir -p /etc/etcd"), c.startAt("cluster init")
	c.enter(fromSettings[:len(fromSettings)-len(fromInit)]...)
	c.expectHeld(m3)
	c.machines[fromInit[0].machines[0]].refuses(fromInit[0].text, "m3 is held")
	m1.await(askClusterStatus + " 2>&1 | grep -cE '^m[12] +[^ ]+ +empty ' | grep -x 2")
	moveLeftoverAway(m3)
	c.enter(fromInit...)
	c.expectOneCluster()
}

// expectHeld wants a member to serve no client, and the status to say what to do.
func (c bootedCluster) expectHeld(g *guest) {
	c.t.Helper()
	m1, client := c.machines["m1"], c.machines[harness.Workstation]
	m1.await(askClusterStatus + " 2>&1 | grep -E '^" + g.name + " +[^ ]+ +held '")
	m1.refuses(askClusterStatus, "`member`")
	client.expect("curl -s -o /dev/null -w '%{http_code}' http://"+g.address()+":9379/readyz", "503")
	client.refuses("ETCDCTL_DIAL_TIMEOUT=10s ETCDCTL_COMMAND_TIMEOUT=10s ETCDCTL_ENDPOINTS=https://"+g.address()+":2379 "+
		getGreeting+" --consistency s", "Error")
	g.expect(showService+"NRestarts,ActiveState", "0\nactivating")
}

func moveLeftoverAway(g *guest) {
	g.must(`systemctl stop etch && mv /var/lib/etcd/member "$(mktemp -d)" && systemctl start --no-block etch`)
}
