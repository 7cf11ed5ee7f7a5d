package tools

// `etchctl get --decode` against what a real kube-apiserver has stored and returns, and `etchctl history` beside etcd.

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"sigs.k8s.io/yaml"

	"etch.test/interop/harness"
)

const podSpec = `{"containers": [{"name": "web", "image": "nginx:1.27", "args": ["yes", "1.0", "a: b", "", "ü\n"],
	"ports": [{"containerPort": 80, "name": "http"}], "env": [{"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
	"resources": {"limits": {"cpu": "250m", "memory": "1Gi"}}, "securityContext": {"runAsUser": 0, "privileged": false},
	"readinessProbe": {"httpGet": {"port": "http", "path": "/"}}, "livenessProbe": {"tcpSocket": {"port": 80}}}],
	"volumes": [{"name": "config", "configMap": {"name": "web"}}, {"name": "tmp", "emptyDir": {}}], "restartPolicy": "%s"}`

// kubernetesObjects are created beside those that the API server makes itself, by the path of their collection.
func kubernetesObjects() [][2]string {
	template := func(restart string) string {
		return `{"metadata": {"labels": {"app": "web"}}, "spec": ` + fmt.Sprintf(podSpec, restart) + "}"
	}
	workload := `"spec": {"selector": {"matchLabels": {"app": "web"}}, "template": ` + template("Always") + "}"
	core, in := "/api/v1/namespaces/default/", func(group string) string { return "/apis/" + group + "/namespaces/default/" }
	return [][2]string{
		{core + "serviceaccounts", `"automountServiceAccountToken": false`},
		{core + "pods", `"spec": ` + strings.Replace(fmt.Sprintf(podSpec, "Always"), "{", `{"serviceAccountName": "web",`, 1)},
		{core + "secrets", `"stringData": {"password": "hunter2"}`},
		{core + "configmaps", `"data": {"a.conf": "one\n  two\n", "empty": ""}, "binaryData": {"b": "AP8="}`},
		{core + "services", `"spec": {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": "http"}]}`},
		{core + "persistentvolumeclaims", `"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "8Gi"}}}`},
		{core + "events", `"involvedObject": {"kind": "Pod", "namespace": "default"}, "firstTimestamp": "2026-01-02T03:04:05Z"`},
		{core + "podtemplates", `"template": ` + template("Always")},
		{"/api/v1/nodes", `"spec": {"taints": [{"key": "a", "effect": "NoSchedule"}]}, "status": {"capacity": {"cpu": "2"}}`},
		{in("apps/v1") + "deployments", workload},
		{in("apps/v1") + "statefulsets", workload},
		{in("apps/v1") + "daemonsets", workload},
		{in("apps/v1") + "controllerrevisions", `"revision": 3, "data": {"a": [1, {"b": null}]}`},
		{in("batch/v1") + "cronjobs", `"spec": {"schedule": "* * * * *", "jobTemplate": {"spec": {"template": ` + template("Never") + "}}}"},
		{in("coordination.k8s.io/v1") + "leases", `"spec": {"holderIdentity": "a", "renewTime": "2026-01-02T03:04:05.000678Z"}`},
		{in("policy/v1") + "poddisruptionbudgets", `"spec": {"maxUnavailable": "25%", "selector": {}}`},
		{in("networking.k8s.io/v1") + "networkpolicies", `"spec": {"podSelector": {}, "ingress": [{"ports": [{"port": 80}]}]}`},
		{in("autoscaling/v2") + "horizontalpodautoscalers",
			`"spec": {"maxReplicas": 3, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}}`},
		{in("rbac.authorization.k8s.io/v1") + "roles", `"rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}]`},
		{in("shop.test/v1") + "carts", `"apiVersion": "shop.test/v1", "kind": "Cart", "spec": {"items": [1, -2, 2.5, "ü", true]}`},
	}
}

// TestKubernetesValues: with ETCH_GENERATE it also writes the values that the console's tests show, `kubernetes.jsonl`.
func TestKubernetesValues(t *testing.T) {
	t.Parallel()
	store := harness.StartServer(t, "etch")
	encryption := harness.File(t, t.TempDir(), "encryption", `{"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration",
		"resources": [{"resources": ["podtemplates"],
		"providers": [{"aescbc": {"keys": [{"name": "a", "secret": "MDEyMzQ1Njc4OWFiY2RlZg=="}]}}]}]}`)
	k := harness.StartAPIServer(t, "http://"+store.Endpoint(), "--feature-gates=CBORServingAndStorage=true",
		"--encryption-provider-config="+encryption)
	k.Define(t, "shop.test", "Cart")
	for _, object := range kubernetesObjects() {
		harness.Fine(t, k.Call("POST", object[0], `{"metadata": {"name": "web"}, `+object[1]+"}", nil))
	}
	harness.Fine(t, k.Call("PATCH", "/api/v1/namespaces/default/pods/web", `{"metadata": {"labels": {"tier": "front"}}}`, nil))
	get := func(words ...string) string {
		out, isOk := harness.Etchctl(t, store.Endpoint(), append([]string{"get"}, words...)...)
		if !isOk {
			t.Fatal(out)
		}
		return out
	}

	compared, seen := map[string]bool{}, map[string]int{}
	for line := range strings.Lines(get("/registry/", "--prefix", "--decode", "--show-secrets", "-w", "json")) {
		var row struct{ Key string }
		harness.Fine(t, json.Unmarshal([]byte(line), &row))
		// The API server makes hundreds of roles and the like.
		folder := path.Dir(row.Key)
		if seen[folder]++; seen[folder] > 3 || strings.Contains(row.Key, "/podtemplates/") {
			continue
		}
		compare := func() error {
			var decoded struct{ Value map[string]any }
			var fromYAML map[string]any
			harness.Fine(t, json.Unmarshal([]byte(get(row.Key, "--decode", "--show-secrets", "-w", "json")), &decoded))
			harness.Fine(t, yaml.Unmarshal([]byte(get(row.Key, "--decode", "--show-secrets", "--show-managed-fields")), &fromYAML))
			served, isServed := served(k, t, decoded.Value)
			if !isServed {
				return nil
			}
			compared[decoded.Value["kind"].(string)] = true
			if !reflect.DeepEqual(decoded.Value, served) || !reflect.DeepEqual(fromYAML, served) {
				texts, _ := json.Marshal([]any{decoded.Value, fromYAML, served})
				return fmt.Errorf("as JSON, as YAML and from the API server: %s", texts)
			}
			return nil
		}
		// The API server renews its own leases, also between two reads.
		for {
			before := get(row.Key)
			if err := compare(); err == nil {
				break
			} else if get(row.Key) == before {
				t.Errorf("%s: %v", row.Key, err)
				break
			}
		}
	}
	t.Logf("%d kinds: %v", len(compared), compared)
	if len(compared) < 24 || !compared["Cart"] || !compared["APIService"] || !compared["Pod"] {
		t.Error("too few kinds were compared")
	}
	if out := get("/registry/shop.test/carts/default/web", "--print-value-only"); !strings.HasPrefix(out, "\xd9\xd9\xf7") {
		t.Errorf("not stored as CBOR: %q", out)
	}
	var lines string
	harness.PutAll(t, harness.NewClient(t, store), "lines=x\n--- # b\ny")
	if harness.Fine(t, yaml.Unmarshal([]byte(get("lines", "--decode")), &lines)); lines != "x\n--- # b\ny" {
		t.Errorf("a text of several lines is read back as %q", lines)
	}
	if out := get("/registry/secrets/default/web", "--decode"); !strings.Contains(out, "password: (hidden)") {
		t.Errorf("a Secret: %s", out)
	}
	if out := get("/registry/podtemplates/default/web", "--decode"); !strings.Contains(out, "encrypted by the API server with aescbc") {
		t.Errorf("an encrypted value: %s", out)
	}
	if os.Getenv("ETCH_GENERATE") != "" {
		writeConsoleValues(t, store)
	}
}

// served is the API server's form of a stored object, without its resourceVersion, which is not stored.
func served(k *harness.ApiServer, t testing.TB, stored map[string]any) (object map[string]any, isServed bool) {
	url := "/apis/" + stored["apiVersion"].(string)
	if url == "/apis/v1" {
		url = "/api/v1"
	}
	var discovery struct{ Resources []struct{ Name, Kind string } }
	if k.Call("GET", url, nil, &discovery) != nil {
		return nil, false
	}
	metadata := stored["metadata"].(map[string]any)
	if namespace, has := metadata["namespace"].(string); has {
		url += "/namespaces/" + namespace
	}
	for _, resource := range discovery.Resources {
		if resource.Kind == stored["kind"] && !strings.Contains(resource.Name, "/") {
			var raw json.RawMessage
			harness.Fine(t, k.Call("GET", fmt.Sprint(url, "/", resource.Name, "/", metadata["name"]), nil, &raw))
			harness.Fine(t, json.Unmarshal(raw, &object))
			delete(object["metadata"].(map[string]any), "resourceVersion")
			if resource.Kind == "PersistentVolumeClaim" {
				// A default that the API server adds when it reads.
				delete(object["status"].(map[string]any), "phase")
			}
			return object, true
		}
	}
	return nil, false
}

func writeConsoleValues(t testing.TB, store *harness.Server) {
	var all bytes.Buffer
	for _, kind := range []string{"pods", "secrets", "podtemplates", "shop.test/carts", "deployments"} {
		out, isOk := harness.Etchctl(t, store.Endpoint(), "history", "/registry/"+kind+"/default/web", "-w", "json", "--show-secrets")
		if !isOk {
			t.Fatal(out)
		}
		all.WriteString(out)
	}
	harness.Fine(t, os.WriteFile(filepath.Join(harness.Repository, "tests", "console", "kubernetes.jsonl"), all.Bytes(), 0o644))
}

func TestHistoryBesideEtcd(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t)
	for _, step := range [][2]string{
		{"history a", "no versions\n"},
		{"history a --deleted", "no deleted keys\n"},
		{"put a one", ""}, {"put b x", ""}, {"put a two", ""}, {"put b y", ""}, {"del a", ""}, {"put b z", ""},
		{"history a", "6        -     -  (deleted)\n       4        2   3 B  two\n       2        1   3 B  one\n"},
		{"history b --limit 1 -w json", `[{"key":"Yg==","create_revision":3,"mod_revision":7,"version":3,"value":"eg=="}]`},
		{"history b --limit 2", "the newest 2"},
		{"history a --rev 2 --hex", `\x6f\x6e\x65`},
		{"history a --diff 2 --rev 4", "-one\n+two\n"},
		{"history a --diff 4", "-two\n"},
		{"history a --rev 3", "no version of revision 3\nCause: that revision did not change the key"},
		{"history a --put-back 6", "has deleted the key"},
		{"compaction 5 --physical", ""},
		{"history a --rev 2", "or it is compacted"},
		{"history a --rev 7", "no version of revision 7\n"},
		{"history c", "no versions since the last compaction"},
		{"history a --put-back 4", "OK"},
		{"get a", "two"},
		{"compaction 8 --physical", ""},
		{"history a", "VALUE\n       8        1   3 B  two\n"},
		{"get a --decode", "--- # a\ntwo\n"},
		{"put /registry/secrets/a/b x", ""},
		{"history /registry/secrets/a/b -w json", "add --show-secrets"},
		{"history /registry/secrets/a/b -w json --show-secrets", `"value":"eA=="`},
		{"get a --decode -w table", "--decode is only for"},
		{"get a --decode -w yaml", "--- # a\ntwo\n"},
		{"history /registry/secrets/a/b --rev 9 --raw", "add --show-secrets"},
		{"put p/1 \x01", ""}, {"put p/2 x", ""}, {"del p/ --prefix", ""},
		{"history p/1 --rev 10", "\x01"},
		{`put p/2 {"apiVersion":"v1","kind":"Secret","data":{"a":"eA=="}}`, ""},
		{`put p/2 {"apiVersion":"v1","kind":"Secret","data":{"a":"eQ=="}}`, ""},
		{"history p/ --deleted -w json", `[{"key":"cC8x","mod_revision":12}]`},
		{"history p/2 --limit 1", ") data.a\n"},
		// The command that fails ends the watch.
		{"watch p/2 --rev 14 --decode -- false", "--- # PUT p/2\napiVersion: v1\nkind: Secret\ndata:\n  a: (hidden)\n"},
		{"watch p/1 --rev 12 --decode --prev-kv -w json -- false", `{"type":"DELETE","revision":12,"key":"p/1","prev_value":"\u0001"}`},
	} {
		p.Both(t, func(s *harness.Side) string {
			out, _ := harness.Etchctl(t, s.Endpoint(), strings.Fields(step[0])...)
			if !strings.Contains(out, step[1]) {
				t.Errorf("%s: %q lacks %q", step[0], out, step[1])
			}
			return out
		})
	}
}

// earlyProgress is an etcd 3.5.12 with a deleted key. Its watches take half a second to catch up, and it reports progress
// for them even before that.
type earlyProgress struct {
	pb.UnimplementedKVServer
	pb.UnimplementedMaintenanceServer
	pb.UnimplementedWatchServer
}

func (earlyProgress) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	return &pb.StatusResponse{Version: "3.5.12"}, nil
}

func (earlyProgress) Range(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
	return &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: 9}}, nil
}

func (earlyProgress) Watch(stream pb.Watch_WatchServer) error {
	header, began, id := &pb.ResponseHeader{Revision: 9}, time.Now(), int64(0)
	for {
		request, err := stream.Recv()
		if err != nil {
			return err
		}
		if create := request.GetCreateRequest(); create != nil {
			id = create.WatchId
			stream.Send(&pb.WatchResponse{Header: header, WatchId: id, Created: true})
			continue
		}
		// Not by a timer, so that a slow machine cannot fail the test.
		if time.Since(began) > 500*time.Millisecond {
			deletion := &mvccpb.Event{Type: mvccpb.DELETE, Kv: &mvccpb.KeyValue{Key: []byte("a"), ModRevision: 3}}
			stream.Send(&pb.WatchResponse{Header: header, WatchId: id, Events: []*mvccpb.Event{deletion}})
		}
		stream.Send(&pb.WatchResponse{Header: header, WatchId: -1})
	}
}

func TestHistoryLetsAnOldEtcdCatchUp(t *testing.T) {
	t.Parallel()
	endpoint := mockServer(t, func(s *grpc.Server) {
		pb.RegisterKVServer(s, earlyProgress{})
		pb.RegisterMaintenanceServer(s, earlyProgress{})
		pb.RegisterWatchServer(s, earlyProgress{})
	})
	out, _ := harness.Etchctl(t, endpoint, "history", "a", "--dial-timeout=1m", "--command-timeout=1m")
	harness.HasParts(t, "the history", out, "(deleted)")
}
