package interop

// Clusters whose members have --auto-join: they get a list, and no member call comes from the test.

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// newAutoCluster prepares n members of etch that have their list in --initial-cluster, and starts none.
func newAutoCluster(t testing.TB, n int, args ...string) *cluster {
	t.Helper()
	c := &cluster{args: args}
	for range n {
		c.place(t, "etch")
	}
	for i := range n {
		c.configureAuto(i, "--initial-cluster="+c.list(c.places()...))
	}
	return c
}

// runAutoCluster starts n members with --auto-join, founds their cluster, and waits until all vote.
func runAutoCluster(t testing.TB, n int, args ...string) *cluster {
	t.Helper()
	c := newAutoCluster(t, n, args...)
	c.launch(t, c.places()...)
	c.found(t)
	return c
}

// runOpenAutoCluster is runAutoCluster for members that have a password file. It leaves authentication off.
func runOpenAutoCluster(t testing.TB, n int, args ...string) *cluster {
	t.Helper()
	c := newAutoCluster(t, n, args...)
	c.launch(t, c.places()...)
	c.found(t, "--enable-auth=false")
	return c
}

// configureAuto sets the flags of a member with --auto-join. One of the given flags must name its list.
func (c *cluster) configureAuto(i int, flags ...string) {
	s, scheme := c.members[i], "http://"
	if c.access.TLS != nil {
		scheme = "https://"
	}
	s.Own = slices.Concat([]string{
		"--auto-join", "--name=" + c.name(i), "--data-dir=" + s.Dir, "--listen-client-urls=" + scheme + s.own(),
	}, flags, c.args)
}

// places are the numbers of all members.
func (c *cluster) places() (all []int) {
	for i := range c.members {
		all = append(all, i)
	}
	return all
}

// list names these members, as --initial-cluster does.
func (c *cluster) list(places ...int) string {
	var entries []string
	for _, i := range places {
		entries = append(entries, c.initial(i))
	}
	return strings.Join(entries, ",")
}

// launch starts these members, and waits until each serves its status page.
func (c *cluster) launch(t testing.TB, places ...int) {
	t.Helper()
	for _, i := range places {
		c.members[i].Launch(t)
	}
	for _, i := range places {
		c.awaitPeerStatus(t, i, "answers", func(map[string]any) bool { return true })
	}
}

// found runs `etchctl cluster init`, and waits until all members vote.
func (c *cluster) found(t testing.TB, flags ...string) {
	t.Helper()
	// A repeated init changes nothing, and on a busy machine a member can miss a probe.
	until(t, "cluster init", func() error {
		if out, errs, code := clusterCommand(t, append([]string{"init", "--peer-url=" + c.peers[0]}, flags...)...); code != 0 {
			return fmt.Errorf("exit code %d\n%s%s%s", code, out, errs, c.tails())
		}
		return nil
	})
	c.awaitVoters(t, c.places())
}

// clusterCommand runs `etchctl cluster` without input and without the test's variables.
func clusterCommand(t testing.TB, args ...string) (stdout, stderr string, code int) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 2*patience)
	defer cancel()
	cmd := exec.CommandContext(ctx, programs["etch"], append([]string{"ctl", "cluster"}, args...)...)
	var out, errs bytes.Buffer
	cmd.Env, cmd.Stdout, cmd.Stderr = []string{"PATH=" + os.Getenv("PATH")}, &out, &errs
	if err := cmd.Run(); cmd.ProcessState == nil {
		t.Fatal(err)
	}
	return out.String(), errs.String(), cmd.ProcessState.ExitCode()
}

// peerPage decodes a JSON page of a member's peer port. Numbers in an `any` are json.Number.
func (c *cluster) peerPage(i int, path string, into any) error {
	client := http.Client{Timeout: patience / 6, Transport: &http.Transport{TLSClientConfig: c.access.TLS, DisableKeepAlives: true}}
	response, err := client.Get(c.peers[i] + path)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return errors.New(response.Status)
	}
	decoder := json.NewDecoder(response.Body)
	decoder.UseNumber()
	return decoder.Decode(into)
}

// awaitPeerStatus waits until a member's /etch/status is as wanted, and returns it.
func (c *cluster) awaitPeerStatus(t testing.TB, i int, what string, wanted func(map[string]any) bool) (status map[string]any) {
	t.Helper()
	c.poll(t, c.name(i)+" "+what, func() error {
		status = nil
		if err := c.peerPage(i, "/etch/status", &status); err != nil || wanted(status) {
			return err
		}
		return fmt.Errorf("its status is %v", status)
	})
	return status
}

// awaitVoters waits until the members of the cluster are exactly those at these places, each a voter that has published
// its name, and none has one of the former IDs. It returns the IDs by place.
func (c *cluster) awaitVoters(t testing.TB, places []int, former ...uint64) map[int]uint64 {
	t.Helper()
	ids := map[int]uint64{}
	c.poll(t, fmt.Sprint("the voters are ", places), func() error {
		// The peer port needs no login, and each member's own view counts.
		for _, at := range places {
			var members []*pb.Member
			if err := c.peerPage(at, "/members", &members); err != nil {
				return fmt.Errorf("%s: %w", c.name(at), err)
			}
			for _, i := range places {
				k := slices.IndexFunc(members, func(m *pb.Member) bool { return m.Name == c.name(i) })
				if k < 0 || len(members) != len(places) || members[k].IsLearner || slices.Contains(former, members[k].ID) {
					return fmt.Errorf("%s has the members %v", c.name(at), members)
				}
				ids[i] = members[k].ID
			}
		}
		return nil
	})
	return ids
}

// poll is `until` for steps that take seconds: it asks less often, waits longer, and fails with the members' logs.
func (c *cluster) poll(t testing.TB, what string, try func() error) {
	t.Helper()
	if err := repeatFor(2*patience, 100*time.Millisecond, try); err != nil {
		t.Fatalf("%s: %v%s", what, err, c.tails())
	}
}

// tails is the end of each member's log, for messages.
func (c *cluster) tails() (text string) {
	for i, s := range c.members {
		text += fmt.Sprintf("\n--- %s, %s\n%s", c.name(i), s.Program, s.Log.Tail())
	}
	return text
}

// listFile is a file for --auto-join-file that names these members.
func (c *cluster) listFile(t testing.TB, places ...int) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "members")
	renew(t, path, []byte(c.list(places...)+"\n"))
	return path
}
