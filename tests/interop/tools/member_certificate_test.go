package tools

// Members with --certs-dir and without root's password: what their certificate may do, and how their cluster begins.

import (
	"fmt"
	"strings"
	"testing"

	"etch.test/interop/harness"
)

// fails wants a command to fail with this text in its output.
func (s secureSite) fails(command, text string) {
	s.T.Helper()
	if printed, failed := s.Run(harness.Workstation, command); !failed || !strings.Contains(printed, text) {
		s.T.Fatalf("%s: failed is %t, want %q in:\n%s", command, failed, text, printed)
	}
}

// awaitsSuccess repeats a command until it succeeds.
func (s secureSite) awaitsSuccess(command string) {
	s.T.Helper()
	s.awaits(command+" && echo succeeded", "succeeded")
}

// secureMemberAt is secureMember for the member with this number.
func secureMemberAt(n int) string {
	return strings.NewReplacer("m1", fmt.Sprint("m", n), ".11:", fmt.Sprintf(".1%d:", n), "dir data", fmt.Sprint("dir data", n)).Replace(secureMember)
}

func TestMemberCertificateChangesOnlyTheMembership(t *testing.T) {
	t.Parallel()
	s := newSecureSite(t)
	s.prints("etch certs add m2=https://10.0.0.12:2380 && echo m2=https://10.0.0.12:2380 >> certs/members", "")
	for n := 1; n <= 2; n++ {
		s.prints(fmt.Sprintf("etch --certs-dir certs/m%d --auto-join-file certs/members%s &", n, secureMemberAt(n)), "")
	}
	const create = "etchctl cluster init" + onSecurePeerPort
	s.fails(create, "give --password-file, or --enable-auth=false")
	s.fails(create+" --password-file - < /dev/null", "the password is empty")
	s.fails(create+" --password-file certs/password --enable-auth=false", "no effect without --enable-auth")
	s.prints("printf '\\xef\\xbb\\xbfopen sesame\\r\\n' | "+create+" --password-file -", "Authentication is on.\n")
	s.prints(create, "exists already")
	s.awaitsSuccess("etchctl cluster status" + onSecurePeerPort)
	s.prints("etchctl --certs-dir certs/shop --user 'root:open sesame' user add member:secret", "created")

	const asMember = "etchctl --certs-dir certs/m1 "
	for _, call := range []string{
		"get a", "put a b", "del a", "user list", "role list", "user passwd root --new-user-password-file certs/password", "auth disable",
		"snapshot save saved.db", "compact 1", "defrag", "endpoint hashkv", "downgrade validate 3.6", "top --once",
	} {
		s.fails(asMember+call, "permission denied")
	}
	const add = "member add x --learner --peer-urls https://10.0.0.13:2380"
	s.fails("etchctl --certs-dir certs/shop "+add, "user name not found")
	s.fails(asMember+"--user member:secret "+add, "permission denied")
	s.fails("curl -sS --fail-with-body --cacert certs/ca.crt --cert certs/m1/member.crt --key certs/m1/member.key"+
		` https://10.0.0.11:2379/v3/cluster/member/remove -d '{"ID":1}'`, "user name is empty")
	s.prints(asMember+"member update m2 --peer-urls https://10.0.0.12:2380", "updated")
	s.prints(asMember+"member remove m2 --wait", "removed")
}

// A server that has not got --certs-dir, or that revokes members only at its peer port, decides as etcd does.
func TestMemberCertificateIsAUserElsewhere(t *testing.T) {
	t.Parallel()
	const flags = " --cert-file certs/m1/member.crt --key-file certs/m1/member.key --trusted-ca-file certs/ca.crt --client-cert-auth"
	withFlags := flags + strings.ReplaceAll(flags, "--", "--peer-") + " --peer-cert-allowed-cn member"
	list := harness.NewAuthority(t, "other").Revoke(t)
	for server, want := range map[string]string{
		"etcd" + withFlags: "user name not found",
		"etch" + withFlags: "user name not found",
		"etch --certs-dir certs/m1 --peer-crl-file " + list:                                "user name not found",
		"etch --certs-dir certs/m1 --peer-crl-file " + list + " --client-crl-file " + list: "added",
	} {
		s := newSecureSite(t)
		s.prints(server+secureMember+" --initial-cluster m1=https://10.0.0.11:2380 &", "")
		s.prints(asSecureRoot+"user add root --no-password && "+asSecureRoot+"auth enable", "Authentication Enabled")
		s.prints("etchctl --certs-dir certs/m1 member add x --learner --peer-urls https://10.0.0.13:2380 || true", want)
		s.Close()
	}
}

// The member that lacks the password says so before it needs a repair.
func TestMemberCertificateIsNotEnoughBesideEtcd(t *testing.T) {
	t.Parallel()
	s := newSecureSite(t)
	const flags = " --cert-file certs/m2/member.crt --key-file certs/m2/member.key --trusted-ca-file certs/ca.crt --client-cert-auth"
	const list = " --initial-cluster m1=https://10.0.0.11:2380,m2=https://10.0.0.12:2380"
	const first = "etch --certs-dir certs/m1" + secureMember + list
	s.prints("etch certs add m2=https://10.0.0.12:2380", "")
	s.prints("etcd"+flags+strings.ReplaceAll(flags, "--", "--peer-")+secureMemberAt(2)+list+" &", "")
	s.prints(first+" &", "")
	s.prints(asSecureRoot+"user add root --new-user-password-file certs/password && "+asSecureRoot+"auth enable", "Enabled")
	const status = "etchctl cluster status" + onSecurePeerPort
	s.prints(stopServer, "")
	s.prints(first+" --auto-join &", "")
	s.awaits(status, "m1: the member cannot repair itself: the name in the certificate")
	s.prints(stopServer, "")
	s.prints(first+" --auto-join --auto-join-password-file certs/password &", "")
	s.awaitsSuccess(status)
}

func TestMembersWithCertsDirWarnOfAnOpenCluster(t *testing.T) {
	t.Parallel()
	s := newSecureSite(t)
	s.prints("etch --certs-dir certs/m1 --auto-join-file certs/members"+secureMember+" &", "")
	s.prints("etchctl cluster init --enable-auth=false"+onSecurePeerPort, "m1 votes")
	s.awaits("etchctl cluster status"+onSecurePeerPort, "Authentication is off, although the members have --certs-dir")
}

func TestMemberWithCertsDirFoundsNoOpenCluster(t *testing.T) {
	t.Parallel()
	s := newSecureSite(t)
	const member = "etch --certs-dir certs/m1 --auto-join-file certs/members --auto-join-init" + secureMember
	s.prints(member+" --log-outputs m1.log &", "")
	s.awaits("cat m1.log", "a new cluster needs root's password")
	s.prints(stopServer, "")
	s.prints(member+" --auto-join-password-file certs/password &", "")
	s.awaits(asSecureRoot+"auth status", "Authentication Status: true")
}

// A replica cannot know whether the members have revoked the certificate.
func TestMemberCertificateIsAUserAtAReplica(t *testing.T) {
	t.Parallel()
	s := newSecureSite(t)
	s.prints("etch certs add r1=https://10.0.0.12:2380", "")
	s.prints("etch --certs-dir certs/m1 --auto-join-file certs/members"+secureMember+" &", "")
	s.prints("etchctl cluster init --password-file certs/password"+onSecurePeerPort, "Authentication is on")
	s.prints("etch --name r1 --data-dir replica --certs-dir certs/r1 --replica-of https://10.0.0.11:2380"+
		" --listen-client-urls https://10.0.0.12:2379 --advertise-client-urls https://10.0.0.12:2379 &", "")
	s.prints("export ETCDCTL_ENDPOINTS=https://10.0.0.12:2379", "")
	s.awaitsSuccess(asSecureRoot + "get a")
	const add = "member add x --learner --peer-urls https://10.0.0.13:2380"
	s.fails("etchctl --certs-dir certs/m1 "+add, "user name not found")
	s.prints(asSecureRoot+add, "added")
}
