package drill

// The procedures of real installers and managers, and known mistakes of operators.

import (
	"fmt"
	"testing"

	"etch.test/interop/harness"
)

// Beginnings of scripts.
const (
	one   = "start 1; check 1\n"
	two   = "set 12 list=12; start 12; check 12\n"
	three = "set 123 list=123; start 123; check 123\n"
	// kubeadm and RKE2 begin with one member, and add learners. Each member keeps the list of its first start.
	grown = "start 1; write 1; add 23 learner; check 123\n"
)

// outcome is how a procedure is known to end.
type outcome int

const (
	// etcd ends well, which also shows that the script is a working procedure.
	works outcome = iota
	// etcd does not end well, so etch may refuse.
	mistake
	// etcd does not end well, but etch must, without a refusal.
	worksOnlyOnEtch
)

var procedures = []struct {
	name    string
	outcome outcome
	script  string
}{
	// Guides for kubeadm give the tool only --data-dir for a single server, and leave the manifests as they are.
	{"kubeadm/etcdutl", works, one + `save 1; write 1
		stop 1; wipe 1; restore 1 tool=etch-as-etcdutl; expect backup; start 1; check 1
		kill 1; start 1; check 1`},
	{"kubeadm/etcdctl-3.4", worksOnlyOnEtch, one + `save 1; write 1
		stop 1; wipe 1; restore 1 tool=etcdctl-3.4; expect backup; start 1; check 1
		kill 1; start 1; check 1`},
	{"kubeadm/etcdctl-3.4-with-member-flags", works, one + `save 1; write 1
		stop 1; wipe 1; restore 1 tool=etcdctl-3.4 list=1; expect backup; start 1; check 1`},
	{"kubeadm/three-with-etcdutl", works, grown + `save 2; write 1
		kill 123; wipe 123; restore 123 list=123; expect backup; start 123; check 123`},
	{"kubeadm/three-with-etcdctl-3.4", worksOnlyOnEtch, grown + `save 2; write 1
		kill 123; wipe 123; restore 123 list=123 tool=etcdctl-3.4; expect backup; start 123; check 123`},
	{"kubeadm/first-member-loses-its-disk", mistake, grown + `lead 2; kill 1; wipe 1; write 2; start 1; check 123`},

	// Kubespray restores the survivor's own snapshot as a cluster of one, with the old token, and adds voters.
	{"kubespray/lost-quorum", works, `set 123 token=k8s_etcd;` + three + `set 123 state=existing; lead 2; check 123
		kill 23; wipe 23; save 1; stop 1; wipe 1; restore 1 list=1 tool=etch-as-etcdutl; expect backup
		set 1 list=1; start 1; check 1; add 23; check 123`},
	{"kubespray/broken-member", works, three + `kill 3; wipe 3; write 1; remove 3; add 3; check 123`},

	// `--cluster-reset` of RKE2 and k3s starts once with --force-new-cluster and a new name, after an optional restore.
	{"rke2/reset", works, grown + `lead 2; check 123; kill 23; stop 1
		set 1 name=reset force; start 1; stop 1; set 1 force=off; start 1; check 1
		wipe 23; add 23 learner; check 123`},
	{"rke2/restore", works, grown + `save 1; write 1; kill 123; wipe 1; restore 1 list=1; expect backup
		set 1 name=reset force; start 1; stop 1; set 1 force=off; start 1; check 1
		wipe 23; add 23 learner; check 123`},
	{"rke2/restore-beside-the-other-servers", works, grown + `save 2; lead 1; write 1; stop 2; wipe 2; restore 2 list=2; expect backup
		set 2 name=reset list=2 state=new force; start 2; stop 2; set 2 force=off; start 2; check 2
		kill 13; wipe 13; add 13 learner; check 123`},
	// Before a start, k3s reads its certificates from a forced copy of the data, at another address.
	{"rke2/temporary-copy", works, one + `stop 1; set 1 force; start 1; set 1 force=off; add 23 learner; lead 2; check 123
		kill 23; stop 1; copy-away 1; copy-back 4 from=1; set 4 force; start 4; kill 4
		start 123; check 123`},

	// Pacemaker's agent podman-etcd recovers a cluster of two with the flag, and does not restart the survivor afterwards.
	{"pacemaker/same-survivor-twice", works, two + `lead 2; check 12
		kill 2; stop 1; set 1 force; start 1; set 1 force=off; check 1; wipe 2; add 2 learner; lead 2; check 12
		kill 2; stop 1; set 1 force; start 1; set 1 force=off; check 1; wipe 2; add 2 learner; check 12`},
	{"pacemaker/learner-is-lost", works, one + `stop 1; set 1 force; start 1; add 2 learner unstarted
		stop 1; start 1; check 1; add 2 learner; check 12`},
	// A node that stops cleanly leaves the cluster first, and the last node starts with the flag.
	{"pacemaker/clean-stops", works, two + `lead 1
		remove 2; check 1; stop 1; set 1 force; start 1; wipe 2; add 2 learner; lead 1; check 12
		remove 2; check 1; stop 1; start 1; wipe 2; add 2 learner; check 12`},

	// Bitnami's scripts start a member with data once to see whether it is still a member, and then with the state `existing`.
	{"bitnami/restarts", works, three + `stop 3; write 1; start 3; stop 3; set 3 state=existing; start 3; check 123
		lead 1; remove 2; write 1; wipe 2; add 2; check 123`},
	{"bitnami/removed-member-returns", mistake, three + `lead 1; stop 3; remove 3; write 1; start 3; check 123`},
	// After the loss of the quorum, each pod restores the backup with the old token when it restarts.
	{"bitnami/disaster-recovery", works, three + `save 1; write 1; kill 123; expect backup
		wipe 12; restore 12 list=123 tool=etch-as-etcdutl; start 12; write 1
		wipe 3; restore 3 list=123 tool=etch-as-etcdutl; start 3; check 123`},

	{"force/twice-with-three-voters", works, one + `stop 1; set 1 force; start 1; add 23 learner; lead 2; check 123
		kill 23; stop 1; start 1; check 1`},
	{"force/forgotten", mistake, one + `stop 1; set 1 force; start 1; add 23 learner; lead 2; check 123
		stop 1; write 2; start 1; check 123`},
	{"force/beside-a-quorum", mistake, three + `lead 2; stop 1; write 2; set 1 force; start 1; check 123`},

	{"copy/back-over-a-restore", works, one + `save 1; write 1; stop 1; copy-away 1
		wipe 1; restore 1 list=1; expect backup; start 1; check 1
		stop 1; copy-back 1; expect copy; start 1; check 1`},
	{"copy/back-over-a-restore-by-etchutl", works, one + `save 1; write 1; stop 1; copy-away 1
		wipe 1; restore 1 list=1 tool=etchutl; expect backup; start 1; check 1
		stop 1; copy-back 1; expect copy; start 1; check 1`},
	{"copy/only-the-files-of-etcd", works, one + `save 1; write 1; kill 1; wipe 1; restore 1 tool=etch-as-etcdutl; expect backup
		copy-away 1 etcd-files; wipe 1; copy-back 1; start 1; check 1`},
	{"copy/old-copy-of-one-member", mistake, three + `lead 1; stop 3; copy-away 3; start 3; lead 1; check 123
		kill 3; wipe 3; copy-back 3; start 3; check 123`},

	{"restore/one-member-without-flags", mistake, three + `save 1; lead 1; kill 3; wipe 3; write 1
		restore 3 tool=etchutl; start 3; check 123`},
	{"restore/all-members-without-flags", mistake, three + `save 1; write 1; kill 123; wipe 123
		restore 123 tool=etch-as-etcdutl; expect backup; start 123; check 123`},
	{"restore/with-wal-dir", works, `set 123 wal-dir;` + three + `save 1; write 1; kill 123; wipe 123
		restore 123 list=123 token=new tool=etchutl; expect backup; start 123; check 123`},
	{"restore/without-the-wal-dir", works, `set 1 wal-dir;` + one + `save 1; write 1; stop 1; wipe 1
		restore 1 list=1 wal-dir=off; expect backup; start 1; check 1`},
	{"restore/without-the-wal-dir-by-etcdctl-3.4", works, `set 1 wal-dir;` + one + `save 1; write 1; stop 1; wipe 1
		restore 1 list=1 wal-dir=off tool=etcdctl-3.4; expect backup; start 1; check 1`},
	{"restore/without-the-wal-dir-on-a-member-that-has-joined", mistake, `set 1 wal-dir;` + one + `save 1; write 1; stop 1; wipe 1
		restore 1 list=1 wal-dir=off tool=etcdctl-3.4; expect backup; set 1 state=existing; start 1; check 1`},
	{"restore/beside-the-old-log", mistake, `set 1 wal-dir;` + one + `save 1; write 1; stop 1; wipe 1 keep-wal-dir
		restore 1 list=1 wal-dir=off; expect backup; start 1; check 1`},

	{"list/freed-machine-runs-another-cluster", works, two + `lead 1; remove 2; wipe 2; set 2 list=2 token=other; start 2
		stop 1; start 1; check 1`},
	{"wipe/installed-again-without-settings", mistake, `set 123 token=production;` + three + `lead 1; kill 3; wipe 3; write 1
		set 3 list=3 token=etcd-cluster; start 3; check 123`},
	// etcd lets the voter rejoin if the leader has changed since the loss.
	{"wipe/voter-rejoins-under-its-old-id", works, three + `lead 3; kill 3; wipe 3; write 1
		set 3 state=existing; start 3; check 123`},
}

func TestDrillProcedures(t *testing.T) {
	t.Parallel()
	for _, p := range procedures {
		t.Run(p.name, func(t *testing.T) {
			t.Parallel()
			etch := playEtch(t, p.script)
			if !etch.needsJudge() && !harness.IncludesNightly() {
				return
			}
			patience := etcdPatience
			if p.outcome == works {
				patience = harness.Patience
			}
			surprise := func(etcd end) string {
				return harness.ReasonIf((etcd.failure == nil) != (p.outcome == works), fmt.Sprint("unexpected end: ", etcd.failure))
			}
			etcd := playEtcd(t, p.script, patience, surprise)
			report(t, p.script, etcd, etch)
			if reason := surprise(etcd); reason != "" {
				t.Errorf("etcd: %s\n%s", reason, etcd.journal)
			}
			if p.outcome == worksOnlyOnEtch && len(etch.refusals) > 0 {
				t.Errorf("etch refuses:\n%s", etch.journal)
			}
		})
	}
}
