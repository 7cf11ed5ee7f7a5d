package load

// The cluster of the overload benchmark, and the kinds of calls that overload its leader.

import (
	"bufio"
	"context"
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"etch.test/interop/harness"
)

const (
	listedPrefix, listedEnd = "listed/", "listed0"
	listedKeys, listedValue = 5000, 1000
	// At 0.1 cores, etcd cannot encode all listed keys as JSON within a timeout.
	listedKeysInJSON = 1000
)

// overloadCluster has three members, each in a control group.
type overloadCluster struct {
	*harness.Cluster
	cores    float64
	leader   int
	groups   []*harness.CPUCgroup
	tlsPorts []string // for each member, the address of a second client port, with TLS
	identity harness.Identity
	targets  []string // the endpoints that clients call
}

func startOverloadCluster(t testing.TB, row overloadRow) *overloadCluster {
	c := &overloadCluster{Cluster: harness.NewCluster(t, slices.Repeat([]string{row.program}, 3)), cores: row.cores, identity: rsaIdentity(t)}
	for i, s := range c.Members {
		c.groups = append(c.groups, harness.NewCPUCgroup(t))
		c.tlsPorts = append(c.tlsPorts, fmt.Sprint("127.0.0.1:", harness.FreePort(t)))
		// A program chooses its number of threads by the limit that it has at its start.
		c.groups[i].Limit(t, math.Ceil(c.cores))
		s.Wrapper = c.groups[i].Wrapper()
		s.SetFlag("listen-client-urls", "http://"+s.OwnEndpoint()+",https://"+c.tlsPorts[i])
		s.Own = append(s.Own, "--cert-file="+c.identity.Cert, "--key-file="+c.identity.Key, "--bcrypt-cost=4")
	}
	c.Start(t)
	c.leader = c.Leader(t)
	endpoint := func(afterLeader int) string { return c.Members[(c.leader+afterLeader)%3].OwnEndpoint() }
	switch {
	case row.load.viaFollowers:
		c.targets = []string{endpoint(1), endpoint(2)}
	case row.load.viaProxy:
		ready := harness.ProxyReady
		c.targets = []string{harness.StartFrontend(t, row.program, ready, "grpc-proxy", "start", "--endpoints="+endpoint(0)).Addr}
	default:
		c.targets = []string{endpoint(0)}
	}
	return c
}

// limited runs a measurement while the leader has the row's CPU limit. The set-up has whole cores.
func (c *overloadCluster) limited(t testing.TB, measure func()) {
	c.groups[c.leader].Limit(t, c.cores)
	defer c.groups[c.leader].Limit(t, math.Ceil(c.cores))
	measure()
}

// connect returns a client with an established connection. Clients with consecutive numbers use the targets in turn.
func (c *overloadCluster) connect(t testing.TB, number int) *clientv3.Client {
	client := c.ClientOf(t, c.targets[number%len(c.targets)])
	harness.OK[*clientv3.GetResponse](t)(client.Get(harness.Timeout(), "small", clientv3.WithSerializable()))
	return client
}

var rsaKey = sync.OnceValues(func() (*rsa.PrivateKey, error) { return rsa.GenerateKey(rand.Reader, 3072) })

// rsaIdentity returns a certificate with an RSA key, with which a handshake costs the server much more than the client.
func rsaIdentity(t testing.TB) harness.Identity {
	key, dir := harness.OK[*rsa.PrivateKey](t)(rsaKey()), t.TempDir()
	template := &x509.Certificate{DNSNames: []string{"localhost"}, NotAfter: time.Now().Add(24 * time.Hour)}
	cert := harness.OK[[]byte](t)(x509.CreateCertificate(rand.Reader, template, template, &key.PublicKey, key))
	id := harness.Identity{Cert: filepath.Join(dir, "cert.pem"), Key: filepath.Join(dir, "key.pem")}
	harness.Renew(t, id.Cert, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert}))
	harness.Renew(t, id.Key, pem.EncodeToMemory(&pem.Block{Type: "RSA PRIVATE KEY", Bytes: x509.MarshalPKCS1PrivateKey(key)}))
	return id
}

// overloadCall makes one call. A retry has the same job number as the call that failed.
type overloadCall func(ctx context.Context, client *clientv3.Client, job int) error

type callKind struct {
	name string
	// callers is the number of concurrent calls that measure the capacity.
	callers int
	// ownsConnections says that the calls open their own connections, and need no client.
	ownsConnections bool
	// prepare writes what the calls need.
	prepare func(t testing.TB, c *overloadCluster) overloadCall
}

var (
	largeTransactions = callKind{name: "transactions", callers: 16, prepare: prepareTransactions}
	smallPuts         = callKind{name: "puts", callers: 128, prepare: func(t testing.TB, _ *overloadCluster) overloadCall {
		return unaryCall(t, "KV/Put", harness.Put("small", strings.Repeat("v", 256)), 0)
	}}
	smallGets = callKind{name: "gets", callers: 128, prepare: func(t testing.TB, c *overloadCluster) overloadCall {
		harness.PutAll(t, c.connect(t, 0), "small="+strings.Repeat("v", 256))
		return unaryCall(t, "KV/Range", harness.Rng("small", ""), 256)
	}}
	largeLists = callKind{name: "lists", callers: 4, prepare: func(t testing.TB, c *overloadCluster) overloadCall {
		harness.PutKeys(t, c.connect(t, 0), listedPrefix, listedKeys, listedValue)
		return unaryCall(t, "KV/Range", harness.Rng(listedPrefix, listedEnd), listedKeys*listedValue)
	}}
	jsonLists     = callKind{name: "JSON lists", callers: 4, ownsConnections: true, prepare: prepareJSONLists}
	firstLogins   = callKind{name: "logins", callers: 2, prepare: prepareLogins}
	tlsHandshakes = callKind{name: "handshakes", callers: 4, ownsConnections: true, prepare: prepareHandshakes}
	lateWatches   = callKind{name: "watches", callers: 4, prepare: prepareWatches}
)

// sizeCodec sends encoded requests, and adds up the sizes of the responses without copying or decoding them.
type sizeCodec struct{}

func (sizeCodec) Name() string { return "proto" }

func (sizeCodec) Marshal(request any) (mem.BufferSlice, error) {
	return mem.BufferSlice{mem.SliceBuffer(request.([]byte))}, nil
}

func (sizeCodec) Unmarshal(response mem.BufferSlice, size any) error {
	*size.(*int) += response.Len()
	return nil
}

var sizeOnly = []grpc.CallOption{grpc.ForceCodecV2(sizeCodec{}), grpc.MaxCallRecvMsgSize(math.MaxInt32), grpc.WaitForReady(true)}

var errShortResponse = errors.New("the response is too short")

// unaryCall returns a call that succeeds if its response has at least minSize bytes.
func unaryCall(t testing.TB, method string, request proto.Message, minSize int) overloadCall {
	path, body := "/etcdserverpb."+method, harness.OK[[]byte](t)(proto.Marshal(request))
	return func(ctx context.Context, client *clientv3.Client, _ int) error {
		size := 0
		err := client.ActiveConnection().Invoke(ctx, path, body, &size, sizeOnly...)
		if err == nil && size < minSize {
			return errShortResponse
		}
		return err
	}
}

func prepareTransactions(t testing.TB, _ *overloadCluster) overloadCall {
	var puts []*pb.RequestOp
	for i := range 100 {
		puts = append(puts, harness.OpPut(harness.Put(numberedKey(i), strings.Repeat("v", 100))))
	}
	return unaryCall(t, "KV/Txn", harness.Txn(nil, puts, nil), 0)
}

// prepareWatches returns a call that watches the listed keys from the first revision, until it has their values.
func prepareWatches(t testing.TB, c *overloadCluster) overloadCall {
	harness.PutKeys(t, c.connect(t, 0), listedPrefix, listedKeys, listedValue)
	create := &pb.WatchCreateRequest{Key: []byte(listedPrefix), RangeEnd: []byte(listedEnd), StartRevision: 1}
	body := harness.OK[[]byte](t)(proto.Marshal(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
	return func(ctx context.Context, client *clientv3.Client, _ int) error {
		// Like the watches of clientv3, the stream tells the server no deadline.
		streamCtx, cancel := context.WithCancel(context.Background())
		defer cancel()
		context.AfterFunc(ctx, cancel)
		stream, err := client.ActiveConnection().NewStream(streamCtx, &pb.Watch_ServiceDesc.Streams[0], "/etcdserverpb.Watch/Watch", sizeOnly...)
		if err == nil {
			err = stream.SendMsg(body)
		}
		for size := 0; err == nil && size < listedKeys*listedValue; {
			err = stream.RecvMsg(&size)
		}
		return err
	}
}

// prepareJSONLists returns a call over HTTP/1.1, which tells the server no deadline. A timeout closes the connection.
func prepareJSONLists(t testing.TB, c *overloadCluster) overloadCall {
	harness.PutKeys(t, c.connect(t, 0), listedPrefix, listedKeysInJSON, listedValue)
	url := "http://" + c.Members[c.leader].OwnEndpoint() + "/v3/kv/range"
	body := fmt.Sprintf(`{"key":%q,"range_end":%q}`, harness.B64(listedPrefix), harness.B64(listedEnd))
	transport := &http.Transport{MaxIdleConnsPerHost: *overloadClientsFlag, DisableCompression: true, ReadBufferSize: 64 << 10}
	t.Cleanup(transport.CloseIdleConnections)
	return func(ctx context.Context, _ *clientv3.Client, _ int) error {
		request, err := http.NewRequestWithContext(ctx, http.MethodPost, url, strings.NewReader(body))
		if err != nil {
			return err
		}
		response, err := transport.RoundTrip(request)
		if err != nil {
			return err
		}
		defer response.Body.Close()
		size, err := io.Copy(io.Discard, response.Body)
		if err == nil && size < listedKeysInJSON*listedValue {
			return fmt.Errorf("%s: %w", response.Status, errShortResponse)
		}
		return err
	}
}

// prepareHandshakes returns a call that opens a connection with TLS, and reads the server's version.
func prepareHandshakes(t testing.TB, c *overloadCluster) overloadCall {
	dialer := tls.Dialer{Config: &tls.Config{CurvePreferences: []tls.CurveID{tls.X25519}}}
	pinServer(t, dialer.Config, c.identity)
	return func(ctx context.Context, _ *clientv3.Client, _ int) error {
		conn, err := dialer.DialContext(ctx, "tcp", c.tlsPorts[c.leader])
		if err != nil {
			return err
		}
		defer conn.Close()
		context.AfterFunc(ctx, func() { conn.Close() })
		if _, err := io.WriteString(conn, "GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n"); err != nil {
			return err
		}
		response, err := http.ReadResponse(bufio.NewReader(conn), nil)
		if err == nil && response.StatusCode != http.StatusOK {
			return errors.New(response.Status)
		}
		return err
	}
}

// passwordHashes returns different bcrypt hashes of "password". Computing them would take longer than a row. The file has
// them without their version, because the three versions give the same digest for this password.
//
// The hashes have the cost 8. With the default cost of 10 and 0.1 cores, two concurrent logins would already time out.
func passwordHashes(t testing.TB) (hashes []string) {
	for line := range strings.FieldsSeq(string(harness.OK[[]byte](t)(os.ReadFile("testdata/password-hashes.txt")))) {
		hashes = append(hashes, "$2a$"+line, "$2b$"+line, "$2y$"+line)
	}
	return hashes
}

// prepareLogins enables authentication, and gives later clients the token of root. Each job logs in as another user with
// another hash, because etch needs no bcrypt for a password that it has already accepted for a hash.
func prepareLogins(t testing.TB, c *overloadCluster) overloadCall {
	const password, maxLoginsPerCoreSecond = "password", 80
	waiting := *overloadFactorFlag * (*overloadTimeoutFlag + overloadPause).Seconds()
	running := (*overloadCapacityTimeFlag + *overloadTimeFlag + *overloadRecoveryTimeFlag).Seconds()
	admin, hashes := c.connect(t, 0), passwordHashes(t)
	users := min(int(c.cores*maxLoginsPerCoreSecond*(waiting+running)), len(hashes))
	harness.Fine(t, forEachIndex(users, 8, func(i int) error {
		// A new user gets a hash with the member's low --bcrypt-cost. Only a change of the password takes a ready hash.
		change := &pb.AuthUserChangePasswordRequest{Name: fmt.Sprint("user", i), HashedPassword: harness.B64(hashes[i])}
		_, addErr := admin.UserAdd(harness.Timeout(), change.Name, password)
		_, changeErr := pb.NewAuthClient(admin.ActiveConnection()).UserChangePassword(harness.Timeout(), change)
		return errors.Join(addErr, changeErr)
	}))
	harness.OK[*clientv3.AuthUserAddResponse](t)(admin.UserAdd(harness.Timeout(), "root", password))
	harness.OK[*clientv3.AuthUserGrantRoleResponse](t)(admin.UserGrantRole(harness.Timeout(), "root", "root"))
	harness.OK[*clientv3.AuthEnableResponse](t)(admin.AuthEnable(harness.Timeout()))
	c.Access.Token = harness.OK[*clientv3.AuthenticateResponse](t)(admin.Authenticate(harness.Timeout(), "root", password)).Token
	reportShortage := sync.OnceFunc(func() { t.Errorf("the logins need more than %d users", users) })
	return func(ctx context.Context, client *clientv3.Client, job int) error {
		if job >= users {
			reportShortage()
		}
		_, err := client.Authenticate(ctx, fmt.Sprint("user", job), password)
		return err
	}
}
