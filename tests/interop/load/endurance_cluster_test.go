package load

// The processes of the endurance test, their shortened periods, and their faults.

import (
	"crypto/x509"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// faultyMember is the place of the only member that suffers faults.
const faultyMember = 2

// enduranceProcess is a member, a replica, a gRPC proxy or a gateway.
type enduranceProcess struct {
	harness.Front
	title string
	route fleetRoute
	// isSteady says that the process runs for the whole test and is measured. The other processes suffer the faults.
	isSteady bool
}

func (p enduranceProcess) hasData() bool { return p.route == directRoute || p.route == replicasRoute }

type enduranceCluster struct {
	*fleetCluster
	archive   harness.Archive
	processes []enduranceProcess
	removed   []string // the IDs of the replaced members, as in the labels of metrics
}

func startEnduranceCluster(t testing.TB, length time.Duration) *enduranceCluster {
	plan := fleetPlan{users: 1, fronts: 2, drain: 2 * time.Second}
	c := &enduranceCluster{
		fleetCluster: &fleetCluster{plan: plan, program: "etch", ca: harness.NewLastingAuthority(t, "endurance", length)},
		archive:      harness.ArchiveInDirectory(t),
	}
	c.identity = c.ca.Sign(t, "member", nil)
	c.Cluster = harness.NewSecureCluster(t, []string{"etch", "etch", "etch"}, func(int) []string { return nil })
	c.Access.TLS = c.ca.TLSConfig(t, c.ca.Sign(t, "root", nil))
	c.clientTLS = c.ca.TLSConfig(t, c.ca.Sign(t, "client", withoutCommonName))
	for i, s := range c.Members {
		flags := enduranceFlags(t, s, slices.Concat(c.commonFlags(t, s), plan.flagsFor("etch"), []string{
			"--auto-compaction-retention=30s", "--corrupt-check-time=30s", "--max-wals=2",
			"--archive-base-interval=20s", "--archive-verify-interval=40s", "--archive-retention=40s",
		}))
		c.ownFlags = append(c.ownFlags, flags)
		s.Own, s.Env = append(s.Own, flags...), c.archive.Variables()
		c.processes = append(c.processes, enduranceProcess{harness.Front{Server: s, ReadyLine: harness.ReadyLine}, fmt.Sprint("member-", i), directRoute, i != faultyMember})
	}
	c.Start(t)
	for _, s := range c.Members {
		c.admins = append(c.admins, c.ClientOf(t, s.OwnEndpoint()))
	}
	c.addUsers(t)
	for _, plan.route = range []fleetRoute{replicasRoute, proxyRoute, gatewayRoute} {
		c.startFronts(t, plan)
		for i, front := range c.fronts[len(c.fronts)-plan.fronts:] {
			if plan.route == replicasRoute {
				front.Own = enduranceFlags(t, front.Server, front.Own)
				front.Restart(t, syscall.SIGTERM)
			}
			title := fmt.Sprint(strings.TrimSuffix(string(plan.route), "s"), "-", i)
			c.processes = append(c.processes, enduranceProcess{front, title, plan.route, i == 0})
		}
	}
	return c
}

// enduranceFlags adapts the fleet test's flags of a member or a replica.
func enduranceFlags(t testing.TB, s *harness.Server, flags []string) []string {
	// The clients reach these limits only if the server keeps counting clients that have left.
	limits := filepath.Join(t.TempDir(), "limits.yaml")
	harness.Renew(t, limits, fmt.Appendf(nil, "limits: [{prefix: %s, watchers: %d, requests-per-second: 100000}]",
		fleetPrefix, 200**enduranceVisitsFlag))
	// JSON clients use the gRPC port, because the gateways forward to that port.
	flags = slices.DeleteFunc(flags, func(flag string) bool { return strings.HasPrefix(flag, "--listen-client-http-urls") })
	return append(flags,
		"--scrub-interval=20s", "--auth-token-ttl=10", "--bcrypt-cost=4", "--snapshot-count=200", "--snapshot-catchup-entries=200",
		"--watch-progress-notify-interval=5s", "--metrics=extensive", "--limits-file="+limits,
		"--access-log="+filepath.Join(filepath.Dir(s.Dir), "access.log"), "--enable-log-rotation",
		`--log-rotation-config-json={"maxsize": 1, "maxbackups": 2, "compress": true}`)
}

func withoutCommonName(cert *x509.Certificate) { cert.Subject.CommonName = "" }

func (c *enduranceCluster) steady() []enduranceProcess {
	return slices.DeleteFunc(slices.Clone(c.processes), func(p enduranceProcess) bool { return !p.isSteady })
}

// renewCertificates replaces the files of all servers, and the client certificate of the steady proxy.
func (c *enduranceCluster) renewCertificates(t testing.TB) {
	c.ca.Sign(t, "member", nil)
	c.ca.Sign(t, "proxy0", withoutCommonName)
}

type enduranceFault struct {
	title string
	run   func(testing.TB)
}

// faults returns the faults and maintenance tasks, of which each round has one.
func (c *enduranceCluster) faults() []enduranceFault {
	member := c.processes[faultyMember]
	fronts := slices.DeleteFunc(slices.Clone(c.processes), func(p enduranceProcess) bool { return p.isSteady || p.route == directRoute })
	asLeader := func(fault func(testing.TB)) func(testing.TB) {
		return func(t testing.TB) {
			c.transferTo(t, faultyMember)
			fault(t)
		}
	}
	frequent := []enduranceFault{
		{"backup and defragmentation", c.maintain},
		{"kill -9 of the leader", asLeader(restartFault(syscall.SIGKILL, member))},
		{"kill -9 of the fronts", restartFault(syscall.SIGKILL, fronts...)},
		{"frozen leader", asLeader(freezeFault(member))},
		{"frozen fronts", freezeFault(fronts...)},
		{"restart of a member", restartFault(syscall.SIGTERM, member)},
		{"restart of the fronts", restartFault(syscall.SIGTERM, fronts...)},
		{"leader transfer", func(t testing.TB) { c.transferTo(t, (c.Leader(t)+1)%faultyMember) }},
	}
	return slices.Concat(frequent, []enduranceFault{{"replacing a member", c.replaceFaultyMember}}, frequent)
}

func (c *enduranceCluster) replaceFaultyMember(t testing.TB) {
	oldDir := c.Members[faultyMember].Dir
	c.removed = append(c.removed, fmt.Sprintf("%x", c.memberID(t, faultyMember)))
	c.replaceMember(t, faultyMember)
	harness.Fine(t, os.RemoveAll(oldDir))
}

func restartFault(signal syscall.Signal, victims ...enduranceProcess) func(testing.TB) {
	return func(t testing.TB) {
		for _, p := range victims {
			p.Stop(t, signal)
			if p.Log.Of("panicked") > 0 {
				t.Errorf("%s has panicked:\n%s", p.title, p.Log.Tail())
			}
			p.Start(t)
		}
	}
}

func freezeFault(victims ...enduranceProcess) func(testing.TB) {
	return func(t testing.TB) {
		for _, p := range victims {
			defer p.Cmd.Process.Signal(syscall.SIGCONT)
			p.Pause(t)
		}
		time.Sleep(fleetFaultLength)
	}
}

// maintain saves a snapshot and defragments one member. The other steady member must stay level without defragmentation.
func (c *enduranceCluster) maintain(t testing.TB) {
	snapshot := harness.OK[*clientv3.SnapshotResponse](t)(c.admin().SnapshotWithVersion(harness.Timeout())).Snapshot
	defer snapshot.Close()
	harness.OK[int64](t)(io.Copy(io.Discard, snapshot))
	harness.OK[*clientv3.DefragmentResponse](t)(c.admin().Defragment(harness.Timeout(), c.Members[0].OwnEndpoint()))
}

// checkProcesses restarts each faulty process that has exited by itself, and reports whether all steady processes run.
func (c *enduranceCluster) checkProcesses(t testing.TB) bool {
	for _, p := range c.processes {
		select {
		case <-p.Exited:
			t.Errorf("ERROR: %s has exited: %v\n%s", p.title, p.Err, p.Log.Tail())
			if p.isSteady {
				return false
			}
			runWithoutAbort(t, "restarting "+p.title, p.Start)
		default:
		}
	}
	return true
}

// checkPeriodicWork checks in the logs of the steady processes that each periodic task has run repeatedly.
func (c *enduranceCluster) checkPeriodicWork(t testing.TB) {
	count := func(line string) (sum int) {
		for _, p := range c.steady() {
			sum += p.Log.Of(line)
		}
		return sum
	}
	for _, line := range []string{
		"scrubbed the database", "finished scheduled compaction", "saved snapshot", "reloaded TLS files",
		"archived a base", "a trial restore of the archive has passed", "pruned the archive",
	} {
		fmt.Printf("%d times: %s\n", count(line), line)
		// Each of the three steady processes with data scrubs once at its start.
		if count(line) <= 3 {
			t.Errorf("the logs have %q only %d times", line, count(line))
		}
	}
	for _, line := range []string{"panicked", "a trial restore of the archive has failed"} {
		if count(line) > 0 {
			t.Errorf("the logs have %q %d times", line, count(line))
		}
	}
}
