package tools

// `etchctl auth export` and `auth apply`, with etch and with etcd 3.5 to 3.7.

import (
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// usersFile is written as `auth export` prints it.
const usersFile = `roles:
- name: Shop
  permissions:
  - from: ""
    access: read
  - from: a
    to: c
    access: write
  - prefix-base64: /wA=
    access: read
- name: shop
  permissions:
  - key: app
    access: readwrite
  - prefix: app
    access: readwrite
  - prefix: log/
    access: read
users:
- name: admin
  roles:
  - root
- name: shop
  roles:
  - shop
`

const asRoot = "--user root:r "

// apply runs `auth apply` for a text, in a directory that has the password file `secret`.
func (d desk) apply(flags, text string, status int, part string) string {
	d.Helper()
	return d.ctl("auth apply "+filepath.Join(directoryOf(d, "secret=\ufeffpw\r\n", "long="+strings.Repeat("x", 73), "users.yaml="+text), "users.yaml")+" "+flags, status, part)
}

func (d desk) enableAuth() {
	d.ctl("user add root:r", 0, "")
	d.ctl("auth enable", 0, "")
}

func TestDailyAuthApply(t *testing.T) {
	onAllServers(t, func(d desk) {
		d.enableAuth()
		text := usersFile + "  password-file: secret\n"
		unchanged := d.ctl(asRoot+"auth status", 0, "")
		for _, mistake := range [][3]string{
			{"access: write", "access: wrote", "line 6"},
			{"to: c", "to: A", "line 6"},
			{"prefix: log/", `prefix: ""`, "line 17"},
			{"  - shop\n", "  - shpo\n", "line 23: the file has no role shpo"},
			{"password-file: secret", "password: hunter2", "line 26: unknown field password"},
			{"password-file: secret", "password-file: missing", "line 23"},
			{"password-file: secret", "password-file: long", "longer than 72 bytes"},
			{"name: admin", "name: shop", "line 23: another user"},
			{"name: admin", "name: root", "line 20"},
			{"users:", "roles:", "line 19: the field roles is repeated"},
			{"users:", "---\nusers:", "second document"},
			{text[strings.Index(text, "users:"):], "", "both lists"},
			{text, "", "line 1"},
		} {
			d.apply(asRoot+"--prune", strings.Replace(text, mistake[0], mistake[1], 1), 3, mistake[2])
		}
		d.apply(asRoot+"--dry-run -w json", text, 0, `"dry_run":true`)
		d.prints(asRoot+"auth status", unchanged)

		d.apply(asRoot, asPowerShellSaves(text), 0, "Done: 12 change(s).")
		d.prints(asRoot+"auth export", usersFile)
		unchanged = d.ctl(asRoot+"auth status", 0, "")
		for _, same := range []string{text, "\ufeff" + strings.ReplaceAll(text, "\n", "\r\n"), d.ctl(asRoot+"auth export -w json", 0, `{"roles":`)} {
			d.apply(asRoot+"--prune", same, 0, "Done: 0 change(s).")
		}
		d.prints(asRoot+"auth status", unchanged)
		d.ctl("--user shop:pw put app/a b", 0, "OK")
		d.apply("--user shop:pw", text, 1, "permission denied")

		// A user without a password file can get a password later, and cannot lock itself out.
		harness.RunWithInput(d, d.server, "ctl "+asRoot+"user passwd admin --interactive=false", "a\n", 0, "")
		d.apply("--user admin:a", "users: [{name: admin}]", 1, "lock the caller out")
		d.apply("--user admin:a", "users: []", 0, "Done: 0 change(s).")
		d.apply("--user admin:a --prune", "roles: []\nusers: []", 0, "- user shop\n- role Shop\n- role shop\nDone")
		d.prints("--user admin:a user list", "admin\nroot\n")
	})
}

func TestDailyAuthApplyInterruptsNothing(t *testing.T) {
	onAllServers(t, func(d desk) {
		d.enableAuth()
		d.apply(asRoot, usersFile+"  password-file: secret\n", 0, "Done")
		shop := harness.OpenClient(d, clientv3.Config{Endpoints: []string{d.server.Endpoint()}, Username: "shop", Password: "pw"})
		// The user tries its permissions before the command gets each response.
		var denied, checks atomic.Int64
		checked, _ := d.relay(func([]byte) {
			checks.Add(1)
			_, written := shop.Put(harness.Timeout(), "app/a", "")
			_, listed := shop.Get(harness.Timeout(), "app", clientv3.WithPrefix())
			_, read := shop.Get(harness.Timeout(), "log/a")
			for _, err := range []error{written, listed, read} {
				if err != nil && strings.Contains(err.Error(), "permission denied") {
					denied.Add(1)
				}
			}
		})
		// Each permission moves to a new role, and the key `app` shares its first byte with a prefix.
		moved := strings.NewReplacer(
			"prefix: app\n    access: readwrite", "prefix: app\n    access: read",
			"prefix: log/\n    access: read\n", "prefix: log/\n    access: write\n- name: z\n  permissions:\n  - prefix: app/\n    access: write\n  - prefix: log/\n    access: read\n",
			"  - shop\n", "  - shop\n  - z\n",
		).Replace(usersFile)
		d.apply(asRoot+checked, moved, 0, "Done: 7 change(s).")
		if denied.Load() > 0 || checks.Load() < 7 {
			d.Errorf("%d requests were denied in %d checks", denied.Load(), checks.Load())
		}
		d.prints(asRoot+"auth export", moved)
		d.ctl("--user shop:pw put apple x", 1, "permission denied")

		added := d.meanwhile("admin", func() { harness.FileCommand(d, d.server, "ctl "+asRoot+"user grant-role admin z").Run() })
		d.apply(asRoot+"--prune"+added, usersFile, 1, "another client has changed")
		d.ctl(asRoot+"role list", 0, "z")
	})
}

func TestDailyAuthApplyGivesNoOtherAccess(t *testing.T) {
	onAllServers(t, func(d desk) {
		d.enableAuth()
		ops := func(prefix, users string) string {
			return "{roles: [{name: ops, permissions: [{prefix: " + prefix + ", access: read}]}], users: [" + users + "]}"
		}
		d.apply(asRoot, ops("old/", "{name: bob, roles: [ops]}"), 0, "Done")
		d.apply(asRoot, ops("new/", "{name: bob}, {name: eve, roles: [ops]}"), 0,
			"- user bob: role ops\n+ role ops: read prefix \"new/\"\n- role ops: read prefix \"old/\"\n+ user eve: role ops\n")
		d.ctl(asRoot+"role add dev", 0, "")
		d.ctl(asRoot+"user grant-role bob dev", 0, "")
		d.apply(asRoot, "{roles: [{name: ops}], users: [{name: bob, roles: [ops]}]}", 0,
			"- role ops: read prefix \"new/\"\n+ user bob: role ops\n- user bob: role dev\n")
		d.ctl(asRoot+"role grant-permission ops read new/ --prefix", 0, "")

		// After these commands, etcd has two permissions for the prefix.
		for _, line := range []string{
			"grant-permission ops read app", "grant-permission ops read app --prefix", "grant-permission ops readwrite app --prefix", "revoke-permission ops app",
		} {
			d.ctl(asRoot+"role "+line, 0, "")
		}
		d.apply(asRoot, ops("app", ""), 0, "Done: 2 change(s).")
		d.apply(asRoot, ops("app", ""), 0, "Done: 0 change(s).")
	})
}

// The requests go to different members, and each change outdates the caller's signed token.
func TestDailyAuthApplyOnACluster(t *testing.T) {
	harness.SkipUnlessNightly(t, "starts three members")
	t.Parallel()
	private, public, _ := harness.KeyFiles(t, "ES256")
	c := harness.RunCluster(t, []string{"etch", "etcd", "etch"}, "--bcrypt-cost=4", "--auth-token=jwt,sign-method=ES256,pub-key="+public+",priv-key="+private)
	d := desk{T: t, server: c.Members[0]}
	d.enableAuth()
	flags := asRoot + "--endpoints=" + strings.Join(c.Endpoints(), ",") + " "
	d.apply(flags, usersFile, 0, "Done: 12 change(s).")
	changed := strings.ReplaceAll(usersFile, "readwrite", "read")
	d.apply(flags, changed, 0, "Done: 2 change(s).")
	d.prints(flags+"auth export", changed)
}
