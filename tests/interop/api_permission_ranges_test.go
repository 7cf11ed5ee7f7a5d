package interop

// Verdicts that members of a mixed cluster must share, because apply goes by
// them: ranges that end before they begin, under random permissions, and the
// text of simple tokens.

import (
	"fmt"
	"math/rand"
	"strconv"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// randomRoles is one to three roles with permissions on random ranges.
func randomRoles(r *rand.Rand) [][]perm {
	roles := make([][]perm, 1+r.Intn(3))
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
			roles[i] = append(roles[i], perm{bothPerm, string(key), end})
		}
	}
	return roles
}

func TestRandomPermissionsAndRanges(t *testing.T) {
	t.Parallel()
	const users = 12
	p := newPair(t, "--bcrypt-cost=4")
	r := rand.New(rand.NewSource(3))
	var roles [users][][]perm
	for i := range roles {
		roles[i] = randomRoles(r)
	}
	both(p, func(s *Side) {
		root := s.enableAuth(t)
		for i, roles := range roles {
			s.addUser(t, root, fmt.Sprintf("u%d", i), roles)
		}
	})
	for i := range users {
		t.Run(fmt.Sprintf("u%d", i), func(t *testing.T) {
			t.Logf("%v", roles[i])
			p.Both(t, func(s *Side) string {
				token := s.login(t, fmt.Sprintf("u%d", i), fmt.Sprintf("u%d", i))
				var out strings.Builder
				for key := 'a'; key <= 'm'; key++ {
					for end := 'a'; end <= 'm'; end++ {
						got := s.callAs(token, "KV/DeleteRange", del(string(key), string(end)))
						fmt.Fprintf(&out, "%c..%c %t\n", key, end, strings.HasPrefix(got, "error"))
					}
				}
				return out.String()
			})
		})
	}
}

func TestSimpleTokensNameTheIndexBefore(t *testing.T) {
	t.Parallel()
	p := newPair(t, "--bcrypt-cost=4")
	both(p, func(s *Side) { s.enableAuth(t) })
	p.Both(t, func(s *Side) string {
		token := s.login(t, "root", "root")
		status, err := pb.NewMaintenanceClient(s.Conn).Status(s.asUser(token), &pb.StatusRequest{})
		if err != nil {
			t.Fatal(err)
		}
		_, index, _ := strings.Cut(token, ".")
		n, err := strconv.ParseUint(index, 10, 64)
		return fmt.Sprint(status.RaftAppliedIndex-n, err)
	})
}
