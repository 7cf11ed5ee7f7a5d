package interop

// Requests that etcd 3.7 refuses, but that etcd 3.5 and 3.6 write to the log.

import (
	"fmt"
	"slices"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protowire"
)

// notUTF8 is a Chinese word in the encoding GBK. Its second half happens to be valid UTF-8.
const notUTF8 = "\xd4\xcb\xce\xac"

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
	for _, version := range plusNightly([]string{"3.5"}, "3.6") {
		t.Run(version, func(t *testing.T) {
			c := runCluster(t, []string{oldEtcd(t, version), "etch", "etch"}, "--bcrypt-cost=4")
			old := c.sideOf(t, 0)
			const other = "\xd5\xcb\xce\xac"
			for _, request := range [][2]string{
				{"Auth/RoleAdd", withFields(notUTF8)},
				{"Auth/RoleGet", withFields(notUTF8)},
				{"Auth/UserAdd", withFields(notUTF8, notUTF8)},
				{"Auth/UserAdd", withFields(other, "password")},
				{"Auth/UserGrantRole", withFields(notUTF8, notUTF8)},
				{"Auth/UserDelete", withFields(other)},
				// Unknown fields: one whose number is too large, and a group that ends with another number.
				{"KV/Put", withFields("number", "v") + "\x80\x80\x80\x80\x10\x00"},
				{"KV/Put", withFields("group", "v") + "\x7b\x0c"},
			} {
				path, body, reply := "/etcdserverpb."+request[0], []byte(request[1]), []byte(nil)
				fine(t, old.Conn.Invoke(timeout(), path, &body, &reply, grpc.ForceCodec(rawCodec{})))
				hasParts(t, request[0]+" at etch", c.sideOf(t, 1).raw(path, body), "error unmarshalling request")
			}
			c.members[2].Restart(t, syscall.SIGTERM)
			for _, i := range []int{1, 2} {
				client := newClient(t, c.members[i])
				users := retried(t, "a list of users", func() (*clientv3.AuthUserListResponse, error) { return client.UserList(timeout()) })
				if !slices.Equal(users.Users, []string{`\xd4\xcb` + notUTF8[2:]}) {
					t.Errorf("member %d has the users %q", i, users.Users)
				}
			}
			c.agree(t)

			// etcd reads the rows that etch has written.
			c.members[2].Stop(t, syscall.SIGTERM)
			out, _ := run(t, "", programs["etch"], "utl", "doctor", c.members[2].Dir, "--target=etch")
			hasParts(t, "doctor", out, "no problem found")
			c.members[2].Program = c.members[0].Program
			c.members[2].Start(t)
			roles := c.sideOf(t, 2).raw("/etcdserverpb.Auth/UserGet", []byte(withFields(notUTF8)))
			hasParts(t, "the user's roles", roles, fmt.Sprintf("1204%x", notUTF8))
		})
	}
}
