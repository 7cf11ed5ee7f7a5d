package api

// Verdicts that members of a mixed cluster must share, because apply goes by
// them: ranges that end before they begin, under random permissions, and the
// text of simple tokens.

import (
	"fmt"
	"math/rand"
	"slices"
	"strconv"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etch.test/interop/harness"
)

// randomRoles is one to three roles with permissions on random ranges.
func randomRoles(r *rand.Rand) [][]harness.Perm {
	roles := make([][]harness.Perm, 1+r.Intn(3))
	for i := range roles {
		for range 1 + r.Intn(7) {
			key := 'a' + rune(r.Intn(12))
			end := ""
			switch r.Intn(6) {
			case 0:
				end = "\x00"
			case 1, 2:
			default:
				end = string(key + 1 + rune(r.Intn(4)))
			}
			roles[i] = append(roles[i], harness.Perm{Kind: harness.BothPerm, Key: string(key), End: end})
		}
	}
	return roles
}

func TestRandomPermissionsAndRanges(t *testing.T) {
	t.Parallel()
	const users = 12
	p := harness.NewPair(t, "--bcrypt-cost=4")
	r := rand.New(rand.NewSource(3))
	var roles [users][][]harness.Perm
	for i := range roles {
		roles[i] = randomRoles(r)
	}
	both(p, func(s *harness.Side) {
		root := s.EnableAuth(t)
		for i, roles := range roles {
			s.AddUser(t, root, fmt.Sprintf("u%d", i), roles)
		}
	})
	for i := range users {
		t.Run(fmt.Sprintf("u%d", i), func(t *testing.T) {
			t.Logf("%v", roles[i])
			p.Both(t, func(s *harness.Side) string {
				token := s.Login(t, fmt.Sprintf("u%d", i), fmt.Sprintf("u%d", i))
				var out strings.Builder
				for key := 'a'; key <= 'm'; key++ {
					for end := 'a'; end <= 'm'; end++ {
						got := s.CallAs(token, "KV/DeleteRange", harness.Del(string(key), string(end)))
						fmt.Fprintf(&out, "%c..%c %t\n", key, end, strings.HasPrefix(got, "error"))
					}
				}
				return out.String()
			})
		})
	}
}

// TestGrantsWithEqualKeys: a long role has each key alone and as a prefix. Members of etcd and etch keep the same list,
// whichever gets the grants, and a grant through etch replaces the old permission (etcd issue 21845).
func TestGrantsWithEqualKeys(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etcd", "etch"})
	sides := []*harness.Side{c.SideOf(t, 0), c.SideOf(t, 1)}
	grant := func(s *harness.Side, kind authpb.Permission_Type, key, end string) {
		s.Must(t, "", "Auth/RoleGrantPermission", &pb.AuthRoleGrantPermissionRequest{Name: "app",
			Perm: &authpb.Permission{PermType: kind, Key: []byte(key), RangeEnd: []byte(end)}})
	}
	agreed := func() []*authpb.Permission {
		var roles [2]*pb.AuthRoleGetResponse
		for i, s := range sides {
			roles[i] = harness.OK[*pb.AuthRoleGetResponse](t)(pb.NewAuthClient(s.Conn).RoleGet(harness.Timeout(), &pb.AuthRoleGetRequest{Role: "app"}))
		}
		if etcd, etch := fmt.Sprint(roles[0].Perm), fmt.Sprint(roles[1].Perm); etcd != etch {
			t.Fatalf("etcd: %s\netch: %s", etcd, etch)
		}
		return roles[0].Perm
	}
	sides[0].Must(t, "", "Auth/RoleAdd", &pb.AuthRoleAddRequest{Name: "app"})
	keys := rand.New(rand.NewSource(1)).Perm(30)
	for i, key := range keys {
		grant(sides[i%2], harness.ReadPerm, fmt.Sprint(key), "")
		grant(sides[i%2], harness.BothPerm, fmt.Sprint(key), fmt.Sprint(key, "z"))
	}
	for _, key := range keys[:10] {
		grant(sides[0], harness.WritePerm, fmt.Sprint(key), fmt.Sprint(key, "z"))
	}
	agreed()
	for _, key := range append(keys, keys...) {
		grant(sides[1], harness.ReadPerm, fmt.Sprint(key), fmt.Sprint(key, "z"))
	}
	perms := agreed()
	if len(perms) != 2*len(keys) || slices.ContainsFunc(perms, func(p *authpb.Permission) bool { return p.PermType != harness.ReadPerm }) {
		t.Errorf("old permissions are left: %v", perms)
	}
}

func TestSimpleTokensNameTheIndexBefore(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t, "--bcrypt-cost=4")
	both(p, func(s *harness.Side) { s.EnableAuth(t) })
	p.Both(t, func(s *harness.Side) string {
		token := s.Login(t, "root", "root")
		status, err := pb.NewMaintenanceClient(s.Conn).Status(s.AsUser(token), &pb.StatusRequest{})
		if err != nil {
			t.Fatal(err)
		}
		_, index, _ := strings.Cut(token, ".")
		n, err := strconv.ParseUint(index, 10, 64)
		return fmt.Sprint(status.RaftAppliedIndex-n, err)
	})
}
