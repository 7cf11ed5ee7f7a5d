package cluster

// Requests that etcd 3.7 refuses, but that etcd 3.5 and 3.6 write to the log.

import (
	"fmt"
	"slices"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protowire"

	"etch.test/interop/harness"
)

// withFields encodes a message whose fields 1, 2 and so on have these bytes.
func withFields(values ...string) string {
	var message []byte
	for i, value := range values {
		message = protowire.AppendTag(message, protowire.Number(i+1), protowire.BytesType)
		message = protowire.AppendString(message, value)
	}
	return string(message)
}

func TestEntriesThatOnlyOldMembersPropose(t *testing.T) {
	t.Parallel()
	for _, version := range harness.PlusNightly([]string{"3.5"}, "3.6") {
		t.Run(version, func(t *testing.T) {
			c := harness.RunCluster(t, []string{harness.OldEtcd(t, version), "etch", "etch"}, "--bcrypt-cost=4")
			old := c.SideOf(t, 0)
			const other = "\xd5\xcb\xce\xac"
			for _, request := range [][2]string{
				{"Auth/RoleAdd", withFields(harness.NotUTF8)},
				{"Auth/RoleGet", withFields(harness.NotUTF8)},
				{"Auth/UserAdd", withFields(harness.NotUTF8, harness.NotUTF8)},
				{"Auth/UserAdd", withFields(other, "password")},
				{"Auth/UserGrantRole", withFields(harness.NotUTF8, harness.NotUTF8)},
				{"Auth/UserDelete", withFields(other)},
				// Unknown fields: one whose number is too large, and a group that ends with another number.
				{"KV/Put", withFields("number", "v") + "\x80\x80\x80\x80\x10\x00"},
				{"KV/Put", withFields("group", "v") + "\x7b\x0c"},
			} {
				path, body, reply := "/etcdserverpb."+request[0], []byte(request[1]), []byte(nil)
				harness.Fine(t, old.Conn.Invoke(harness.Timeout(), path, &body, &reply, grpc.ForceCodec(harness.RawCodec{})))
				harness.HasParts(t, request[0]+" at etch", c.SideOf(t, 1).Raw(path, body), "error unmarshalling request")
			}
			c.Members[2].Restart(t, syscall.SIGTERM)
			for _, i := range []int{1, 2} {
				client := harness.NewClient(t, c.Members[i])
				users := harness.Retried(t, "a list of users", func() (*clientv3.AuthUserListResponse, error) { return client.UserList(harness.Timeout()) })
				if !slices.Equal(users.Users, []string{`\xd4\xcb` + harness.NotUTF8[2:]}) {
					t.Errorf("member %d has the users %q", i, users.Users)
				}
			}
			c.Agree(t)

			// etcd reads the rows that etch has written.
			c.Members[2].Stop(t, syscall.SIGTERM)
			out, _ := harness.Run(t, "", harness.Programs["etch"], "utl", "doctor", c.Members[2].Dir, "--target=etch")
			harness.HasParts(t, "doctor", out, "no problem found")
			c.Members[2].Program = c.Members[0].Program
			c.Members[2].Start(t)
			roles := c.SideOf(t, 2).Raw("/etcdserverpb.Auth/UserGet", []byte(withFields(harness.NotUTF8)))
			harness.HasParts(t, "the user's roles", roles, fmt.Sprintf("1204%x", harness.NotUTF8))
		})
	}
}
