package load

// The clients of the endurance test that come and go. Each visitor has a new address, token, lease and prefix, and each
// round has a new user, so that a table in a server grows if it never forgets one of these.

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"etch.test/interop/harness"
)

const (
	// visitTimeout is shorter than visitorTTL and than the retention of the history, so neither ends during a visit.
	visitTimeout = 20 * time.Second
	visitorTTL   = 25
)

var visitKinds = []struct {
	title string
	run   func(*visitor) error
}{
	{"tidy", func(v *visitor) error { return v.useGRPC(v.cleanUp) }},
	{"crashing", func(v *visitor) error { return v.useGRPC(v.waitForLock) }},
	{"JSON", (*visitor).useJSON},
}

type visitor struct {
	load      *enduranceLoad
	ctx       context.Context
	process   enduranceProcess
	number    int64
	user, key string
	client    *clientv3.Client
	lease     clientv3.LeaseID
}

// receiveVisitors sends a number of visitors to each steady process, spread over one round, and waits until they have left.
func (l *enduranceLoad) receiveVisitors(t testing.TB, round, count int) {
	// The tokens of the guest are deleted with the user. The tokens of the permanent user have to expire.
	users, steady := []string{fmt.Sprint("guest", round), l.cluster.user(0)}, l.cluster.steady()
	defer l.cluster.addGuest(t, users[0])()
	var running sync.WaitGroup
	for i := range count {
		for _, p := range steady {
			running.Go(func() { l.visit(t, p, users[i%2], (round*count+i)%len(visitKinds)) })
			time.Sleep(*enduranceRoundFlag / time.Duration(count*len(steady)))
		}
	}
	running.Wait()
}

func (l *enduranceLoad) visit(t testing.TB, p enduranceProcess, user string, kind int) {
	ctx, cancel := context.WithTimeout(t.Context(), visitTimeout)
	defer cancel()
	v := &visitor{load: l, ctx: ctx, process: p, number: l.visitors.Add(1), user: user}
	v.key = fmt.Sprint(fleetPrefix, "visitors/", v.number, "/key")
	err, title := visitKinds[kind].run(v), visitKinds[kind].title+" visitor at "+p.title
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case err == nil:
		l.completed[title]++
	case ctx.Err() != nil || isInterruption(err):
		l.interrupted[title]++
		t.Logf("interrupted: %s: %v", title, err)
	default:
		t.Errorf("%s: %v", title, err)
	}
}

// isInterruption reports whether a fault or a slow machine explains an error. A wrong answer is never an interruption.
func isInterruption(err error) bool {
	var network net.Error
	// A canceled watch has only the text of its error.
	hasText := func(known error) bool { return strings.Contains(err.Error(), known.Error()) }
	return harness.Repeated(err) || errors.As(err, &network) || errors.Is(err, io.ErrUnexpectedEOF) || errors.Is(err, io.EOF) ||
		slices.ContainsFunc([]error{rpctypes.ErrInvalidAuthToken, rpctypes.ErrAuthOldRevision}, hasText)
}

func (l *enduranceLoad) summary() string {
	interrupted := 0
	for _, count := range l.interrupted {
		interrupted += count
	}
	return fmt.Sprintf("%d writes and %d visits, of which %d were interrupted", l.writes.Load(), l.visitors.Load(), interrupted)
}

// checkVisits fails if a process has served so few visitors that its level resources prove nothing.
func (l *enduranceLoad) checkVisits(t testing.TB) {
	for title, count := range l.interrupted {
		if count > l.completed[title]/2 {
			t.Errorf("%s: %d visits were interrupted, and only %d were completed", title, count, l.completed[title])
		}
	}
}

// dial connects from the visitor's own loopback address. A connection that is still open after the visit is reset.
func (v *visitor) dial(ctx context.Context, address string) (net.Conn, error) {
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 200, byte(v.number>>8), byte(v.number))}}
	conn, err := dialer.DialContext(ctx, "tcp", address)
	if err == nil {
		context.AfterFunc(v.ctx, func() {
			conn.(*net.TCPConn).SetLinger(0)
			conn.Close()
		})
	}
	return conn, err
}

// useGRPC logs in, uses the API, and ends with the given step.
func (v *visitor) useGRPC(leave func() error) (err error) {
	v.client, err = clientv3.New(v.load.cluster.loginConfig(v.ctx, v.process, v.user, grpc.WithContextDialer(v.dial)))
	if err != nil {
		return err
	}
	context.AfterFunc(v.ctx, func() { v.client.Close() })
	for _, step := range []func() error{v.read, v.grant, v.putAndWatch, leave} {
		if err := step(); err != nil {
			return err
		}
	}
	return nil
}

func (v *visitor) read() error {
	acknowledged := v.load.writes.Load()
	response, err := v.client.Get(v.ctx, liveCounter)
	if err != nil {
		return err
	}
	if got := counterIn(response.Kvs); got < acknowledged {
		return fmt.Errorf("read the counter %d after %d was acknowledged", got, acknowledged)
	}
	// The proxy caches the second response.
	for range 2 {
		if response, err = v.client.Get(v.ctx, v.key, clientv3.WithSerializable()); err != nil {
			return err
		}
		if len(response.Kvs) > 0 {
			return fmt.Errorf("read a key that was never written: %v", response.Kvs)
		}
	}
	if _, err = v.client.Get(v.ctx, "/forbidden"+v.key); !errors.Is(err, rpctypes.ErrPermissionDenied) {
		return fmt.Errorf("a read without permission has the error %w", err)
	}
	return nil
}

func (v *visitor) grant() error {
	response, err := v.client.Grant(v.ctx, visitorTTL)
	if err == nil {
		v.lease = response.ID
		_, err = v.client.KeepAlive(v.ctx, v.lease)
	}
	return err
}

// putAndWatch checks that a put reaches an existing watcher, and a watcher that reads the history.
func (v *visitor) putAndWatch() error {
	v.client.Watch(v.ctx, liveCounter)
	existing := v.client.Watch(v.ctx, v.key, clientv3.WithPrefix(), clientv3.WithPrevKV())
	put, err := v.client.Put(v.ctx, v.key, v.user, clientv3.WithLease(v.lease))
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(v.ctx)
	defer cancel()
	for _, watch := range []clientv3.WatchChan{existing, v.client.Watch(ctx, v.key, clientv3.WithRev(put.Header.Revision))} {
		event, err := firstEventOf(watch)
		if err != nil {
			return err
		}
		if kv := event.Kv; kv.ModRevision != put.Header.Revision || string(kv.Key) != v.key || string(kv.Value) != v.user {
			return fmt.Errorf("got the event %v for the put of %s at revision %d", event, v.key, put.Header.Revision)
		}
	}
	return nil
}

func firstEventOf(watch clientv3.WatchChan) (*clientv3.Event, error) {
	for response := range watch {
		if err := response.Err(); err != nil {
			return nil, err
		}
		if len(response.Events) > 0 {
			return response.Events[0], nil
		}
	}
	return nil, io.ErrUnexpectedEOF
}

func (v *visitor) lock(ctx context.Context, name string) error {
	request := &v3lockpb.LockRequest{Name: []byte(name), Lease: int64(v.lease)}
	_, err := v3lockpb.NewLockClient(v.client.ActiveConnection()).Lock(ctx, request)
	// The lock service gives all errors the code Unknown.
	return rpctypes.Error(err)
}

// cleanUp takes a free lock, revokes the lease, and closes the connection.
func (v *visitor) cleanUp() error {
	defer v.client.Close()
	if err := v.lock(v.ctx, v.key); err != nil {
		return err
	}
	// clientv3 repeats a revocation whose response was lost.
	if _, err := v.client.Revoke(v.ctx, v.lease); err != nil && !errors.Is(err, rpctypes.ErrLeaseNotFound) {
		return err
	}
	response, err := v.client.Get(v.ctx, v.key, clientv3.WithPrefix())
	if err == nil && len(response.Kvs) > 0 {
		return fmt.Errorf("keys have outlived their lease: %v", response.Kvs)
	}
	return err
}

// waitForLock ends the visit while the visitor has watchers and a lease, and waits for a lock.
func (v *visitor) waitForLock() error {
	result := make(chan error, 1)
	go func() { result <- v.lock(v.ctx, residentLock) }()
	select {
	case err := <-result:
		return cmp.Or(err, errors.New("got the lock that the residents hold"))
	case <-time.After(200 * time.Millisecond):
		return nil
	}
}

// useJSON logs in over HTTP/1.1, reads the counter, and abandons a watch.
func (v *visitor) useJSON() error {
	client := &http.Client{Transport: &http.Transport{
		TLSClientConfig: v.load.cluster.clientTLS,
		DialContext:     func(ctx context.Context, _, address string) (net.Conn, error) { return v.dial(ctx, address) },
	}}
	// Each response fills in its own fields.
	var answers struct {
		Code           codes.Code
		Token, Message string
		Kvs            []struct {
			Version int64 `json:",string"`
		}
	}
	acknowledged := v.load.writes.Load()
	for _, call := range [][2]string{
		{"auth/authenticate", fmt.Sprintf(`{"name": %q, "password": %q}`, v.user, fleetPassword)},
		{"kv/range", fmt.Sprintf(`{"key": %q}`, harness.B64(liveCounter))},
		{"watch", fmt.Sprintf(`{"create_request": {"key": %q}}`, harness.B64(v.key))},
	} {
		request, err := http.NewRequestWithContext(v.ctx, "POST", "https://"+v.process.OwnEndpoint()+"/v3/"+call[0], strings.NewReader(call[1]))
		if err != nil {
			return err
		}
		if answers.Token != "" {
			request.Header.Set("Authorization", answers.Token)
		}
		response, err := client.Do(request)
		if err != nil {
			return err
		}
		defer response.Body.Close()
		if response.StatusCode == http.StatusServiceUnavailable {
			return status.Error(codes.Unavailable, response.Status)
		}
		if err := json.NewDecoder(response.Body).Decode(&answers); err != nil {
			return err
		}
		if response.StatusCode != http.StatusOK {
			return status.Errorf(max(answers.Code, codes.Unknown), "%s: %s: %s", call[0], response.Status, answers.Message)
		}
	}
	if len(answers.Kvs) != 1 || answers.Kvs[0].Version < acknowledged {
		return fmt.Errorf("read the counter %v after %d was acknowledged", answers.Kvs, acknowledged)
	}
	return nil
}
