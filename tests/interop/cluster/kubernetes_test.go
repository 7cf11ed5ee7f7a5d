package cluster

// Concurrent updates through Kubernetes' API server. Since 1.38, the API server reads an object from its watch cache, both
// for a GET and after a conflict in the store. So an update waits for the store's watch events and progress notifications.

import (
	"errors"
	"fmt"
	"maps"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

const (
	writersPerObject = 4
	// updatesPerWriter is the number of updates that each writer makes after a fault.
	updatesPerWriter = 50
)

func TestKubernetesUpdates(t *testing.T) {
	harness.SkipUnlessNightly(t, "builds an API server")
	t.Parallel()
	c, k := startSecureKubernetes(t)
	// With two resources, each watch cache often has no event at the store's revision, and needs a progress notification.
	objects := []*sharedObject{newSharedObject(t, k, "configmaps"), newSharedObject(t, k, "secrets")}

	updateObjects(t, "no fault", objects, nil)
	var metrics string
	harness.Fine(t, k.Call("GET", "/metrics", nil, &metrics))
	for _, o := range objects {
		if reads := readsFromWatchCache(t, metrics, o.resource); reads < updatesPerWriter {
			t.Errorf("the API server has served only %d reads of %s from its watch cache", reads, o.resource)
		}
	}

	updateObjects(t, "the leader is restarted", objects, func() { c.Members[c.Leader(t)].Restart(t, syscall.SIGTERM) })
	updateObjects(t, "the leader is killed", objects, func() { c.Members[c.Leader(t)].Restart(t, syscall.SIGKILL) })
	updateObjects(t, "all members are killed", objects, func() {
		for _, s := range c.Members {
			s.Stop(t, syscall.SIGKILL)
		}
		c.Start(t)
	})

	client := c.Client(t)
	for _, o := range objects {
		_, err := o.read()
		harness.Fine(t, err)
		stored := harness.OK[*clientv3.GetResponse](t)(client.Get(harness.Timeout(), "/registry/"+o.resource+"/default/shared"))
		if want := 1 + o.updates(); len(stored.Kvs) != 1 || stored.Kvs[0].Version != want {
			t.Errorf("%s: the key should have version %d: %v", o.resource, want, stored.Kvs)
		}
	}
}

// startSecureKubernetes starts three members with mutual TLS on all ports, and an API server that uses all of them.
func startSecureKubernetes(t *testing.T) (*harness.Cluster, *harness.ApiServer) {
	ca := harness.NewAuthority(t, "etcd-ca")
	member, client := ca.Sign(t, "member", nil), ca.Sign(t, "kube-apiserver-etcd-client", nil)
	c := harness.NewSecureCluster(t, slices.Repeat([]string{"etch"}, 3), func(int) []string {
		return slices.Concat(ca.Mutual(member), harness.Papers{Cert: member.Cert, Key: member.Key, Trusted: ca.File}.Flags())
	})
	c.Access.TLS = ca.TLSConfig(t, client)
	var urls []string
	for _, s := range c.Members {
		url := "https://" + s.OwnEndpoint()
		s.Own = append(s.Own, "--listen-client-urls="+url, "--advertise-client-urls="+url)
		urls = append(urls, url)
	}
	c.Start(t)
	// By default, the API server reads from the store if its watch cache is 3 s late, which would hide a stalled watch.
	// With this feature gate, it responds with 429 instead.
	return c, harness.StartNewestAPIServer(t, strings.Join(urls, ","), "--etcd-cafile="+ca.File, "--etcd-certfile="+client.Cert,
		"--etcd-keyfile="+client.Key, "--feature-gates=ConsistentListFromCacheSkipTimeoutFallback=true")
}

// readsFromWatchCache returns the API server's count of the consistent reads that its watch cache has served.
func readsFromWatchCache(t *testing.T, metrics, resource string) int {
	series := fmt.Sprintf(`apiserver_watch_cache_consistent_read_total{fallback="false",group="",resource=%q,success="true"}`, resource)
	match := regexp.MustCompile(regexp.QuoteMeta(series) + ` (\d+)`).FindStringSubmatch(metrics)
	if match == nil {
		t.Fatalf("the API server has no series %s", series)
	}
	return harness.OK[int](t)(strconv.Atoi(match[1]))
}

// updateObjects runs the writers of all objects. It causes the fault, if there is one, while they write.
func updateObjects(t *testing.T, phase string, objects []*sharedObject, fault func()) {
	var (
		writers                      sync.WaitGroup
		isFaultOver                  atomic.Bool
		updates, conflicts, failures atomic.Int64
	)
	// increment repeats an update until it is acknowledged. It returns an error that must not be retried, or a timeout.
	increment := func(o *sharedObject, writer int) (final error) {
		timeout := harness.RepeatFor(2*harness.Patience, 10*time.Millisecond, func() error {
			err := o.increment(writer)
			status, _ := errors.AsType[harness.HTTPStatus](err)
			switch {
			case status == http.StatusConflict:
				conflicts.Add(1)
			case status == http.StatusTooManyRequests, status >= 500 && fault != nil:
				failures.Add(1)
			default:
				final = err
				return nil
			}
			return err
		})
		return errors.Join(final, timeout)
	}
	start := time.Now()
	for _, o := range objects {
		for writer := range writersPerObject {
			writers.Go(func() {
				for left := updatesPerWriter; left > 0 && !t.Failed(); updates.Add(1) {
					if err := increment(o, writer); err != nil {
						t.Errorf("%s: writer %d of %s: %v\n%s", phase, writer, o.resource, err, o.api.Log.Tail())
					} else if isFaultOver.Load() {
						left--
					}
				}
			})
		}
	}
	// The writers must end before the test does, even if the fault fails.
	defer writers.Wait()
	if fault != nil {
		harness.Until(t, "the writers are busy", harness.Holds(func() bool { return updates.Load() >= updatesPerWriter }))
		fault()
	}
	isFaultOver.Store(true)
	if writers.Wait(); t.Failed() {
		t.FailNow()
	}
	t.Logf("%s: %d updates in %.1f s, with %d conflicts and %d other failures",
		phase, updates.Load(), time.Since(start).Seconds(), conflicts.Load(), failures.Load())
	if conflicts.Load() == 0 {
		t.Errorf("%s: no update has had a conflict", phase)
	}
}

// sharedObject is an object in which each writer increments its own annotation.
type sharedObject struct {
	api      *harness.ApiServer
	resource string
	// acknowledged has the last value of each writer that the API server has acknowledged.
	acknowledged [writersPerObject]atomic.Int64
}

// annotatedObject has the fields that the writers use.
type annotatedObject struct {
	Metadata struct {
		Name            string            `json:"name"`
		ResourceVersion string            `json:"resourceVersion,omitempty"`
		Annotations     map[string]string `json:"annotations"`
	} `json:"metadata"`
}

func writerAnnotation(writer int) string { return fmt.Sprint("writer-", writer) }

func newSharedObject(t *testing.T, k *harness.ApiServer, resource string) *sharedObject {
	var object annotatedObject
	object.Metadata.Name, object.Metadata.Annotations = "shared", map[string]string{}
	for writer := range writersPerObject {
		object.Metadata.Annotations[writerAnnotation(writer)] = "0"
	}
	// The API server creates the namespace in the background.
	harness.Settles(t, "creating the object", func() error { return k.Call("POST", "/api/v1/namespaces/default/"+resource, object, nil) })
	return &sharedObject{api: k, resource: resource}
}

func (o *sharedObject) path() string { return "/api/v1/namespaces/default/" + o.resource + "/shared" }

func (o *sharedObject) updates() (sum int64) {
	for writer := range o.acknowledged {
		sum += o.acknowledged[writer].Load()
	}
	return sum
}

// read gets the object. It returns an error if the object lacks an update that was acknowledged before the read began.
func (o *sharedObject) read() (object annotatedObject, err error) {
	var before [writersPerObject]int64
	for writer := range before {
		before[writer] = o.acknowledged[writer].Load()
	}
	if err := o.api.Call("GET", o.path(), nil, &object); err != nil {
		return object, err
	}
	for writer, least := range before {
		if value, err := strconv.ParseInt(object.Metadata.Annotations[writerAnnotation(writer)], 10, 64); err != nil || value < least {
			return object, fmt.Errorf("the acknowledged values are %v, but a later read returned %+v", before, object.Metadata)
		}
	}
	return object, nil
}

// increment tries once to set a writer's annotation to its next value. Even writers replace the object that they have read,
// and get the conflicts. Odd writers send a patch, for which the API server resolves conflicts itself. If a failed attempt has
// taken effect, the next attempt changes nothing, and the API server does not write.
func (o *sharedObject) increment(writer int) error {
	object, err := o.read()
	if err != nil {
		return err
	}
	change := map[string]string{writerAnnotation(writer): fmt.Sprint(o.acknowledged[writer].Load() + 1)}
	method := "PUT"
	if writer%2 == 0 {
		maps.Copy(object.Metadata.Annotations, change)
	} else {
		method, object.Metadata.ResourceVersion, object.Metadata.Annotations = "PATCH", "", change
	}
	if err := o.api.Call(method, o.path(), object, nil); err != nil {
		return err
	}
	o.acknowledged[writer].Add(1)
	return nil
}
