package packaging

// What ships works in a booted Debian, by the manual's commands: the package under systemd, the tarball, and the image
// under containerd and Docker. See tests/boot/README.md. Not here: the machines (harness_boot_test.go).

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

const (
	installPackage   = "docs/getting-started/install.md#debian-package"
	installTarball   = "docs/getting-started/install.md#tarball"
	startService     = "docs/getting-started/install.md#start-a-single-server"
	configureService = "docs/getting-started/single-server.md#configure-the-service"
	upgradePackage   = "docs/getting-started/install.md#upgrade-the-package"
	removePackage    = "docs/getting-started/install.md#remove-the-package"
	runWithDocker    = "docs/getting-started/install.md#run-the-image"
	moveFromDebian   = "docs/operators/replace-etcd-34.md#move-a-single-member-of-etcd-34"
	goBackToDebian   = "docs/operators/replace-etcd-34.md#go-back-to-etcd-34"
)

// bootedManual has the sections that TestBoot runs.
var bootedManual = []string{
	installPackage, installTarball, startService, configureService, upgradePackage, removePackage, runWithDocker,
	moveFromDebian, goBackToDebian,
}

func TestBoot(t *testing.T) {
	if os.Getenv("ETCH_PACKAGES") == "" {
		t.Skip("ETCH_PACKAGES names no packages; tests/boot/run.sh builds them and runs this test")
	}
	deb := shippedFile(t, "etch_*_amd64.deb")
	media := newBootMedia(t, deb, nextPackage(t, deb), shippedFile(t, "*-x86_64.tar.gz"), shippedFile(t, "*-x86_64-image.tar"))
	// Not parallel: on busy cores, emulated members miss their heartbeats.
	t.Run("cluster", func(t *testing.T) {
		skipShortBoot(t)
		checkBootedCluster(t, media)
	})
	type steps []func(*guest)
	for _, machine := range []struct {
		name    string
		isShort bool
		steps   steps
	}{
		{"package", true, steps{installs, survivesPowerLoss, servesAllFeatures, upgrades, isRemoved, runsInDocker}},
		{"debian-etcd", false, steps{movesFromDebian, reboots, movesBackToDebian, outlivesDebiansPackage}},
		{"tarball", false, steps{installsTarball, survivesPowerLoss, survivesPowerLoss, losesWritesWithoutFsync}},
		{"auto-join", false, steps{createsCluster, restartsWithoutEnd}},
		{"containerd", false, steps{runsInContainerd}},
	} {
		t.Run(machine.name, func(t *testing.T) {
			if !machine.isShort {
				skipShortBoot(t)
			}
			t.Parallel()
			g := newGuests(t, media, "m1")["m1"]
			for _, step := range machine.steps {
				step(g)
			}
		})
	}
}

func skipShortBoot(t *testing.T) {
	if testing.Short() {
		t.Skip("-short boots one machine; tests/boot/run.sh boots all")
	}
}

// nextPackage makes next.deb: the same package with a higher version.
func nextPackage(t *testing.T, deb string) string {
	dir := filepath.Join(t.TempDir(), "next")
	harness.OnHost(t, "dpkg-deb", "--raw-extract", deb, dir)
	harness.OnHost(t, "sed", "-i", "/^Version:/s/$/+next/", dir+"/DEBIAN/control")
	harness.OnHost(t, "dpkg-deb", "-Zgzip", "-z1", "--root-owner-group", "--build", dir)
	return dir + ".deb"
}

// follow runs sections of the manual.
func (g *guest) follow(parts ...string) {
	g.t.Helper()
	g.enter(walk{parts: parts}.commands(g.t)...)
}

// enter runs commands of the manual. The machine is also the workstation.
func (g *guest) enter(commands ...pageCommand) {
	g.t.Helper()
	harness.Fine(g.t, runCommands(g.t, guests{g.name: g, harness.Workstation: g}, commands))
}

const (
	getGreeting   = "etchctl get greeting --print-value-only"
	showService   = "systemctl show etch --value -p "
	serverProcess = "/proc/$(" + showService + "MainPID)"
)

func installs(g *guest) {
	// As a removed etcd can leave it: without the user.
	g.must("groupadd --system etcd")
	g.follow(installPackage)
	g.expect(showService+"ActiveState,UnitFileState", "inactive\ndisabled")
	g.follow(startService)
	g.expect("stat -c %U:%G:%a /var/lib/etcd /var/lib/etcd/member/snap/db", "etcd:etcd:700\netcd:etcd:600")
	g.expect("grep ^Seccomp: "+serverProcess+"/status", "Seccomp:\t2")
	g.expect(showService+"SystemCallErrorNumber", "38") // ENOSYS
	g.expect("/usr/lib/etch/bin/etcdctl get greeting --print-value-only", "hello")
	g.must("grep -q 'Copyright.*Tokio' /usr/share/doc/etch/THIRD-PARTY")
}

func installsTarball(g *guest) { g.follow(installTarball, startService) }

// killAtForbiddenCalls shows the calls that the unit's filter would let fail, which a server can hide by going on.
func killAtForbiddenCalls(g *guest) {
	const dir = "/run/systemd/system/etch.service.d"
	g.must("mkdir " + dir + ` && printf '[Service]\nSystemCallErrorNumber=\n' >` + dir + "/kill.conf && systemctl daemon-reload")
}

func servesAllFeatures(g *guest) {
	killAtForbiddenCalls(g)
	g.follow(configureService)

	const curl = "curl -fsS --compressed --cacert certs/ca.crt --cert certs/root/user.crt --key certs/root/user.key https://127.0.0.1"
	g.must("! curl -fsS --cacert certs/ca.crt https://127.0.0.1:2379/version")
	g.must(curl + ":2382/ | grep '<title>etch'")
	g.must(curl + ":2379/metrics | grep '^process_open_fds [1-9]'")
	g.await(`grep '"certificate":"root".*"key":"greeting"' /var/log/etch/access.log`)

	// A profile has samples only while the server works.
	g.must(curl + ":2379/debug/pprof/profile?seconds=3 -o profile & " +
		"while kill -0 $! 2>/dev/null; do etchctl endpoint hashkv >/dev/null; done; wait $!")
	g.must("zcat -f profile | grep -ac etch_")

	const archive = "ETCD_ARCHIVE_URL=file:///srv/archive ETCD_ARCHIVE_KEY_FILE=archive.key etch archive "
	g.await(archive + "list | grep 'first .*Z$'")
	g.must("etchctl put archived yes-it-is")
	g.await("rm -f restored.db; " + archive + "restore latest --output restored.db && grep -c yes-it-is restored.db")

	g.must("etchctl compaction --physical 3 && etchctl defrag && etchctl snapshot save backup.db")
	g.expect("etchutl verify backup.db", "backup.db is whole")
	g.expect(showService+"NRestarts,ActiveState", "0\nactive")
}

func upgrades(g *guest) {
	commands := pageCommands(g.t, upgradePackage)
	g.must("ln -sf /mnt/next.deb etch_*.deb")
	g.enter(commands[0])
	g.must("dpkg-query -W etch | grep +next")
	g.must("readlink " + serverProcess + "/exe | grep deleted")
	g.enter(commands[1:]...)
	g.expect("readlink "+serverProcess+"/exe", "/usr/bin/etch")
	g.expect(showService+"UnitFileState", "enabled")
	g.expect(getGreeting, "hello")
}

func isRemoved(g *guest) {
	process := g.must("echo " + serverProcess)
	g.follow(removePackage)
	g.must("test ! -e " + process)
	g.must("! journalctl -b -u etch | grep 'Failed with result'")
	g.must("dpkg --purge etch")
	g.expect("find /etc/systemd/system /usr/{bin,lib,share/doc} -maxdepth 2 -name 'etch*' -o -name etcd.service", "")
	g.must("ls /var/lib/etcd/member/snap/db /etc/default/etcd && id etcd")
}

func reboots(g *guest) {
	g.reboot()
	g.expect(showService+"NRestarts,ActiveState", "0\nactive")
	g.expect(getGreeting, "hello")
	g.must("journalctl -b -1 -u etch | grep 'Deactivated successfully'")
}

func createsCluster(g *guest) {
	g.follow(installPackage)
	killAtForbiddenCalls(g)
	// The member has to find itself in the list by a name of one of its addresses.
	g.must("echo 10.0.0.11 db.test >>/etc/hosts")
	g.must(`printf '%s\n' ETCD_AUTO_JOIN=true ETCD_INITIAL_CLUSTER=first=http://db.test:2380 ` +
		"ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379 >/etc/default/etcd")
	g.must("systemctl enable --now --no-block etch")
	g.must("etchctl cluster init --peer-url http://db.test:2380 && systemctl start etch && etchctl put greeting hello")
	g.expect(showService+"NRestarts,ActiveState", "0\nactive")
}

// restartsWithoutEnd gives the server an address that comes late. By default, systemd gives up after five starts.
func restartsWithoutEnd(g *guest) {
	// Under emulation, five starts can take longer than the default interval.
	g.expect(showService+"StartLimitIntervalUSec", "0")
	g.must("echo ETCD_LISTEN_METRICS_URLS=http://10.0.0.99:9379 >>/etc/default/etcd && systemctl restart --no-block etch")
	g.await("[ $(" + showService + "NRestarts) -gt 5 ]")
	g.must("ip address add 10.0.0.99 dev lo")
	g.await("systemctl is-active etch")
	g.expect(getGreeting, "hello")
}

func movesFromDebian(g *guest) {
	g.must("apt install /opt/etcd-server_*.deb && etcdctl put greeting hello")
	g.follow(moveFromDebian)
	g.expect("systemctl show etcd --value -p Id", "etch.service")
}

func movesBackToDebian(g *guest) {
	g.follow(goBackToDebian)
	g.reboot()
	g.expect("readlink /proc/$(systemctl show etcd --value -p MainPID)/exe", "/usr/bin/etcd")
	g.expect(showService+"ActiveState", "inactive")
	g.expect(getGreeting, "hello")
}

// outlivesDebiansPackage checks what replace-etcd.md says of `apt remove etcd-server`.
func outlivesDebiansPackage(g *guest) {
	g.must("systemctl disable --now etcd && systemctl enable --now etch && apt remove etcd-server")
	g.expect(showService+"ActiveState,UnitFileState", "inactive\nenabled")
	g.expect("systemctl start etch && "+getGreeting, "hello")
}

// expectConfined wants a process to have an ordinary user, no capabilities, and a read-only root.
func expectConfined(g *guest, pid string) {
	g.expect("awk '/^(Uid|CapEff|Seccomp):/ { print $2 }' /proc/"+pid+"/status", "65532\n0000000000000000\n2")
	g.must("grep '^[^ ]* / [^ ]* ro,' /proc/" + pid + "/mounts")
}

func runsInContainerd(g *guest) {
	g.must("systemctl start containerd")
	g.must("ctr images import etch-*-image.tar && image=$(ctr images list -q | grep ^localhost/etch:)")
	g.must("install -d -o 65532 -g 65532 -m 700 /srv/etch && touch /etc/resolv.conf")
	// ctr 1.6 has no flag for the user, so it goes into the specification that ctr derives from the image.
	g.must("ctr containers create --net-host --read-only --seccomp " +
		"--mount type=bind,src=/srv/etch,dst=/var/lib/etcd,options=rbind $image template")
	g.must(`ctr containers info --spec template | sed -E 's/("[ug]id": )0/\165532/; s|"rootfs"|"/media"|' >spec.json`)
	g.must("ctr images mount --rw $image /media && ctr run -d --null-io --config spec.json etch")
	g.expect("ctr tasks exec --exec-id put etch etcdctl --dial-timeout=60s --command-timeout=60s put greeting hello", "OK")
	pid := g.must("ctr tasks list | awk '/^etch / { print $2 }'")
	expectConfined(g, pid)
	g.must("test -s /proc/" + pid + "/root/usr/share/doc/etch/THIRD-PARTY")
	g.must("ctr tasks kill etch")
	g.await("ctr tasks list | grep STOPPED")
	// It reports any exit status but 0.
	g.expect("ctr tasks delete etch", "")
	g.must("grep -c greeting /srv/etch/default.etcd/member/snap/db")
}

// runsInDocker also uses containerd and runc, but not containerd's store of images.
func runsInDocker(g *guest) {
	g.must("unset ETCDCTL_{ENDPOINTS,CERTS_DIR}; systemctl start docker")
	for _, c := range pageCommands(g.t, runWithDocker) {
		// The shell's long timeouts are needed in the container too.
		c.text = strings.Replace(c.text, "docker exec", "docker exec -e ETCDCTL_DIAL_TIMEOUT -e ETCDCTL_COMMAND_TIMEOUT", 1)
		g.enter(c)
	}
	expectConfined(g, g.must("docker inspect -f '{{.State.Pid}}' etch"))
	g.must("! curl -sS http://10.0.0.11:2379/version")
	g.expect("docker stop -t 600 etch && docker wait etch && docker start etch", "etch\n0\netch")
	g.expect("etcdctl get greeting --print-value-only", "hello")
}

func survivesPowerLoss(g *guest) {
	if lost := writesLostWithPower(g); lost > 0 {
		g.t.Fatalf("%d acknowledged writes are lost", lost)
	}
}

// losesWritesWithoutFsync shows that survivesPowerLoss can fail.
func losesWritesWithoutFsync(g *guest) {
	g.must("echo ETCD_UNSAFE_NO_FSYNC=true >/etc/default/etcd")
	reboots(g)
	// Otherwise the kernel could write all of the data by chance, or such a part that the server does not start.
	g.must("echo 0 >/proc/sys/vm/dirty_writeback_centisecs && mount -o remount,commit=3600 /dev/nvme0n1 /")
	if writesLostWithPower(g) == 0 {
		g.t.Fatal("no write is lost without fsync")
	}
}

// writesLostWithPower cuts the power under writes, boots, and counts the acknowledged writes that are missing.
func writesLostWithPower(g *guest) int {
	// Neither cp nor systemctl syncs what it has installed.
	g.must("sync")
	acknowledged := writeUntilPowerLoss(g)
	total := len(acknowledged)
	g.boot()
	g.expect(showService+"NRestarts,ActiveState", "0\nactive")
	for _, kv := range harness.OK[*clientv3.GetResponse](g.t)(g.client().Get(harness.Timeout(), "power/", clientv3.WithPrefix())).Kvs {
		if key := string(kv.Key); acknowledged[key] == kv.ModRevision && string(kv.Value) == powerValue(key) {
			delete(acknowledged, key)
		}
	}
	g.t.Logf("%d of %d acknowledged writes are lost", len(acknowledged), total)
	return len(acknowledged)
}

// powerValue is longer than a sector.
func powerValue(key string) string { return strings.Repeat(key, 64) }

// writeUntilPowerLoss returns the revisions of the acknowledged writes, by key.
func writeUntilPowerLoss(g *guest) map[string]int64 {
	const writers, enough = 8, 1000
	client, acknowledged := g.client(), map[string]int64{}
	ctx, cancel := context.WithTimeout(g.t.Context(), guestPatience)
	defer cancel()
	var lock sync.Mutex
	var running sync.WaitGroup
	for writer := range writers {
		running.Go(func() {
			for i := 0; ctx.Err() == nil; i++ {
				key := fmt.Sprintf("power/%d/%d", writer, i)
				put, err := client.Put(ctx, key, powerValue(key))
				if err != nil {
					continue
				}
				lock.Lock()
				if acknowledged[key] = put.Header.Revision; len(acknowledged) == enough {
					g.cutPower()
					cancel()
				}
				lock.Unlock()
			}
		})
	}
	running.Wait()
	if len(acknowledged) < enough {
		g.t.Fatalf("only %d writes were acknowledged", len(acknowledged))
	}
	return acknowledged
}
