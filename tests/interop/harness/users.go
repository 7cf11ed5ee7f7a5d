package harness

// Users, permissions and tokens.

import (
	"context"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
)

// KeyFiles writes a pair of keys for a kind of signature, and gives the
// options that name them.
func KeyFiles(t testing.TB, method string) (private, public string, key any) {
	t.Helper()
	dir := t.TempDir()
	write := func(name, kind string, der []byte, err error) string {
		if err != nil {
			t.Fatal(err)
		}
		file := filepath.Join(dir, name)
		if err := os.WriteFile(file, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600); err != nil {
			t.Fatal(err)
		}
		return file
	}
	var pub any
	switch method[:2] {
	case "HS":
		private = filepath.Join(dir, "secret")
		secret := []byte(strings.Repeat("secret", 12))
		if err := os.WriteFile(private, secret, 0o600); err != nil {
			t.Fatal(err)
		}
		return private, private, secret
	case "ES":
		curve := map[string]elliptic.Curve{"ES256": elliptic.P256(), "ES384": elliptic.P384(), "ES512": elliptic.P521()}[method]
		k, err := ecdsa.GenerateKey(curve, rand.Reader)
		if err != nil {
			t.Fatal(err)
		}
		key, pub = k, &k.PublicKey
		// As openssl ecparam writes it.
		der, err := x509.MarshalECPrivateKey(k)
		private = write("private", "EC PRIVATE KEY", der, err)
	case "Ed":
		p, k, err := ed25519.GenerateKey(rand.Reader)
		if err != nil {
			t.Fatal(err)
		}
		key, pub = k, p
		der, err := x509.MarshalPKCS8PrivateKey(k)
		private = write("private", "PRIVATE KEY", der, err)
	default:
		k, err := rsa.GenerateKey(rand.Reader, 2048)
		if err != nil {
			t.Fatal(err)
		}
		key, pub = k, &k.PublicKey
		if method[0] == 'R' {
			private = write("private", "RSA PRIVATE KEY", x509.MarshalPKCS1PrivateKey(k), nil)
		} else {
			der, err := x509.MarshalPKCS8PrivateKey(k)
			private = write("private", "PRIVATE KEY", der, err)
		}
	}
	der, err := x509.MarshalPKIXPublicKey(pub)
	return private, write("public", "PUBLIC KEY", der, err), key
}

const (
	ReadPerm  = authpb.READ
	WritePerm = authpb.WRITE
	BothPerm  = authpb.READWRITE
)

// Perm is one permission of a role.
type Perm struct {
	Kind     authpb.Permission_Type
	Key, End string
}

// AsUser makes the calls that follow those of a user.
func (s *Side) AsUser(token string) context.Context {
	ctx := Timeout()
	if token == "" {
		return ctx
	}
	return metadata.AppendToOutgoingContext(ctx, "token", token)
}

// CallAs makes a unary call with a token and writes down the reply.
func (s *Side) CallAs(token, name string, req proto.Message) string {
	path, out := Method(name)
	resp := out.New().Interface()
	if err := s.Conn.Invoke(s.AsUser(token), path, req, resp); err != nil {
		return ErrText(err)
	}
	canonical(req, resp)
	if r, ok := resp.(*pb.LeaseTimeToLiveResponse); ok {
		slices.SortFunc(r.Keys, slices.Compare[[]byte])
		r.TTL = min(r.TTL, 1)
	}
	if r, ok := resp.(*pb.LeaseLeasesResponse); ok {
		slices.SortFunc(r.Leases, func(a, b *pb.LeaseStatus) int { return int(a.ID - b.ID) })
	}
	return Text(resp)
}

// Login gives the token of a user.
func (s *Side) Login(t testing.TB, user, password string) string {
	t.Helper()
	r, err := pb.NewAuthClient(s.Conn).Authenticate(Timeout(), &pb.AuthenticateRequest{Name: user, Password: password})
	if err != nil {
		t.Fatalf("%s: login of %s: %v", s.Program, user, err)
	}
	return r.Token
}

func PutWith(key string, lease int64, prevKV bool) *pb.PutRequest {
	return &pb.PutRequest{Key: []byte(key), Value: []byte("v"), Lease: lease, PrevKv: prevKV}
}

// AddUser adds a user and its roles.
func (s *Side) AddUser(t testing.TB, token, name string, roles [][]Perm) {
	t.Helper()
	s.Must(t, token, "Auth/UserAdd", &pb.AuthUserAddRequest{Name: name, Password: name})
	for i, perms := range roles {
		role := fmt.Sprintf("%s-%d", name, i)
		s.Must(t, token, "Auth/RoleAdd", &pb.AuthRoleAddRequest{Name: role})
		for _, p := range perms {
			s.Must(t, token, "Auth/RoleGrantPermission", &pb.AuthRoleGrantPermissionRequest{Name: role,
				Perm: &authpb.Permission{PermType: p.Kind, Key: []byte(p.Key), RangeEnd: []byte(p.End)}})
		}
		s.Must(t, token, "Auth/UserGrantRole", &pb.AuthUserGrantRoleRequest{User: name, Role: role})
	}
}

// EnableAuth makes root, turns auth on, and gives root's token.
func (s *Side) EnableAuth(t testing.TB) string {
	t.Helper()
	s.AddUser(t, "", "root", nil)
	s.Must(t, "", "Auth/RoleAdd", &pb.AuthRoleAddRequest{Name: "root"})
	s.Must(t, "", "Auth/UserGrantRole", &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
	s.Must(t, "", "Auth/AuthEnable", &pb.AuthEnableRequest{})
	return s.Login(t, "root", "root")
}

// WithUsers makes a root and a user who may touch what begins with a prefix, and has the own name as password.
func WithUsers(t testing.TB, c *clientv3.Client, user, prefix string) {
	t.Helper()
	for _, line := range []string{
		"user add root:r", "role add root", "user grant-role root root", "role add mine", "user add " + user + ":" + user, "user grant-role " + user + " mine",
		"role grant-permission mine readwrite " + prefix + " --prefix", "auth enable",
	} {
		args := append([]string{"--endpoints=" + c.Endpoints()[0]}, strings.Fields(line)...)
		if out, err := exec.Command(Programs["etcdctl"], args...).CombinedOutput(); err != nil {
			t.Fatalf("%s: %v: %s", line, err, out)
		}
	}
}
