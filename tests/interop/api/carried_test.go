package api

// The tests of the server once more with a cluster in its place, of etch or of
// etch and real etcds, and with `grpc-proxy`, `gateway` or a replica between: this program
// runs itself, and where a test asks for an etch it gets one of these.

import (
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"

	"etch.test/interop/harness"
)

// carried are the tests that hold with a frontend between as they do without.
var carried = slices.Concat(carriedTables, carriedClients)

// carriedTables compare the responses to single gRPC requests.
var carriedTables = []string{
	"TestTableRange", "TestTableRangeCompacted", "TestTableRangeStream", "TestTablePut",
	"TestTableDelete", "TestTableCompact", "TestTableLease", "TestTableLeaseExpiry",
	"TestTableCompare", "TestTableTxn", "TestTableTxnLimit", "TestTableCluster", "TestTableAuth",
	"TestTableWatchHistory", "TestTableWatchCreate", "TestTableWatchLive",
	"TestTableWatchFragment", "TestTableWatchNotify",
}

// carriedClients use client libraries, tools and the JSON API.
var carriedClients = []string{
	"TestClientKV", "TestClientTxn", "TestClientWatchResumes", "TestClientWatchFragments",
	"TestClientWatchProgress", "TestClientWatchCompacted", "TestClientManyWatches",
	"TestClientLease", "TestClientLeaseRestart",
	"TestCtlLive", "TestEtcdctl", "TestAuthByEtcdctl",
	"TestLockAndElectionTable", "TestLocksGoInOrder", "TestACancelledWaitLeavesTheLine",
	"TestRecipeMutex", "TestRecipeSessionLost", "TestRecipeElection", "TestRecipeSTM",
	"TestRecipeQueues", "TestRecipeBarriers", "TestMirror", "TestNamespace", "TestOrdering",
	"TestLeasing", "TestKubernetes",
	"TestJSONTable", "TestJSONAsAUser", "TestJSONWatch", "TestJSONWatchAnswersWhileItIsAsked", "TestJSONStreams",
	"TestJSONWebSocket", "TestJSONWebSocketAsAUser",
}

// TestCarried has clusters and proxies answer as a single etcd does. All carried tests take minutes in each arrangement,
// so -short without -nightly runs only some of the tests, in three arrangements.
func TestCarried(t *testing.T) {
	if harness.Behind != "" {
		t.Skip("this process already runs one of the arrangements")
	}
	// Each arrangement runs a test on each core. The ten nightly arrangements leave no room for other tests.
	if !harness.IncludesNightly() {
		t.Parallel()
	}
	carry(t, "", "etch,etch,etch", harness.PlusNightly(carriedTables, carriedClients...))
	carry(t, "grpc-proxy", "etch", harness.PlusNightly(carriedTables, carriedClients...))
	if !harness.IncludesNightly() {
		carry(t, "replica", "etch", []string{"TestTablePut", "TestTableLease", "TestTableAuth", "TestTableWatchLive", "TestJSONAsAUser"})
		return
	}
	carry(t, "", "etch,etcd,etcd", carried)
	carry(t, "", "etch,etch,etcd", carried)
	carry(t, "grpc-proxy", "etch,etch,etch", carried)
	// The gateway does not parse messages, so the tables would add nothing.
	carry(t, "gateway", "etch", carriedClients)
	carry(t, "gateway", "etch,etch,etch", carriedClients)
	carry(t, "replica", "etch", slices.Concat(carried, []string{"TestPermissionMatrix"}))
	carry(t, "replica", "etch,etch,etch", carried)
	carry(t, "replica", "etch,etcd,etcd", carried)
}

// carry runs the listed tests in a child process, with these members in etch's place.
func carry(t *testing.T, between, members string, list []string) {
	t.Run(between+"/"+members, func(t *testing.T) {
		t.Parallel()
		run := "^(" + strings.Join(list, "|") + ")$"
		cmd := exec.Command(os.Args[0], "-test.run", run, "-test.timeout=20m", "-test.count=1", "-test.v")
		cmd.Env = append(os.Environ(), "INTEROP_BEHIND="+members, "INTEROP_BETWEEN="+between)
		cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGTERM}
		out, err := cmd.CombinedOutput()
		harness.ReportChild(t, string(out), err)
	})
}
