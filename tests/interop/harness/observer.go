package harness

// Observers beside members of etcd.

import (
	"errors"
	"slices"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// Observed is a cluster of etcd whose last place is an observer.
type Observed struct {
	*Cluster
	Voters *clientv3.Client
	At     int
	Us     *Server
}

// RunObserved starts one or three members of etcd with these flags, and prepares an observer. Three keep their leader on
// a machine that stalls: only the first has a short election timeout, and the others refuse its pre-votes.
func RunObserved(t *testing.T, voters int, flags ...string) *Observed {
	t.Helper()
	c := NewCluster(t, slices.Repeat([]string{"etcd"}, voters), flags...)
	c.Members[0].Own = append(c.Members[0].Own, "--election-timeout=3000")
	for _, s := range c.Members[1:] {
		s.Own = append(s.Own, "--election-timeout=20000", "--initial-election-tick-advance=false")
	}
	c.Start(t)
	if voters > 1 {
		c.Lead(t, 1)
	}
	o := &Observed{Cluster: c, Voters: c.Client(t), At: c.Place(t, "etch")}
	o.Us = c.Members[o.At]
	return o
}

// LaunchObserver starts the observer with these flags.
func (o *Observed) LaunchObserver(t *testing.T, flags ...string) {
	t.Helper()
	o.Us.Own = append([]string{
		"--observer", "--name=" + o.Name(o.At), "--data-dir=" + o.Us.Dir,
		"--listen-client-urls=http://" + o.Us.OwnEndpoint(), "--advertise-client-urls=http://" + o.Us.OwnEndpoint(),
		"--listen-peer-urls=" + o.Peers[o.At], "--initial-advertise-peer-urls=" + o.Peers[o.At],
		"--initial-cluster=" + o.List(o.Places()[:o.At]...),
	}, flags...)
	o.Us.Launch(t)
}

// Observe starts the observer with these flags, and waits until it serves.
func (o *Observed) Observe(t *testing.T, flags ...string) {
	t.Helper()
	o.LaunchObserver(t, flags...)
	o.Ready(t, o.At)
}

// Put writes through a voter, and returns the revision.
func (o *Observed) Put(t *testing.T, key, value string) int64 {
	t.Helper()
	return Retried(t, "a put", func() (*clientv3.PutResponse, error) { return o.Voters.Put(Timeout(), key, value) }).Header.Revision
}

// Unharmed demands that the voters have no alarm and take a write.
func (o *Observed) Unharmed(t *testing.T) {
	t.Helper()
	o.Put(t, "unharmed", "yes")
	list := Retried(t, "alarms", func() (*clientv3.AlarmResponse, error) { return o.Voters.AlarmList(Timeout()) })
	if len(list.Alarms) > 0 {
		t.Fatalf("alarms: %v", list.Alarms)
	}
}

// Shows waits until a page of the observer has this text.
func (o *Observed) Shows(t *testing.T, path, text string) (page string) {
	t.Helper()
	Until(t, path+" shows "+text, func() error {
		if page = (&Side{Server: o.Us}).Page(path); !strings.Contains(page, text) {
			return errors.New(page)
		}
		return nil
	})
	return page
}
