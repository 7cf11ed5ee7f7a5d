package tools

// A command that reports on members has reached those members.

import (
	"fmt"
	"regexp"
	"strings"
	"testing"

	"etch.test/interop/harness"
)

var clusterCommands = []string{"endpoint health", "endpoint status", "endpoint hashkv", "defrag", "top --interval=0"}

// failsForVoter checks each command with --cluster: etchctl fails with this reason, and etcdctl only warns.
func failsForVoter(t *testing.T, endpoint, reason string) {
	o := harness.NewOperator(t, endpoint)
	asEtcd := o
	asEtcd.Tool = harness.AsEtcdctl(t)
	for _, command := range clusterCommands {
		o.Soon(command+" --cluster", lastLine("Error: --cluster has not reached every voter\nCause: .*"+reason+".*", 1))
	}
	asEtcd.Soon("endpoint health --cluster", "Warning: .*"+reason+".*\n(Warning: .*\n)*"+harness.Succeeds)
}

func TestClusterFlagFailsForAVoterThatHasNeverStarted(t *testing.T) {
	t.Parallel()
	c := harness.NewCluster(t, []string{"etch", "etch", "etch"})
	c.Members[0].Launch(t)
	c.Members[1].Launch(t)
	c.Ready(t, 0)
	c.Ready(t, 1)
	failsForVoter(t, c.Members[0].OwnEndpoint(), "was not reached: it was added, but has never started")
	c.Members[2].Launch(t)
	harness.NewOperator(t, c.Members[0].OwnEndpoint()).Once("endpoint health --cluster --wait", `^(.* is healthy.*\n){3}`)
}

func TestClusterFlagNeedsAllEndpointsIfMembersShareAURL(t *testing.T) {
	t.Parallel()
	c := harness.NewCluster(t, []string{"etch", "etcd", "etch"})
	for _, s := range c.Members {
		s.Own = append(s.Own, "--advertise-client-urls=http://"+c.Members[0].OwnEndpoint())
	}
	c.Start(t)
	failsForVoter(t, c.Members[0].OwnEndpoint(), "m2 was not reached: several members advertise")
	for _, command := range clusterCommands {
		harness.NewOperator(t, c.Endpoints()...).Soon(command+" --cluster", harness.Succeeds)
	}
}

func TestClusterFlagFailsThroughAProxy(t *testing.T) {
	t.Parallel()
	o := harness.NewOperator(t, harness.StartGrpcProxy(t, "--endpoints", harness.StartServer(t, "etch").Endpoint()).Addr)
	for _, command := range clusterCommands {
		o.Soon(command+" --cluster", lastLine("Error: .* through a gRPC proxy\nCause: .*", 1))
	}
	o.Tool = harness.AsEtcdctl(t)
	o.Soon("endpoint health --cluster", "(?s)Warning: .* through a gRPC proxy\n.*"+harness.Succeeds)
}

func TestUserGetsEachGrantedPrefix(t *testing.T) {
	t.Parallel()
	o := harness.NewOperator(t, harness.StartServer(t, "etch").Endpoint())
	o.Once("user add shop --no-password --grant-prefix=a/ --grant-prefix=", lastLine("Error: --grant-prefix needs a prefix.*", 128))
	o.Once("user add shop --no-password --grant-prefix=a/ --grant-prefix=b,c/", harness.Succeeds)
	o.Once("role get shop", `(?s)prefix a/\).*prefix b,c/\)`)
}

func TestClusterStatusWarnsOfASilentEndpoint(t *testing.T) {
	t.Parallel()
	member := harness.RunCluster(t, []string{"etch"}).Members[0].OwnEndpoint()
	former := fmt.Sprint("127.0.0.1:", harness.FreePort(t))
	const warning = "No answer has come from these endpoints: "
	harness.NewOperator(t, member, former).Soon("cluster status --dial-timeout=2s", "(?s)"+warning+regexp.QuoteMeta(former)+"\n.*"+harness.Succeeds)
	if out := harness.NewOperator(t, member).Once("cluster status", harness.Succeeds); strings.Contains(out, warning) {
		t.Errorf("the only endpoint answers:\n%s", out)
	}
}
