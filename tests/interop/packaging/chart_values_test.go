package packaging

// What the chart does with each value of Bitnami's.

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"etch.test/interop/harness"
)

func TestChartValues(t *testing.T) {
	t.Parallel()
	render := func(t *testing.T, values ...string) (objects, notes string, err error) {
		args := []string{"install", "--dry-run=client", "shop", harness.Chart, "--set=auth.rbac.rootPassword=a,auth.token.privateKey.existingSecret=a"}
		for _, value := range values {
			args = append(args, "--set="+value)
		}
		out, err := harness.Helm(t, "", args...)
		_, out, _ = strings.Cut(out, "MANIFEST:")
		objects, notes, _ = strings.Cut(out, "NOTES:")
		return objects, notes, err
	}
	for section := range strings.SplitSeq(string(harness.OK[[]byte](t)(os.ReadFile("testdata/bitnami-values.txt"))), "\n\n") {
		head, list, _ := strings.Cut(section, "\n")
		if strings.HasPrefix(head, "#") {
			continue
		}
		kind, with, _ := strings.Cut(head, " with ")
		values := strings.Fields(list)
		// The other kinds run Helm once for each value.
		if kind != "ignored" && !harness.IncludesNightly() {
			continue
		}
		t.Run(kind, func(t *testing.T) {
			plain, _, err := render(t, with)
			harness.Fine(t, err)
			if kind == "ignored" {
				objects, notes, err := render(t, values...)
				if harness.Fine(t, err); objects != plain {
					t.Error("one of them has an effect")
				}
				for _, value := range values {
					if name, _, _ := strings.Cut(value, "="); !strings.Contains(notes, "\n"+strings.TrimSuffix(name, ".*")+" has no effect") {
						t.Errorf("the notes do not name %s", name)
					}
				}
				return
			}
			for _, value := range values {
				objects, _, err := render(t, with, value)
				isRefused := err != nil && strings.Contains(err.Error(), "execution error")
				if kind == "refused" && !isRefused || kind != "refused" && (err != nil || objects == plain) {
					t.Errorf("%s is not %s: %v", value, kind, err)
				}
			}
		})
	}
}

func TestChartGracePeriodCoversTheDrain(t *testing.T) {
	t.Parallel()
	for value, want := range map[string][]string{
		"logLevel=info":                    {"terminationGracePeriodSeconds: 40"},
		"drainTimeoutSeconds=120":          {"terminationGracePeriodSeconds: 140", "120s"},
		"drainTimeoutSeconds=0":            {"terminationGracePeriodSeconds: 20", "name: ETCD_DRAIN_TIMEOUT"},
		"terminationGracePeriodSeconds=60": {"terminationGracePeriodSeconds: 60"},
	} {
		out := harness.OK[string](t)(harness.Helm(t, "", "template", "shop", harness.Chart, "--set=auth.rbac.rootPassword=a,auth.token.privateKey.existingSecret=a,readReplicas.count=2,"+value))
		for _, part := range want {
			// Once for the members, and once for the replicas.
			if count := strings.Count(out, part); count != 2 {
				t.Errorf("with %s, the objects have %q %d times", value, part, count)
			}
		}
	}
}

func TestChartDoesNotDrainASingleReplica(t *testing.T) {
	t.Parallel()
	out := harness.OK[string](t)(harness.Helm(t, "", "template", "shop", harness.Chart, "--show-only=templates/read-replicas.yaml", "--set=auth.rbac.rootPassword=a,auth.token.privateKey.existingSecret=a,readReplicas.count=1,drainTimeoutSeconds=30"))
	if strings.Contains(out, "ETCD_DRAIN_TIMEOUT") {
		t.Error(out)
	}
}

// In a pod, a later source of variables overrides an earlier source, and env overrides all sources.
func TestChartAsksForADrainThatTheUserCanOverride(t *testing.T) {
	t.Parallel()
	defaultsFirst := regexp.MustCompile(`envFrom:\s+- configMapRef:\s+name: shop-etcd-default-variables`)
	for replicas, want := range map[string]int{"0": 1, "1": 1, "2": 2} {
		out := harness.OK[string](t)(harness.Helm(t, "", "template", "shop", harness.Chart, "--set=auth.rbac.rootPassword=a,auth.token.privateKey.existingSecret=a,extraEnvVarsCM=own,readReplicas.count="+replicas))
		harness.HasParts(t, "the objects", out, "ETCD_DRAIN_TIMEOUT: 20s")
		if len(defaultsFirst.FindAllString(out, -1)) != want || strings.Contains(out, "name: ETCD_DRAIN_TIMEOUT") {
			t.Errorf("with %s replicas, %d kinds of pods should have the default:\n%s", replicas, want, out)
		}
	}
}

func TestChartOpensTheReplicaFeedOnlyWithoutCredentials(t *testing.T) {
	t.Parallel()
	for values, want := range map[string]bool{
		"auth.rbac.create=false":                      true,
		"auth.rbac.create=false,readReplicas.count=2": true,
		"auth.rbac.create=false,auth.peer.secureTransport=true,auth.peer.useAutoTLS=true":      true,
		"auth.rbac.create=false,auth.peer.secureTransport=true,auth.peer.existingSecret=peer":  false,
		"auth.rbac.rootPassword=a,auth.token.privateKey.existingSecret=a,readReplicas.count=2": false,
	} {
		out := harness.OK[string](t)(harness.Helm(t, "", "template", "shop", harness.Chart, "--set="+values))
		if got := strings.Contains(out, "ETCD_REPLICA_FEED: any-peer"); got != want {
			t.Errorf("with %s, the feed is open: %v", values, got)
		}
	}
}
