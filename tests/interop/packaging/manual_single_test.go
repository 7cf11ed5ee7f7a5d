package packaging

// Takes the single server of the guides through the other pages of the manual, as a part of TestManual.

import (
	"regexp"
	"slices"
	"strings"
	"testing"

	"etch.test/interop/harness"
)

const restoreSingleServer = "docs/operators/restore-by-hand.md#restore-a-single-server"

func checkSingleServers(t *testing.T) {
	t.Parallel()
	for name, steps := range map[string]func(*testing.T) []pageCommand{
		"without settings": defaultServerSteps, "configured": configuredServerSteps,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			commands := slices.Concat(onSingleServer(t, installPackage, startService), steps(t))
			s := harness.NewSite(t)
			defer s.Close()
			harness.Fine(t, runCommands(t, s, commands))
		})
	}
}

// preparation returns commands whose output does not count.
func preparation(machine string, lines ...string) (commands []pageCommand) {
	for _, line := range lines {
		commands = append(commands, pageCommand{place: "preparation", machines: []string{machine}, text: line, hidden: true})
	}
	return commands
}

var otherMembersLine = regexp.MustCompile(`(?m)^.*(\bm[23]\b|10\.0\.0\.1[23]).*\n`)

// onSingleServer returns the commands of sections, without the machines m2 and m3 and without the output about them.
func onSingleServer(t *testing.T, parts ...string) []pageCommand {
	commands := walk{parts: parts}.commands(t)
	for i, c := range commands {
		commands[i].machines = slices.DeleteFunc(c.machines, func(machine string) bool { return machine == "m2" || machine == "m3" })
		commands[i].shown = otherMembersLine.ReplaceAllString(c.shown, "")
	}
	return commands
}

func defaultServerSteps(t *testing.T) []pageCommand {
	// The stored peer URL has the default port, which is not free here.
	return slices.Concat(
		onSingleServer(t, restoreSingleServer, upgradePackage),
		preparation("m1", "etchctl cluster status --peer-url http://127.0.0.1:2380"),
	)
}

func configuredServerSteps(t *testing.T) []pageCommand {
	harness.Installed(t, "age-keygen")
	return slices.Concat(
		onSingleServer(t, configureService),
		// The other pages assume these variables, and keep the certificates and the archive's key on the workstation.
		preparation("m1", "export ETCDCTL_CERTS_DIR=/etc/etcd"),
		preparation(harness.Workstation, "scp -r m1:certs m1:archive.key .", `ln -s m1/srv/archive "$MACHINE"/../archive`,
			"export ETCDCTL_CERTS_DIR=~/certs/root ETCDCTL_ENDPOINTS=https://10.0.0.11:2379"),
		onSingleServer(t,
			"docs/operators/clusters.md#status",
			"docs/operators/backup.md#see-what-the-archive-has", "docs/operators/restore.md#put-keys-back",
			"docs/operators/restore.md#restore-the-archive", "docs/operators/backup.md#verify-the-archive",
			"docs/operators/backup.md#take-a-backup", "docs/operators/backup.md#test-a-backup",
			"docs/operators/restore.md#restore-a-snapshot", upgradePackage, "docs/reference/versions.md#upgrade-a-cluster",
		),
		addMember(t, "2", "m1"),
		addMember(t, "3", "m1", "m2"),
		preparation("m1", "etchctl cluster status", "etchctl member list | grep -c started | grep -x 3"),
		preparation(harness.Workstation, "ETCDCTL_ENDPOINTS=https://10.0.0.13:2379 etchctl get greeting | grep -x hello"),
	)
}

// addMember returns the steps by which the manual adds m4, for the machine with another number.
func addMember(t *testing.T, number string, existing ...string) (commands []pageCommand) {
	name := "m" + number
	rename := strings.NewReplacer("m4", name, "10.0.0.14", "10.0.0.1"+number)
	for _, c := range pageCommands(t, "docs/operators/clusters.md#grow-and-shrink") {
		if strings.HasPrefix(c.text, "sed ") {
			break // The removal begins here.
		}
		c.text, c.shown = rename.Replace(c.text), rename.Replace(c.shown)
		if len(c.machines) > 1 {
			c.machines = append(existing, name)
		} else {
			c.machines = []string{rename.Replace(c.machines[0])}
		}
		commands = append(commands, c)
		if strings.HasPrefix(c.text, "scp m1:/etc/default/etcd") {
			// The test has written the paths and the address of m1 into the settings. The archive stays on m1, as the shared store.
			commands = append(commands, preparation(name,
				"scp m1:/etc/etcd/archive.key /etc/etcd/", "mkdir -p /var/log/etch",
				"sed -i '/CONSOLE/d; /ARCHIVE_URL/!s|/m1/|/"+name+"/|; s|10.0.0.11|10.0.0.1"+number+"|' /etc/default/etcd")...)
		}
	}
	return commands
}
