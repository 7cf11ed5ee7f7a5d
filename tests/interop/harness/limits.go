package harness

// Servers with a limits file, or with few file descriptors.

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// FewFiles is the limit of open files in these tests.
const FewFiles = 300

// WithFewFiles registers a program that runs another with that limit. Call it before t.Parallel.
func WithFewFiles(t *testing.T, program string) string {
	name, path := program+" in "+t.Name(), filepath.Join(t.TempDir(), program)
	script := fmt.Sprintf("#!/bin/sh\nulimit -n %d && exec '%s' \"$@\"\n", FewFiles, Programs[program])
	Fine(t, os.WriteFile(path, []byte(script), 0o755))
	Programs[name] = path
	return name
}

// Limited wants an error with the code and the text of a limit.
func Limited(t testing.TB, err error, text string) {
	t.Helper()
	if status.Code(err) != codes.ResourceExhausted || !strings.Contains(err.Error(), text) {
		t.Errorf("not refused by %q: %v", text, err)
	}
}

// LimitedServer is a server with a limits file, and a client of it.
type LimitedServer struct {
	*Server
	Admin *clientv3.Client
	File  string
}

func StartLimited(t testing.TB, limits string) *LimitedServer {
	t.Helper()
	s := &LimitedServer{File: filepath.Join(t.TempDir(), "limits.yaml")}
	s.ReplaceLimits(t, limits)
	s.Server, s.Admin = Etch(t, "--bcrypt-cost=4", "--limits-file="+s.File)
	return s
}

func (s *LimitedServer) ReplaceLimits(t testing.TB, limits string) {
	t.Helper()
	Fine(t, os.WriteFile(s.File+".new", []byte(limits), 0o600))
	Fine(t, os.Rename(s.File+".new", s.File))
}

// EnableUsers adds the users root and jobs, and logs the admin in as root. Only the limit of a user has long debts.
func (s *LimitedServer) EnableUsers(t testing.TB) {
	t.Helper()
	for _, user := range []string{"root", "jobs"} {
		OK[*clientv3.AuthUserAddResponse](t)(s.Admin.UserAdd(Timeout(), user, user))
		OK[*clientv3.AuthUserGrantRoleResponse](t)(s.Admin.UserGrantRole(Timeout(), user, "root"))
	}
	OK[*clientv3.AuthEnableResponse](t)(s.Admin.AuthEnable(Timeout()))
	s.Admin = s.Login(t, "root")
}

func (s *LimitedServer) Login(t testing.TB, user string) *clientv3.Client {
	t.Helper()
	config := clientv3.Config{Endpoints: []string{s.Endpoint()}, DialTimeout: Patience, Username: user, Password: user}
	return OpenClient(t, config)
}

func (s *LimitedServer) Count(t testing.TB, prefix string) int64 {
	t.Helper()
	return OK[*clientv3.GetResponse](t)(s.Admin.Get(Timeout(), prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())).Count
}

func (s *LimitedServer) AwaitMetric(t testing.TB, series, want string) {
	t.Helper()
	Until(t, series+" is "+want, Holds(func() bool {
		_, values := (&Side{Server: s.Server}).Families(t)
		return values[series] == want
	}))
}
