package drill

// The two rules, the remedies of refusals, and the exceptions.
//
//  1. Where etcd ends as one cluster with the expected data, etch does too, without a further step.
//  2. Everywhere else, etch is right, or it refuses and following its message ends well.

import (
	"cmp"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"etch.test/interop/harness"
)

const (
	forceIgnored = "--force-new-cluster is ignored"
	// removed is etcd's text, which scripts search for.
	removed = "data-dir used by this member must be removed"
)

const (
	rejoin       = "remove $M; wipe $M; set $M force=off; add $M learner"
	restoreAgain = "kill $RESTORED; wipe $RESTORED; restore $RESTORED list=$RESTORED token=again; start $RESTORED"
)

// remedies translates the advice in a message into steps. $M is the machine that has refused. If a message offers several
// ways on, the first row that fits wins.
var remedies = []struct {
	advice string
	// needsBackup limits the row to an operator who wants the data of the backup.
	needsBackup bool
	steps       string
}{
	{"etch writes a new log", false, "drop-log $M; launch $M"},
	{"--wal-dir is not missing or wrong", false, "move-log $M; launch $M"},
	{"repeat it on all members", true, restoreAgain},
	{"restore it on each", true, restoreAgain},
	{"start without the flag", false, "set $M force=off; launch $M"},
	{"run `etchutl recover`", false, "set $M force=off; recover $M; launch $M"},
	{"add it again", false, rejoin},
	{"add the member again", false, rejoin},
	{"add this member again", false, rejoin},
	{"add this member there", false, rejoin},
	{removed, false, rejoin},
}

func remedyFor(message string, wantsBackup bool) string {
	for _, remedy := range remedies {
		if strings.Contains(strings.ToLower(message), remedy.advice) && (wantsBackup || !remedy.needsBackup) {
			return remedy.steps
		}
	}
	return ""
}

// exceptions are the refusals that may break the first rule. Their remedies must still end well.
var exceptions = []struct {
	// row is a part of the exception's row in differences.md.
	row     string
	applies func(refusal) bool
}{
	{"`--force-new-cluster` at two starts in a row", func(r refusal) bool {
		return strings.Contains(r.message, forceIgnored) && r.voters > 2 && !r.isCopy
	}},
	{"A voter has [lost its data]", func(r refusal) bool {
		return strings.Contains(r.message, "it has lost the log that it voted on")
	}},
	{"`etcdctl` 3.4 has restored the data with another `--wal-dir`", func(r refusal) bool {
		return strings.Contains(r.message, "there is no WAL in") && r.tool == "etcdctl-3.4"
	}},
}

// gaps are the exceptions to the second rule, as parts of their rows in differences.md. etch ends as badly as etcd there,
// so the scripts avoid these cases.
var gaps = []string{"etch can miss the mistake if a member that lists only itself"}

// needsJudge is false if etch has ended well without a refusal, which satisfies both rules whatever etcd does.
func (etch end) needsJudge() bool { return etch.failure != nil || len(etch.refusals) > 0 }

// judge applies the rules to the two ends of one script. It returns the rows of the exceptions that it has needed.
func judge(etcd, etch end) (excepted []string, err error) {
	if etch.failure != nil {
		return nil, fmt.Errorf("etch does not end well: %w", etch.failure)
	}
refusals:
	for _, refusal := range etch.refusals {
		if refusal.checks >= etcd.checks {
			continue
		}
		for _, exception := range exceptions {
			if exception.applies(refusal) {
				excepted = append(excepted, exception.row)
				continue refusals
			}
		}
		return nil, fmt.Errorf("etch refuses where etcd goes on with the expected data: %s", refusal.message)
	}
	return excepted, nil
}

// etcdPatience is how long etcd may take to serve, where it may hang. If etcd is only slow, the judge is more lenient.
const etcdPatience = 10 * time.Second

func playEtch(t *testing.T, script string) end {
	if harness.TestingEtcd() {
		t.Skip("etcd is the judge")
	}
	return play(t, "etch", script, harness.Patience)
}

// playEtcd repeats etcd's run for as long as `doubt` gives a reason.
func playEtcd(t *testing.T, script string, patience time.Duration, doubt func(etcd end) string) (etcd end) {
	run := func() { etcd = play(t, "etcd", script, patience) }
	run()
	harness.RetryEtcd(t, "etcd", func() string { return doubt(etcd) }, run)
	t.Logf("etcd: %v", cmp.Or(etcd.failure, errors.New("ends well")))
	return etcd
}

// report fails the test if etch has broken a rule.
func report(t *testing.T, script string, etcd, etch end) {
	excepted, err := judge(etcd, etch)
	for _, refusal := range etch.refusals {
		t.Logf("etch refuses after %d checks: %.200s", refusal.checks, refusal.message)
	}
	for _, row := range excepted {
		t.Logf("exception: %s", row)
	}
	if err != nil {
		var steps []string
		for _, s := range harness.OK[[]step](t)(parse(script)) {
			steps = append(steps, s.text)
		}
		t.Errorf("%v\n\n%s\nTo replay: cargo xtask interop TestDrillSequences -v -drill-script '%s'",
			err, etch.journal, strings.Join(steps, "; "))
	}
}

func TestDrillExceptionsAreDocumented(t *testing.T) {
	page := harness.FileText(t, filepath.Join(harness.Repository, "docs/reference/differences.md"))
	rows := slices.Clone(gaps)
	for _, exception := range exceptions {
		rows = append(rows, exception.row)
	}
	for _, row := range rows {
		isRow := func(line string) bool { return strings.HasPrefix(line, "| ") && strings.Contains(line, row) }
		if !slices.ContainsFunc(strings.Split(page, "\n"), isRow) {
			t.Errorf("differences.md has no row with %q", row)
		}
	}
}

func TestDrillJudge(t *testing.T) {
	good, splitAtSecondCheck := end{checks: 2}, end{checks: 1, failure: errSplit}
	refusing := func(r refusal) end { return end{checks: 2, refusals: []refusal{r}} }
	for name, c := range map[string]struct {
		etcd, etch end
		passes     bool
	}{
		"both end well":                {good, good, true},
		"only etch ends well":          {splitAtSecondCheck, good, true},
		"both split":                   {splitAtSecondCheck, splitAtSecondCheck, false},
		"a needless refusal":           {good, refusing(refusal{checks: 1}), false},
		"a refusal of the mistake":     {splitAtSecondCheck, refusing(refusal{checks: 1}), true},
		"a refusal before the mistake": {splitAtSecondCheck, refusing(refusal{checks: 0}), false},
		"ignored with three voters":    {good, refusing(refusal{message: forceIgnored, voters: 3}), true},
		"ignored with two voters":      {good, refusing(refusal{message: forceIgnored, voters: 2}), false},
		"ignored by a copy":            {good, refusing(refusal{message: forceIgnored, voters: 3, isCopy: true}), false},
	} {
		if _, err := judge(c.etcd, c.etch); (err == nil) != c.passes {
			t.Errorf("%s: %v", name, err)
		}
	}
}
