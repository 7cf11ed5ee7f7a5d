package drill

// Random scripts. A script is a series of episodes, each of which begins and ends with a working cluster. The episodes
// choose the leader wherever etcd's end would depend on it.

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"etch.test/interop/harness"
)

var (
	sequencesFlag = flag.Int("drill-sequences", 200, "how many random sequences TestDrillSequences runs")
	seedFlag      = flag.Uint64("drill-seed", 1, "the seed of the first sequence")
	scriptFlag    = flag.String("drill-script", "", "the steps that TestDrillSequences runs instead of random sequences")
)

func TestDrillSequences(t *testing.T) {
	harness.SkipUnlessNightly(t, "it is slow")
	if *scriptFlag != "" {
		drillSequence(t, *scriptFlag)
		return
	}
	for n := range uint64(*sequencesFlag) {
		t.Run(fmt.Sprint("seed-", *seedFlag+n), func(t *testing.T) {
			t.Parallel()
			drillSequence(t, sequence(*seedFlag+n))
		})
	}
}

func drillSequence(t *testing.T, script string) {
	etch := playEtch(t, script)
	if !etch.needsJudge() {
		return
	}
	// One bad end of etcd justifies a refusal.
	couldBeLuck := func(etcd end) string {
		_, err := judge(etcd, etch)
		return harness.ReasonIf(err != nil && etch.failure == nil, "it has gone on where etch refuses, perhaps by chance")
	}
	report(t, script, playEtcd(t, script, 2*etcdPatience, couldBeLuck), etch)
}

// writer writes a script, and knows what the operator has intended so far.
type writer struct {
	*rand.Rand
	lines   []string
	members string
	// token is the token from which the IDs of all members derive. It is empty after a change of the members.
	token     string
	hasWALDir bool
}

// sequence returns the script of a seed. etcd's run usually ends at a mistake, and cannot judge what follows. So most
// mistakes come last.
func sequence(seed uint64) string {
	w := &writer{Rand: rand.New(rand.NewPCG(seed, 0))}
	w.create()
	procedures := []func(){w.restart, w.grow, w.shrink, w.restoreAll, w.restoreAsOne, w.force, w.force, w.copyAllBack}
	mistakes := []func(){w.wipeOne, w.restoreOne, w.copyOneBack, w.forceBesideQuorum, w.forgetForce, w.restartRemoved,
		w.restoreWithoutFlags, w.restoreWithWrongWALDir}
	for range 2 + w.IntN(2) {
		oneOf(w, procedures...)()
	}
	if w.IntN(3) > 0 {
		oneOf(w, mistakes...)()
		if w.IntN(3) == 0 {
			oneOf(w, procedures...)()
		}
	}
	return strings.Join(w.lines, "\n")
}

func oneOf[T any](w *writer, choices ...T) T { return choices[w.IntN(len(choices))] }

// say appends steps. $ALL stands for the members, $END for `stop` or `kill`, and $TOOL for one of the tools.
func (w *writer) say(format string, args ...any) {
	words := strings.NewReplacer("$ALL", w.members, "$END", oneOf(w, "stop", "kill"), "$TOOL", "tool="+oneOf(w, tools...))
	w.lines = append(w.lines, words.Replace(fmt.Sprintf(format, args...)))
}

func (w *writer) anyOf(machines string) string { return oneOf(w, strings.Split(machines, "")...) }

func without(machines, others string) string {
	return string(slices.DeleteFunc([]rune(machines), func(c rune) bool { return strings.ContainsRune(others, c) }))
}

func (w *writer) create() {
	w.members, w.token, w.hasWALDir = oneOf(w, "1", "12", "123", "123"), "etcd-cluster", w.IntN(3) == 0
	if w.hasWALDir {
		w.say("set %s wal-dir", allMachines)
	}
	if w.IntN(2) == 0 {
		w.say("set %s snapshots", allMachines)
	}
	w.say("set $ALL list=$ALL; start $ALL; check $ALL")
}

func (w *writer) restart() {
	some := oneOf(w, w.members, w.anyOf(w.members))
	w.say("$END %s; start %[1]s; check $ALL", some)
}

func (w *writer) grow() {
	if len(w.members) > 3 {
		w.shrink()
	}
	if len(w.members) == 1 {
		w.say("update $ALL")
	}
	added := w.anyOf(without(allMachines, w.members))
	w.members, w.token = w.members+added, ""
	w.say("wipe %s; set %[1]s force=off; add %[1]s%s; check $ALL", added, oneOf(w, "", " learner"))
}

func (w *writer) growTo(size int) {
	for len(w.members) < size {
		w.grow()
	}
}

// shrink removes a member. The freed machine may then run an unrelated cluster, which the old lists still name.
func (w *writer) shrink() {
	w.growTo(2)
	freed := w.anyOf(w.members)
	w.members, w.token = without(w.members, freed), ""
	w.say("lead %s; remove %s; check $ALL", w.anyOf(w.members), freed)
	if w.IntN(2) == 0 {
		w.say("wipe %s; set %[1]s list=%[1]s state=new token=unrelated; start %[1]s", freed)
		w.restart()
		w.say("kill %s; wipe %[1]s; set %[1]s token=etcd-cluster", freed)
	}
}

// backUp takes the backup, and writes keys that the backup lacks.
func (w *writer) backUp() { w.say("save %s; check $ALL", w.anyOf(w.members)) }

// memberFlags returns the options for a restore of all members, with the first token or a new one.
func (w *writer) memberFlags() string {
	w.token = oneOf(w, "etcd-cluster", fmt.Sprint("token", len(w.lines)))
	return "list=$ALL token=" + w.token
}

func (w *writer) restoreAll() {
	w.backUp()
	flags := w.memberFlags()
	if len(w.members) == 1 && w.IntN(2) == 0 {
		flags, w.token = "", ""
	}
	w.say("$END $ALL; wipe $ALL; restore $ALL $TOOL %s; expect backup; start $ALL; check $ALL", flags)
}

// restoreAsOne restores a cluster of one on any machine, which may keep an old list.
func (w *writer) restoreAsOne() {
	w.backUp()
	w.say("$END $ALL")
	w.members = w.anyOf(w.members + "5")
	w.say("wipe $ALL; restore $ALL $TOOL %s; expect backup", w.memberFlags())
	w.say("set $ALL %s; start $ALL; set $ALL force=off; check $ALL", oneOf(w, "list=$ALL", "state=existing", "force"))
}

// force recovers from the loss of all other members. The survivor may not restart before its next recovery.
func (w *writer) force() {
	survivor := w.members[:1]
	if lost := w.members[1:]; lost != "" {
		w.say("kill %s", lost)
		w.token = ""
	}
	w.members = survivor
	// After a kill, etcd's recovery often loses the last write, and etcd could not judge the later episodes.
	w.say("%s $ALL; set $ALL force; start $ALL; set $ALL force=off; check $ALL", oneOf(w, "stop", "stop", "stop", "kill"))
	if w.IntN(3) == 0 {
		w.restart()
	}
	w.growTo(1 + w.IntN(3))
}

// copyAllBack undoes an episode with copies of all data directories.
func (w *writer) copyAllBack() {
	members, token := w.members, w.token
	w.say("stop $ALL; copy-away $ALL; start $ALL; check $ALL")
	oneOf(w, w.restart, w.restoreAll, w.restoreAsOne, w.force)()
	w.say("$END $ALL")
	w.members, w.token = members, token
	w.say("%scopy-back $ALL; expect copy; start $ALL; check $ALL", oneOf(w, "", "wipe $ALL; "))
}

// victim returns a follower of a cluster that keeps its quorum without that member.
func (w *writer) victim() string {
	w.growTo(3)
	victim := w.anyOf(w.members)
	w.say("lead %s; check $ALL", w.anyOf(without(w.members, victim)))
	return victim
}

// wipeOne starts one member without its data. With other IDs, the state `new` and the whole list, that member would
// wait for the other members to be installed again, as etcd does.
func (w *writer) wipeOne() {
	victim := w.victim()
	choices := []string{"list=$ALL state=existing", "list=" + victim + " state=new"}
	if w.token != "" {
		choices = append(choices, "list=$ALL state=new token="+w.token)
	}
	settings := oneOf(w, choices...)
	w.say("kill %s; wipe %[1]s; set %[1]s %s; start %[1]s; check $ALL", victim, settings)
}

// restoreOne restores one member beside the working cluster. With other IDs and the member flags, that member would
// rightly wait for the restore of the other members.
func (w *writer) restoreOne() {
	w.growTo(3)
	w.backUp()
	victim, flags := w.victim(), ""
	if w.token != "" {
		flags = oneOf(w, "", "list=$ALL token="+w.token)
	}
	w.say("kill %s; wipe %[1]s; restore %[1]s $TOOL %s; start %[1]s; check $ALL", victim, flags)
}

func (w *writer) copyOneBack() {
	victim := w.victim()
	w.say("stop %s; copy-away %[1]s; start %[1]s; lead %s; check $ALL", victim, w.anyOf(without(w.members, victim)))
	w.say("$END %s; %scopy-back %[1]s; start %[1]s; check $ALL", victim, oneOf(w, "", "wipe "+victim+"; "))
}

func (w *writer) forceBesideQuorum() {
	victim := w.victim()
	w.say("$END %s; write %s; set %[1]s force; start %[1]s; set %[1]s force=off; check $ALL", victim, without(w.members, victim))
}

func (w *writer) forgetForce() {
	survivor := w.members[:1]
	w.say("stop $ALL")
	w.members, w.token = survivor, ""
	w.say("set $ALL force; start $ALL; check $ALL")
	w.growTo(2 + w.IntN(2))
	w.say("$END %s; start %[1]s; check $ALL; set %s force=off", oneOf(w, survivor, w.members), survivor)
}

func (w *writer) restartRemoved() {
	w.say("$END %s; remove %[1]s; start %[1]s; check $ALL", w.victim())
}

// restoreWithoutFlags makes each member a cluster of its own. The last member to start lists all members: see `gaps`.
func (w *writer) restoreWithoutFlags() {
	w.growTo(2)
	w.backUp()
	last := w.anyOf(w.members)
	w.say("$END $ALL; wipe $ALL; restore $ALL $TOOL; expect backup")
	w.say("set %s list=$ALL; start %s; start %[1]s; check $ALL", last, without(w.members, last))
}

func (w *writer) restoreWithWrongWALDir() {
	w.backUp()
	wipe, choice := "wipe $ALL", "on"
	if w.hasWALDir {
		wipe, choice = oneOf(w, wipe, wipe+" keep-wal-dir"), "off"
	}
	w.say("$END $ALL; %s; restore $ALL $TOOL %s wal-dir=%s; expect backup; start $ALL; check $ALL", wipe, w.memberFlags(), choice)
}
