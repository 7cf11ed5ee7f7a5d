package harness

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

// NewAutoCluster prepares n members of etch that have their list in --initial-cluster, and starts none.
func NewAutoCluster(t testing.TB, n int, args ...string) *Cluster {
	t.Helper()
	c := &Cluster{Args: args}
	for range n {
		c.Place(t, "etch")
	}
	for i := range n {
		c.ConfigureAuto(i, "--initial-cluster="+c.List(c.Places()...))
	}
	return c
}

// RunAutoCluster starts n members with --auto-join, founds their cluster, and waits until all vote.
func RunAutoCluster(t testing.TB, n int, args ...string) *Cluster {
	t.Helper()
	c := NewAutoCluster(t, n, args...)
	c.Launch(t, c.Places()...)
	c.Found(t)
	return c
}

// RunOpenAutoCluster is RunAutoCluster for members that have a password file. It leaves authentication off.
func RunOpenAutoCluster(t testing.TB, n int, args ...string) *Cluster {
	t.Helper()
	c := NewAutoCluster(t, n, args...)
	c.Launch(t, c.Places()...)
	c.Found(t, "--enable-auth=false")
	return c
}

// ConfigureAuto sets the flags of a member with --auto-join. One of the given flags must name its list.
func (c *Cluster) ConfigureAuto(i int, flags ...string) {
	s, scheme := c.Members[i], "http://"
	if c.Access.TLS != nil {
		scheme = "https://"
	}
	s.Own = slices.Concat([]string{
		"--auto-join", "--name=" + c.Name(i), "--data-dir=" + s.Dir, "--listen-client-urls=" + scheme + s.OwnEndpoint(),
	}, flags, c.Args)
}

// Places are the numbers of all members.
func (c *Cluster) Places() (all []int) {
	for i := range c.Members {
		all = append(all, i)
	}
	return all
}

// List names these members, as --initial-cluster does.
func (c *Cluster) List(places ...int) string {
	var entries []string
	for _, i := range places {
		entries = append(entries, c.Initial(i))
	}
	return strings.Join(entries, ",")
}

// Launch starts these members, and waits until each serves its status page.
func (c *Cluster) Launch(t testing.TB, places ...int) {
	t.Helper()
	for _, i := range places {
		c.Members[i].Launch(t)
	}
	for _, i := range places {
		c.AwaitPeerStatus(t, i, "answers", func(map[string]any) bool { return true })
	}
}

// Found runs `etchctl cluster init`, and waits until all members vote.
func (c *Cluster) Found(t testing.TB, flags ...string) {
	t.Helper()
	// A repeated init changes nothing, and on a busy machine a member can miss a probe.
	Until(t, "cluster init", func() error {
		if out, errs, code := ClusterCommand(t, append([]string{"init", "--peer-url=" + c.Peers[0]}, flags...)...); code != 0 {
			return fmt.Errorf("exit code %d\n%s%s%s", code, out, errs, c.Tails())
		}
		return nil
	})
	c.AwaitVoters(t, c.Places())
}

// ClusterCommand runs `etchctl cluster` without input and without the test's variables.
func ClusterCommand(t testing.TB, args ...string) (stdout, stderr string, code int) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 2*Patience)
	defer cancel()
	cmd := exec.CommandContext(ctx, Programs["etch"], append([]string{"ctl", "cluster"}, args...)...)
	var out, errs bytes.Buffer
	cmd.Env, cmd.Stdout, cmd.Stderr = []string{"PATH=" + os.Getenv("PATH")}, &out, &errs
	if err := cmd.Run(); cmd.ProcessState == nil {
		t.Fatal(err)
	}
	return out.String(), errs.String(), cmd.ProcessState.ExitCode()
}

// PeerPage decodes a JSON page of a member's peer port. Numbers in an `any` are json.Number.
func (c *Cluster) PeerPage(i int, path string, into any) error {
	client := http.Client{Timeout: Patience / 6, Transport: &http.Transport{TLSClientConfig: c.Access.TLS, DisableKeepAlives: true}}
	response, err := client.Get(c.Peers[i] + path)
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

// AwaitPeerStatus waits until a member's /etch/status is as wanted, and returns it.
func (c *Cluster) AwaitPeerStatus(t testing.TB, i int, what string, wanted func(map[string]any) bool) (status map[string]any) {
	t.Helper()
	c.Poll(t, c.Name(i)+" "+what, func() error {
		status = nil
		if err := c.PeerPage(i, "/etch/status", &status); err != nil || wanted(status) {
			return err
		}
		return fmt.Errorf("its status is %v", status)
	})
	return status
}

// AwaitVoters waits until the members of the cluster are exactly those at these places, each a voter that has published
// its name, and none has one of the former IDs. It returns the IDs by place.
func (c *Cluster) AwaitVoters(t testing.TB, places []int, former ...uint64) map[int]uint64 {
	t.Helper()
	ids := map[int]uint64{}
	c.Poll(t, fmt.Sprint("the voters are ", places), func() error {
		// The peer port needs no login, and each member's own view counts.
		for _, at := range places {
			var members []*pb.Member
			if err := c.PeerPage(at, "/members", &members); err != nil {
				return fmt.Errorf("%s: %w", c.Name(at), err)
			}
			for _, i := range places {
				k := slices.IndexFunc(members, func(m *pb.Member) bool { return m.Name == c.Name(i) })
				if k < 0 || len(members) != len(places) || members[k].IsLearner || slices.Contains(former, members[k].ID) {
					return fmt.Errorf("%s has the members %v", c.Name(at), members)
				}
				ids[i] = members[k].ID
			}
		}
		return nil
	})
	return ids
}

// Poll is `until` for steps that take seconds: it asks less often, waits longer, and fails with the members' logs.
func (c *Cluster) Poll(t testing.TB, what string, try func() error) {
	t.Helper()
	if err := RepeatFor(2*Patience, 100*time.Millisecond, try); err != nil {
		t.Fatalf("%s: %v%s", what, err, c.Tails())
	}
}

// Tails is the end of each member's log, for messages.
func (c *Cluster) Tails() (text string) {
	for i, s := range c.Members {
		text += fmt.Sprintf("\n--- %s, %s\n%s", c.Name(i), s.Program, s.Log.Tail())
	}
	return text
}

// ListFile is a file for --auto-join-file that names these members.
func (c *Cluster) ListFile(t testing.TB, places ...int) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "members")
	Renew(t, path, []byte(c.List(places...)+"\n"))
	return path
}
