package cluster

// The commonest mistakes of a first installation get a message with the fact that the operator lacks.

import (
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"etch.test/interop/harness"
)

func TestFirstFounderSaysThatItHasNoQuorum(t *testing.T) {
	t.Parallel()
	c := harness.NewCluster(t, []string{"etch", "etch"}, "--unsafe-no-fsync")
	first := c.Members[0]
	first.Launch(t)
	first.Says(t, "no quorum since the start")
	o := harness.NewOperator(t, first.OwnEndpoint())
	o.Soon("member list --command-timeout=1s", "Cause: .*has had no quorum since its start")
	o.Once("member list --consistency=s", "(?s)"+c.Peers[1]+".*"+harness.Succeeds)

	c.Members[1].Start(t)
	c.Ready(t, 0)
	o.Soon("put a 1", harness.Succeeds)
	for _, member := range c.Members {
		if strings.Contains(member.Log.String(), "--force-new-cluster") {
			t.Errorf("a founder advises a recovery\n%s", member.Log.Tail())
		}
	}
}

func TestV2ClientIsToldOfV3(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch")
	for _, endpoint := range []string{s.OwnEndpoint(), harness.StartGrpcProxy(t, "--endpoints="+s.OwnEndpoint()).Addr} {
		response := harness.OK[*http.Response](t)(http.Get("http://" + endpoint + "/v2/machines"))
		body := harness.OK[[]byte](t)(io.ReadAll(response.Body))
		response.Body.Close()
		harness.HasParts(t, endpoint, response.Status+string(body), "404 Not Found", "404 page not found", "no v2 API")
	}
}

func TestForeignListenAddressNamesItsFlag(t *testing.T) {
	t.Parallel()
	for _, flag := range []string{"--listen-peer-urls", "--listen-client-urls"} {
		s := harness.NewServer(t, "etch", flag+"=http://192.0.2.7:2380")
		harness.EndsWith(t, s, "bind: cannot assign requested address")
		s.Says(t, "the address in "+flag, "0.0.0.0")
	}
}

func TestDataOfAnotherUserNamesItsOwner(t *testing.T) {
	t.Parallel()
	if os.Geteuid() != 0 {
		t.Skip("only root can give a file to another user")
	}
	s := harness.StartServer(t, "etch")
	s.Stop(t, syscall.SIGTERM)
	// With these capabilities, root may use any file.
	s.Wrapper = []string{"setpriv", "--bounding-set=-dac_override,-dac_read_search"}
	for _, path := range []string{s.Dir, s.Dir + "/member/snap/db", harness.Only(t, s.Dir+"/member/wal/*.wal")} {
		harness.Fine(t, os.Chown(path, 1001, 1001))
		harness.EndsWith(t, s, path+" belongs to user 1001, but the server runs as user 0: run `chown -R 0 "+s.Dir+"`")
		harness.Fine(t, os.Chown(path, 0, 0))
	}
	volume := t.TempDir()
	harness.Fine(t, os.Chown(volume, 1001, 1001))
	s.Dir = filepath.Join(volume, "new")
	harness.EndsWith(t, s, volume+" belongs to user 1001, but the server runs as user 0: create "+s.Dir)
}
