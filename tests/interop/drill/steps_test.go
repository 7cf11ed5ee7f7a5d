package drill

// The vocabulary. A script has one step in each line, or several with semicolons between them. A step is a verb, the
// numbers of its machines, and options: `restore 123 list=123 tool=etchutl`.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"etch.test/interop/harness"
)

type step struct {
	text, verb string
	machines   string
	// options has "on" for an option without a value.
	options map[string]string
}

// options lists the verbs, each with the options that it accepts.
var options = map[string][]string{
	// Changes the settings for the next start: --initial-cluster, its state and token, --name, --force-new-cluster,
	// a separate --wal-dir, and frequent raft snapshots.
	"set": {"list", "state", "token", "name", "force", "wal-dir", "snapshots"},
	// Starts the members together, and waits until they serve. `launch` does not wait.
	"start":  nil,
	"launch": nil,
	"stop":   nil,
	"kill":   nil,
	// Deletes the data directory and the --wal-dir.
	"wipe": {"keep-wal-dir"},
	// Copies both directories of a stopped member. With `etcd-files`, the copy has only db, *.snap and *.wal.
	"copy-away": {"etcd-files"},
	// Puts a copy back with `cp -a`, over the files that are there.
	"copy-back": {"from"},
	// Takes the backup.
	"save": nil,
	// Restores the backup. Without `list`, the tool gets no member flags. It gets --wal-dir if the member has that
	// setting, unless `wal-dir` says otherwise.
	"restore": {"tool", "list", "token", "wal-dir"},
	// Adds a member, and starts it with the settings from the answer. A learner is then promoted. With `unstarted`,
	// the member is only added.
	"add": {"learner", "unstarted"},
	// Removes a member if the cluster has it, and ends its process.
	"remove": nil,
	// Stores the member's real peer URL.
	"update": nil,
	// Makes the member the leader, where the end would otherwise depend on an election.
	"lead": nil,
	// Writes a new key through each member.
	"write": nil,
	// Says that the operator gives up the writes after the backup, or after the last `copy-away`.
	"expect": {"backup", "copy"},
	// Writes through each member, and observes whether exactly these members are one cluster with the expected data.
	"check": nil,
	// Only for remedies: `etchutl recover`, deleting the member's log, and replacing it with the log of the restore.
	"recover":  nil,
	"drop-log": nil,
	"move-log": nil,
}

func parse(script string) ([]step, error) {
	var steps []step
	for text := range strings.FieldsFuncSeq(script, func(c rune) bool { return c == ';' || c == '\n' }) {
		words := strings.Fields(text)
		if len(words) == 0 {
			continue
		}
		s := step{text: strings.Join(words, " "), verb: words[0], options: map[string]string{}}
		known, isVerb := options[s.verb]
		for _, word := range words[1:] {
			name, value, _ := strings.Cut(word, "=")
			if strings.Trim(word, allMachines) == "" {
				s.machines += word
			} else if s.options[name] = cmp.Or(value, "on"); !slices.Contains(known, name) {
				return nil, fmt.Errorf("unknown option %q in %q", name, s.text)
			}
		}
		if !isVerb || (s.machines == "") != (s.verb == "expect") {
			return nil, fmt.Errorf("%q is not a step", s.text)
		}
		steps = append(steps, s)
	}
	return steps, nil
}

func (r *run) do(s step) error {
	machines := r.pick(s.machines)
	each := func(do func(*machine) error) error {
		for _, m := range machines {
			if err := do(m); err != nil {
				return err
			}
		}
		return nil
	}
	switch s.verb {
	case "set":
		return each(func(m *machine) error { maps.Copy(m.settings, s.options); return nil })
	case "launch":
		return each(r.launch)
	case "start":
		return cmp.Or(each(r.launch), each(r.awaitServing))
	case "stop":
		return each(func(m *machine) error { return r.stop(m, syscall.SIGTERM) })
	case "kill":
		return each(func(m *machine) error { return r.stop(m, syscall.SIGKILL) })
	case "wipe":
		return each(func(m *machine) error { return m.wipe(s.options["keep-wal-dir"] == "on") })
	case "copy-away":
		r.kept["copy"] = slices.Clone(r.expected)
		return each(func(m *machine) error { return r.copyAway(m, s.options["etcd-files"] == "on") })
	case "copy-back":
		return each(func(m *machine) error { return r.copyBack(m, cmp.Or(s.options["from"], m.number)) })
	case "save":
		r.kept["backup"] = slices.Clone(r.expected)
		return each(r.save)
	case "restore":
		r.restored, r.restoredBy = s.machines, s.options["tool"]
		return each(func(m *machine) error { return r.restore(m, s.options) })
	case "add":
		return each(func(m *machine) error { return r.add(m, s.options) })
	case "remove":
		return each(r.remove)
	case "update":
		return each(r.update)
	case "lead":
		return each(r.lead)
	case "write":
		return each(r.write)
	case "expect":
		for source := range s.options {
			r.expected, r.wantsBackup = slices.Clone(r.kept[source]), source == "backup"
		}
		return nil
	case "check":
		if err := each(r.write); err != nil {
			return err
		}
		return r.observe(machines)
	case "recover":
		return each(func(m *machine) error {
			return r.command(slices.Concat([]string{r.tool("etchutl"), "recover", m.Dir}, m.walFlag(""))...)
		})
	case "drop-log", "move-log":
		return each(func(m *machine) error {
			used, other := m.logDirs()
			if err := os.RemoveAll(used); err != nil || s.verb == "drop-log" {
				return err
			}
			return os.Rename(other, used)
		})
	}
	panic(s.verb)
}

func (r *run) launch(m *machine) error {
	if m.shouldRun {
		return nil
	}
	m.Own = slices.Concat([]string{
		"--name=" + m.settings["name"], "--data-dir=" + m.Dir,
		"--listen-client-urls=" + m.clientURL(), "--advertise-client-urls=" + m.clientURL(),
		"--listen-peer-urls=" + m.peerURL, "--initial-advertise-peer-urls=" + m.peerURL,
		"--initial-cluster=" + r.list(m.settings["list"]), "--initial-cluster-state=" + m.settings["state"],
		"--initial-cluster-token=" + m.settings["token"],
		"--heartbeat-interval=50", "--election-timeout=500",
		// The check would delay most changes of the members by 5 s.
		"--strict-reconfig-check=false",
	}, m.walFlag(""))
	if m.settings["force"] == "on" {
		m.Own = append(m.Own, "--force-new-cluster")
	}
	if m.settings["snapshots"] == "on" {
		m.Own = append(m.Own, "--snapshot-count=5", "--snapshot-catchup-entries=5")
	}
	m.Launch(r.t)
	m.shouldRun, m.timeout = true, time.Second
	return nil
}

// list returns the value of --initial-cluster for these machines.
func (r *run) list(numbers string) string {
	var entries []string
	for _, m := range r.pick(numbers) {
		entries = append(entries, m.settings["name"]+"="+m.peerURL)
	}
	return strings.Join(entries, ",")
}

func (r *run) awaitServing(m *machine) error {
	return r.await(m, func() error { _, err := m.read(); return err })
}

func (r *run) stop(m *machine, signal syscall.Signal) error {
	if m.shouldRun = false; m.Cmd == nil {
		return nil
	}
	m.Cmd.Process.Signal(signal)
	select {
	case <-m.Exited:
		return nil
	case <-time.After(harness.Patience):
		return fmt.Errorf("member %s does not stop", m.number)
	}
}

func (m *machine) wipe(keepsWALDir bool) error {
	m.isCopy = false
	if keepsWALDir {
		return os.RemoveAll(m.Dir)
	}
	return errors.Join(os.RemoveAll(m.Dir), os.RemoveAll(m.walDir))
}

func (r *run) copyPath(number string) string { return filepath.Join(r.dir, "copy"+number) }

func (r *run) copyAway(m *machine, onlyEtcdFiles bool) error {
	saved := r.copyPath(m.number)
	if err := cmp.Or(os.RemoveAll(saved), r.command("cp", "-a", m.disk, saved)); err != nil || !onlyEtcdFiles {
		return err
	}
	return filepath.WalkDir(saved, func(path string, file fs.DirEntry, err error) error {
		if err != nil || file.IsDir() || file.Name() == "db" || slices.Contains([]string{".snap", ".wal"}, filepath.Ext(path)) {
			return err
		}
		return os.Remove(path)
	})
}

func (r *run) copyBack(m *machine, source string) error {
	m.isCopy = source != m.number
	return r.command("cp", "-a", r.copyPath(source)+"/.", m.disk)
}

// logDirs returns the directory in which the member looks for its log, and the other place that a log can have.
func (m *machine) logDirs() (used, other string) {
	inside := filepath.Join(m.Dir, "member", "wal")
	if m.settings["wal-dir"] == "on" {
		return m.walDir, inside
	}
	return inside, m.walDir
}

func (r *run) backupPath() string { return filepath.Join(r.dir, "backup.db") }

// save needs no quorum, so the member must have all expected keys already, as after a `check`.
func (r *run) save(m *machine) error {
	return r.await(m, func() error {
		return m.call(func(ctx context.Context, conn *grpc.ClientConn) error {
			var backup []byte
			stream, err := pb.NewMaintenanceClient(conn).Snapshot(ctx, &pb.SnapshotRequest{})
			for err == nil {
				var piece *pb.SnapshotResponse
				piece, err = stream.Recv()
				backup = append(backup, piece.GetBlob()...)
			}
			if err != io.EOF {
				return err
			}
			return os.WriteFile(r.backupPath(), backup, 0o600)
		})
	})
}

// tools are the programs that can restore a backup.
var tools = []string{"etcdutl", "etchutl", "etch-as-etcdutl", "etcdctl-3.4"}

// tool returns a tool's path. etcd's side uses etcdutl instead of the tools of etch, so that it does not depend on etch.
func (r *run) tool(name string) string {
	switch {
	case !slices.Contains(tools, name):
		r.t.Fatalf("unknown tool %q", name)
	case name == "etcdctl-3.4":
		return harness.OldEtcdctl(r.t)
	case name != "etcdutl" && r.program == "etch":
		return harness.LinkTo(r.t, strings.TrimPrefix(name, "etch-as-"))
	}
	return harness.Programs["etcdutl"]
}

func (r *run) restore(m *machine, options map[string]string) error {
	tool, list := cmp.Or(options["tool"], "etcdutl"), options["list"]
	command := []string{r.tool(tool), "snapshot", "restore", r.backupPath(), "--data-dir=" + m.Dir}
	if list != "" {
		command = append(command, "--name="+m.settings["name"], "--initial-advertise-peer-urls="+m.peerURL,
			"--initial-cluster="+r.list(list), "--initial-cluster-token="+cmp.Or(options["token"], m.settings["token"]))
	}
	if tool == "etchutl" && len(list) > 1 {
		command = append(command, "--bump-revision=1000000000", "--mark-compacted")
	}
	return r.command(append(command, m.walFlag(options["wal-dir"])...)...)
}

func (r *run) command(args ...string) error {
	if output, err := harness.Run(r.t, "", args...); err != nil {
		return fmt.Errorf("%s: %w\n%s", filepath.Base(args[0]), err, output)
	}
	return nil
}

// change repeats a change of the entry with the peer URL of m. It asks another member that has the expected data, and
// passes the entry, or nil if there is none. The change is complete when the function returns nil, so a function that
// has just sent a request returns errSent, and sees the result in the next round.
func (r *run) change(m *machine, change func(context.Context, pb.ClusterClient, *pb.Member) error) (home view, err error) {
	err = r.await(m, func() error {
		failure := errors.New("no other member serves the expected data")
		for _, other := range r.running() {
			if other == m {
				continue
			}
			if v, err := other.read(); err == nil && slices.Equal(v.keys, r.expected) {
				home = v
				return other.call(func(ctx context.Context, conn *grpc.ClientConn) error {
					return change(ctx, pb.NewClusterClient(conn), entryAt(v.members, m.peerURL))
				})
			}
		}
		return failure
	})
	return home, err
}

var errSent = errors.New("the change has had no effect")

func entryAt(members []*pb.Member, peerURL string) *pb.Member {
	if i := slices.IndexFunc(members, func(it *pb.Member) bool { return it.PeerURLs[0] == peerURL }); i >= 0 {
		return members[i]
	}
	return nil
}

func (r *run) remove(m *machine) error {
	m.shouldRun = false
	_, err := r.change(m, func(ctx context.Context, cluster pb.ClusterClient, entry *pb.Member) error {
		if entry == nil {
			return nil
		}
		_, err := cluster.MemberRemove(ctx, &pb.MemberRemoveRequest{ID: entry.ID})
		return cmp.Or(err, errSent)
	})
	return cmp.Or(err, r.stop(m, syscall.SIGKILL))
}

func (r *run) add(m *machine, options map[string]string) error {
	isLearner := options["learner"] == "on"
	home, err := r.change(m, func(context.Context, pb.ClusterClient, *pb.Member) error { return nil })
	if err != nil {
		return err
	}
	list := ""
	for _, other := range r.machines {
		if entryAt(home.members, other.peerURL) != nil {
			list += other.number
		}
	}
	if len(list) != len(home.members) {
		// The new member would connect to a port that is not the test's.
		r.t.Fatalf("the script must `update` the peer URL before it adds a member to %v", home.members)
	}
	// A second voter takes the quorum away, so the lists are read without one. etcd's new member exits if it asks a
	// member that has not applied the addition.
	for _, other := range r.pick(list) {
		if !other.shouldRun {
			continue
		}
		if err := r.await(other, func() error { return other.listOrAdd(m, isLearner) }); err != nil {
			return err
		}
	}
	if options["unstarted"] == "on" {
		return nil
	}
	m.settings["list"], m.settings["state"] = list+m.number, "existing"
	r.launch(m)
	if isLearner {
		_, err = r.change(m, func(ctx context.Context, cluster pb.ClusterClient, entry *pb.Member) error {
			if !entry.GetIsLearner() {
				return nil
			}
			_, err := cluster.MemberPromote(ctx, &pb.MemberPromoteRequest{ID: entry.ID})
			return cmp.Or(err, errSent)
		})
	}
	if err != nil {
		return err
	}
	return r.awaitServing(m)
}

// listOrAdd succeeds if m lists the new member. Otherwise it asks m to add that member.
func (m *machine) listOrAdd(added *machine, isLearner bool) error {
	return m.call(func(ctx context.Context, conn *grpc.ClientConn) error {
		cluster := pb.NewClusterClient(conn)
		list, err := cluster.MemberList(ctx, &pb.MemberListRequest{})
		if err != nil || entryAt(list.Members, added.peerURL) != nil {
			return err
		}
		_, err = cluster.MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: []string{added.peerURL}, IsLearner: isLearner})
		return cmp.Or(err, errSent)
	})
}

func (r *run) update(m *machine) error {
	return r.await(m, func() error {
		v, err := m.read()
		if err != nil {
			return err
		}
		return m.call(func(ctx context.Context, conn *grpc.ClientConn) error {
			_, err := pb.NewClusterClient(conn).MemberUpdate(ctx, &pb.MemberUpdateRequest{ID: v.id, PeerURLs: []string{m.peerURL}})
			return err
		})
	})
}

func (r *run) lead(m *machine) error {
	return r.await(m, func() error {
		var status *pb.StatusResponse
		err := m.call(func(ctx context.Context, conn *grpc.ClientConn) (err error) {
			status, err = pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{})
			return err
		})
		if err != nil || status.Leader == status.Header.MemberId {
			return err
		}
		for _, other := range r.running() {
			// Only the leader accepts the request.
			other.call(func(ctx context.Context, conn *grpc.ClientConn) error {
				_, err := pb.NewMaintenanceClient(conn).MoveLeader(ctx, &pb.MoveLeaderRequest{TargetID: status.Header.MemberId})
				return err
			})
		}
		return errSent
	})
}

// write repeats the put of one key until it is acknowledged, so no key is uncertain.
func (r *run) write(m *machine) error {
	r.writes++
	key := fmt.Sprintf("k%03d", r.writes)
	err := r.await(m, func() error {
		return m.call(func(ctx context.Context, conn *grpc.ClientConn) error {
			_, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte(key)})
			return err
		})
	})
	r.expected, r.wantsBackup = append(r.expected, key), false
	return err
}
