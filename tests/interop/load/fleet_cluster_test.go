package load

// The cluster of the fleet test: three members with TLS and users, and the operations of its administrator.

import (
	"crypto/tls"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

const (
	// The places of the leader at the start of each event, and of the follower that events act on.
	fleetLeader, fleetFollower = 0, 1

	fleetPassword = "fleet-password"
)

// fleetSetup describes how a cluster differs from the usual one.
type fleetSetup struct {
	firstProgram string // the program that the members start with, if it is not the program under test
	linkRate     int    // the bytes per second that each member can send to its peers
}

type fleetCluster struct {
	*harness.Cluster
	plan      fleetPlan
	program   string // the program under test
	ca        *harness.Authority
	identity  harness.Identity // of all servers
	clientTLS *tls.Config
	fronts    []harness.Front   // empty if the clients connect to the members
	ownFlags  [][]string        // for each member, the flags that override those of cluster.configure
	links     []*harness.Server // the relay at each peer URL; empty if the members connect directly
	// admins has a client for each member. They authenticate by certificate, so a burst of logins cannot lock them out.
	admins []*clientv3.Client
}

func startFleetCluster(t testing.TB, plan fleetPlan, program string, setup fleetSetup) *fleetCluster {
	c := &fleetCluster{plan: plan, program: program, ca: harness.NewAuthority(t, "fleet")}
	if setup.firstProgram != "" {
		program = setup.firstProgram
	}
	c.identity = c.ca.Sign(t, "member", nil)
	c.Cluster = harness.NewSecureCluster(t, []string{program, program, program}, func(int) []string { return nil })
	c.Access.TLS = c.ca.TLSConfig(t, c.ca.Sign(t, "root", nil))
	// This certificate names no user, so clients have to log in.
	c.clientTLS = c.ca.TLSConfig(t, c.ca.Sign(t, "client", nil))
	c.clientTLS.CurvePreferences = []tls.CurveID{tls.X25519}
	pinServer(t, c.clientTLS, c.identity)
	for i, s := range c.Members {
		flags := slices.Concat(c.commonFlags(t, s), plan.flags, plan.flagsFor(program))
		// etcd runs bcrypt for every login, and clientv3 logs in for every stream. At the default cost, the fleet could not
		// even connect.
		if program == "etcd" || plan.isShort {
			flags = append(flags, "--bcrypt-cost=4")
		}
		if plan.distance > 0 || setup.linkRate > 0 {
			target := fmt.Sprint("127.0.0.1:", harness.FreePort(t))
			flags = append(flags, "--listen-peer-urls=https://"+target)
			link := harness.SlowLink{Listen: strings.TrimPrefix(c.Peers[i], "https://"), Target: target, Delay: plan.distance / 2, Rate: setup.linkRate}
			c.links = append(c.links, link.Start(t))
		}
		c.ownFlags = append(c.ownFlags, flags)
		s.Own = append(s.Own, flags...)
	}
	c.Start(t)
	for _, s := range c.Members {
		c.admins = append(c.admins, c.ClientOf(t, s.OwnEndpoint()))
	}
	c.transferTo(t, fleetLeader)
	if plan.users > 0 {
		c.addUsers(t)
	}
	c.startFronts(t, plan)
	return c
}

// commonFlags returns the flags that members and replicas have in common.
func (c *fleetCluster) commonFlags(t testing.TB, s *harness.Server) []string {
	return slices.Concat(c.ca.Mutual(c.identity), harness.Papers{Cert: c.identity.Cert, Key: c.identity.Key, Trusted: c.ca.File}.Flags(), []string{
		"--peer-cert-allowed-cn=member",
		"--listen-client-urls=https://" + s.OwnEndpoint(), "--advertise-client-urls=https://" + s.OwnEndpoint(),
		// etcd uses a slower HTTP/2 server on a TLS port that also serves HTTP.
		fmt.Sprint("--listen-client-http-urls=https://127.0.0.1:", harness.FreePort(t)),
		fmt.Sprint("--max-txn-ops=", bulkBatch),
	})
}

func (c *fleetCluster) admin() *clientv3.Client { return c.admins[fleetLeader] }

func (c *fleetCluster) user(client int) string { return fmt.Sprint("user", client%c.plan.users) }

func (c *fleetCluster) addUsers(t testing.TB) {
	admin := c.admin()
	must := func(_ any, err error) { t.Helper(); harness.Fine(t, err) }
	add := func(user, role string) error {
		_, addErr := admin.UserAdd(harness.Timeout(), user, fleetPassword)
		_, grantErr := admin.UserGrantRole(harness.Timeout(), user, role)
		return errors.Join(addErr, grantErr)
	}
	must(admin.RoleAdd(harness.Timeout(), "root"))
	must(admin.RoleAdd(harness.Timeout(), "fleet"))
	must(admin.RoleGrantPermission(harness.Timeout(), "fleet", fleetPrefix, clientv3.GetPrefixRangeEnd(fleetPrefix),
		clientv3.PermissionType(clientv3.PermReadWrite)))
	harness.Fine(t, add("root", "root"))
	harness.Fine(t, forEachIndex(c.plan.users, 4, func(i int) error { return add(c.user(i), "fleet") }))
	must(admin.AuthEnable(harness.Timeout()))
	c.AllCaughtUp(t)
}

func (c *fleetCluster) memberID(t testing.TB, i int) uint64 {
	return c.Status(t, c.admins[i], i).Header.MemberId
}

// transferTo makes a member the leader. Unlike cluster.lead, it works with TLS and users.
func (c *fleetCluster) transferTo(t testing.TB, i int) {
	harness.Until(t, "transferring leadership", func() error {
		leader := c.Leader(t)
		if leader == i {
			return nil
		}
		_, err := c.admins[leader].MoveLeader(harness.Timeout(), c.memberID(t, i))
		return errors.Join(fmt.Errorf("member %d was the leader", leader), err)
	})
}

// replaceMember removes a follower, and adds a member with the same addresses and an empty directory.
func (c *fleetCluster) replaceMember(t testing.TB, i int) {
	id := c.memberID(t, i)
	harness.Unhealthy(t, "removing a member", func() error {
		_, err := c.admin().MemberRemove(harness.Timeout(), id)
		if errors.Is(err, rpctypes.ErrMemberNotFound) {
			return nil // The answer to an earlier call was lost.
		}
		return err
	})
	c.Members[i].AwaitExit(t)
	c.AllCaughtUp(t, i)
	c.Args = c.ownFlags[i]
	c.Join(t, i, c.program, false)
}
