package drill

// Runs a script on one program, and observes how it ends.

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"etch.test/interop/harness"
)

const allMachines = "12345"

// The ways in which a script can end badly. Any other error is a step that could not be done.
var (
	errSplit      = errors.New("split")
	errWrongData  = errors.New("wrong data")
	errNotServing = errors.New("not serving")
	errExited     = errors.New("exited")
)

// end is the observation of one run.
type end struct {
	// failure is nil if every `check` has found one cluster with the expected data.
	failure error
	// checks counts the checks that have passed.
	checks int
	// refusals are those of etch. The run has followed the advice of each.
	refusals []refusal
	// journal has the steps that were done, and after a failure the members' logs.
	journal string
}

type refusal struct {
	message string
	// checks counts the checks that had passed before the refusal.
	checks int
	// voters is the size of the cluster at the last check.
	voters int
	// isCopy says that the data directory was copied from another machine.
	isCopy bool
	// tool has made the last restore.
	tool string
}

type machine struct {
	*harness.Server
	number, peerURL string
	// disk contains the data directory and walDir.
	disk, walDir string
	settings     map[string]string
	// shouldRun says that the operator has started the member, and not stopped it.
	shouldRun bool
	isCopy    bool
	// timeout limits each call. It grows on a busy machine.
	timeout time.Duration
}

type run struct {
	end
	t        testing.TB
	program  string
	patience time.Duration
	dir      string
	machines []*machine
	// writes counts the keys.
	writes int
	// expected has the acknowledged keys that the operator has not given up, in order.
	expected []string
	// kept has the keys of the "backup" and of the last "copy".
	kept map[string][]string
	// wantsBackup says that the operator wants the data of the backup, and has not written anything since.
	wantsBackup bool
	// restored has the machines of the last restore, and restoredBy its tool.
	restored, restoredBy string
	voters               int
	// depth counts the remedies that are in progress.
	depth int
}

// play runs a script. A member that does not serve within the time `patience` ends the run.
func play(t testing.TB, program, script string, patience time.Duration) end {
	r := &run{t: t, program: program, patience: patience, dir: t.TempDir(), kept: map[string][]string{}}
	for _, number := range strings.Split(allMachines, "") {
		disk := filepath.Join(r.dir, "m"+number)
		harness.Fine(t, os.Mkdir(disk, 0o700))
		r.machines = append(r.machines, &machine{
			Server: &harness.Server{Program: program, Dir: filepath.Join(disk, "data"), Port: harness.FreePort(t)},
			number: number, peerURL: fmt.Sprint("http://127.0.0.1:", harness.FreePort(t)),
			disk: disk, walDir: filepath.Join(disk, "wal"),
			settings: map[string]string{"name": "m" + number, "list": number, "state": "new", "token": "etcd-cluster"},
		})
	}
	r.failure = r.follow(script)
	for _, m := range r.machines {
		harness.Fine(t, r.stop(m, syscall.SIGKILL))
		if r.failure != nil && m.Log != nil {
			found := m.messages("warn", "error", "panic", "fatal")
			r.journal += fmt.Sprintf("member %s at %s:\n  %s\n", m.number, m.peerURL, strings.Join(found[max(0, len(found)-12):], "\n  "))
		}
	}
	// The logs are preallocated, and may be in memory.
	harness.Fine(t, os.RemoveAll(r.dir))
	return r.end
}

func (r *run) follow(script string) error {
	for _, s := range harness.OK[[]step](r.t)(parse(script)) {
		r.note(s.text)
		if err := r.do(s); err != nil {
			return fmt.Errorf("%s: %w", s.text, err)
		}
	}
	return nil
}

func (r *run) note(line string) { r.journal += strings.Repeat("    ", r.depth) + line + "\n" }

func (r *run) pick(numbers string) (picked []*machine) {
	for _, number := range numbers {
		picked = append(picked, r.machines[strings.IndexRune(allMachines, number)])
	}
	return picked
}

func (r *run) running() []*machine {
	return slices.DeleteFunc(slices.Clone(r.machines), func(m *machine) bool { return !m.shouldRun })
}

// await repeats an attempt that concerns the machine m until it succeeds, and deals with refusals meanwhile. A remedy
// leaves the refusals of other machines for later, as an operator repairs one member at a time.
func (r *run) await(m *machine, attempt func() error) error {
	for deadline := time.Now().Add(r.patience); ; time.Sleep(25 * time.Millisecond) {
		for _, other := range r.machines {
			if (other == m || r.depth == 0) && r.hasRefused(other) {
				if err := r.remedy(other); err != nil {
					return err
				}
				deadline = time.Now().Add(r.patience)
			}
		}
		if err := attempt(); err == nil {
			return nil
		} else if time.Now().After(deadline) {
			return fmt.Errorf("%w: member %s: %v", errNotServing, m.number, err)
		}
	}
}

// hasRefused reports whether the member has exited by itself, or has ignored the --force-new-cluster without which it
// cannot get a quorum.
func (r *run) hasRefused(m *machine) bool {
	if !m.shouldRun {
		return false
	}
	select {
	case <-m.Exited:
		return true
	default:
		return r.voters > 1 && len(r.running()) == 1 && m.Log.Of(forceIgnored) > 0
	}
}

// remedy follows the advice in the last messages of etch. etcd's run ends at an exit.
func (r *run) remedy(m *machine) error {
	const mostRefusals = 12
	message := m.cause()
	if err := r.stop(m, syscall.SIGTERM); err != nil {
		return err
	}
	if code := m.Cmd.ProcessState.ExitCode(); r.program != "etch" || code > 1 || m.Log.Of("panicked at") > 0 {
		return fmt.Errorf("%w: member %s, with status %d: %.300s", errExited, m.number, code, message)
	}
	steps := remedyFor(message, r.wantsBackup)
	if steps == "" || len(r.refusals) == mostRefusals {
		return fmt.Errorf("%w: member %s, without advice that helps: %s", errExited, m.number, message)
	}
	r.refusals = append(r.refusals, refusal{message, r.checks, r.voters, m.isCopy, r.restoredBy})
	r.depth++
	defer func() { r.depth-- }()
	r.note(fmt.Sprintf("member %s refuses: %s", m.number, message))
	return r.follow(strings.NewReplacer("$M", m.number, "$RESTORED", r.restored).Replace(steps))
}

// messages returns the messages of the member's log that have one of these levels. A crash counts as "panic".
func (m *machine) messages(levels ...string) (found []string) {
	for line := range strings.Lines(m.Log.String()) {
		var fields struct{ Level, Msg, Error string }
		if json.Unmarshal([]byte(line), &fields) != nil && strings.Contains(line, "panic") {
			fields.Level, fields.Msg = "panic", strings.TrimSpace(line)
		}
		message := strings.TrimSuffix(fields.Msg+": "+fields.Error, ": ")
		if slices.Contains(levels, fields.Level) && !slices.Contains(found, message) {
			found = append(found, message)
		}
	}
	return found
}

// cause returns what a member that has refused says about it. Only the two refusals without an error are warnings.
func (m *machine) cause() string {
	if found := m.messages("panic", "fatal"); len(found) > 0 {
		return found[0]
	}
	isRefusal := func(it string) bool { return strings.Contains(it, forceIgnored) || strings.Contains(it, removed) }
	found := slices.DeleteFunc(m.messages("warn"), func(it string) bool { return !isRefusal(it) })
	return strings.Join(append(found, m.messages("error")...), "\n")
}

func (m *machine) clientURL() string { return "http://" + m.OwnEndpoint() }

// walFlag returns --wal-dir if the choice is "on". An empty choice follows the member's settings.
func (m *machine) walFlag(choice string) []string {
	if choice == "on" || choice == "" && m.settings["wal-dir"] == "on" {
		return []string{"--wal-dir=" + m.walDir}
	}
	return nil
}

// call uses a new connection, because an old connection would wait before it tries a restarted member again.
func (m *machine) call(call func(context.Context, *grpc.ClientConn) error) error {
	conn, err := grpc.NewClient(m.OwnEndpoint(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(context.Background(), m.timeout)
	defer cancel()
	if err = call(ctx, conn); ctx.Err() != nil {
		m.timeout += time.Second
	}
	return err
}

// view is what one member answers to linearizable reads.
type view struct {
	cluster, id uint64
	members     []*pb.Member
	keys        []string
	// created has the revision at which each key was created.
	created []int64
}

func (m *machine) read() (v view, err error) {
	err = m.call(func(ctx context.Context, conn *grpc.ClientConn) error {
		found, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")})
		if err != nil {
			return err
		}
		v.cluster, v.id = found.Header.ClusterId, found.Header.MemberId
		for _, kv := range found.Kvs {
			v.keys, v.created = append(v.keys, string(kv.Key)), append(v.created, kv.CreateRevision)
		}
		list, err := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
		v.members = list.GetMembers()
		return err
	})
	return v, err
}

// observe checks that exactly these machines are one cluster, and that each has the expected keys.
func (r *run) observe(machines []*machine) error {
	views, ids := make([]view, len(machines)), make([]uint64, len(machines))
	for i, m := range machines {
		if err := r.await(m, func() (err error) { views[i], err = m.read(); return err }); err != nil {
			return err
		}
		ids[i] = views[i].id
	}
	slices.Sort(ids)
	for i, v := range views {
		var listed []uint64
		for _, member := range v.members {
			listed = append(listed, member.ID)
		}
		slices.Sort(listed)
		switch number := machines[i].number; {
		case v.cluster != views[0].cluster || !slices.Equal(listed, ids):
			return fmt.Errorf("%w: the members are %x, but member %s is in cluster %x of %x", errSplit, ids, number, v.cluster, listed)
		case !slices.Equal(v.keys, r.expected):
			return fmt.Errorf("%w: member %s has %v, not %v", errWrongData, number, v.keys, r.expected)
		case !slices.Equal(v.created, views[0].created):
			return fmt.Errorf("%w: member %s has the revisions %v, not %v", errWrongData, number, v.created, views[0].created)
		}
	}
	r.checks, r.voters = r.checks+1, len(machines)
	return nil
}
