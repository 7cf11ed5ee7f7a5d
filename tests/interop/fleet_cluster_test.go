package interop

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
	*cluster
	plan      fleetPlan
	program   string // the program under test
	ca        *authority
	identity  identity // of all servers
	clientTLS *tls.Config
	fronts    []fleetFront // empty if the clients connect to the members
	ownFlags  [][]string   // for each member, the flags that override those of cluster.configure
	links     []*Server    // the relay at each peer URL; empty if the members connect directly
	// admins has a client for each member. They authenticate by certificate, so a burst of logins cannot lock them out.
	admins []*clientv3.Client
}

func startFleetCluster(t testing.TB, plan fleetPlan, program string, setup fleetSetup) *fleetCluster {
	c := &fleetCluster{plan: plan, program: program, ca: newAuthority(t, "fleet")}
	if setup.firstProgram != "" {
		program = setup.firstProgram
	}
	c.identity = c.ca.sign(t, "member", nil)
	c.cluster = newSecureCluster(t, []string{program, program, program}, func(int) []string { return nil })
	c.access.TLS = c.ca.tlsConfig(t, c.ca.sign(t, "root", nil))
	// This certificate names no user, so clients have to log in.
	c.clientTLS = c.ca.tlsConfig(t, c.ca.sign(t, "client", nil))
	c.clientTLS.CurvePreferences = []tls.CurveID{tls.X25519}
	pinServer(t, c.clientTLS, c.identity)
	for i, s := range c.members {
		flags := slices.Concat(c.commonFlags(t, s), plan.flags, plan.flagsFor(program))
		// etcd runs bcrypt for every login, and clientv3 logs in for every stream. At the default cost, the fleet could not
		// even connect.
		if program == "etcd" || plan.isShort {
			flags = append(flags, "--bcrypt-cost=4")
		}
		if plan.distance > 0 || setup.linkRate > 0 {
			target := fmt.Sprint("127.0.0.1:", freePort(t))
			flags = append(flags, "--listen-peer-urls=https://"+target)
			link := fleetLink{strings.TrimPrefix(c.peers[i], "https://"), target, plan.distance / 2, setup.linkRate}
			c.links = append(c.links, link.start(t))
		}
		c.ownFlags = append(c.ownFlags, flags)
		s.Own = append(s.Own, flags...)
	}
	c.start(t)
	for _, s := range c.members {
		c.admins = append(c.admins, c.clientOf(t, s.own()))
	}
	c.transferTo(t, fleetLeader)
	if plan.users > 0 {
		c.addUsers(t)
	}
	c.startFronts(t, plan)
	return c
}

// commonFlags returns the flags that members and replicas have in common.
func (c *fleetCluster) commonFlags(t testing.TB, s *Server) []string {
	return slices.Concat(c.ca.mutual(c.identity), papers{c.identity.cert, c.identity.key, c.ca.file}.flags(), []string{
		"--peer-cert-allowed-cn=member",
		"--listen-client-urls=https://" + s.own(), "--advertise-client-urls=https://" + s.own(),
		// etcd uses a slower HTTP/2 server on a TLS port that also serves HTTP.
		fmt.Sprint("--listen-client-http-urls=https://127.0.0.1:", freePort(t)),
		fmt.Sprint("--max-txn-ops=", bulkBatch),
	})
}

func (c *fleetCluster) admin() *clientv3.Client { return c.admins[fleetLeader] }

func (c *fleetCluster) user(client int) string { return fmt.Sprint("user", client%c.plan.users) }

func (c *fleetCluster) addUsers(t testing.TB) {
	admin := c.admin()
	must := func(_ any, err error) { t.Helper(); fine(t, err) }
	add := func(user, role string) error {
		_, addErr := admin.UserAdd(timeout(), user, fleetPassword)
		_, grantErr := admin.UserGrantRole(timeout(), user, role)
		return errors.Join(addErr, grantErr)
	}
	must(admin.RoleAdd(timeout(), "root"))
	must(admin.RoleAdd(timeout(), "fleet"))
	must(admin.RoleGrantPermission(timeout(), "fleet", fleetPrefix, clientv3.GetPrefixRangeEnd(fleetPrefix),
		clientv3.PermissionType(clientv3.PermReadWrite)))
	fine(t, add("root", "root"))
	fine(t, forEachIndex(c.plan.users, 4, func(i int) error { return add(c.user(i), "fleet") }))
	must(admin.AuthEnable(timeout()))
	c.allCaughtUp(t)
}

func (c *fleetCluster) memberID(t testing.TB, i int) uint64 {
	return c.status(t, c.admins[i], i).Header.MemberId
}

// transferTo makes a member the leader. Unlike cluster.lead, it works with TLS and users.
func (c *fleetCluster) transferTo(t testing.TB, i int) {
	until(t, "transferring leadership", func() error {
		leader := c.leader(t)
		if leader == i {
			return nil
		}
		_, err := c.admins[leader].MoveLeader(timeout(), c.memberID(t, i))
		return errors.Join(fmt.Errorf("member %d was the leader", leader), err)
	})
}

// replaceMember removes a follower, and adds a member with the same addresses and an empty directory.
func (c *fleetCluster) replaceMember(t testing.TB, i int) {
	id := c.memberID(t, i)
	unhealthy(t, "removing a member", func() error {
		_, err := c.admin().MemberRemove(timeout(), id)
		if errors.Is(err, rpctypes.ErrMemberNotFound) {
			return nil // The answer to an earlier call was lost.
		}
		return err
	})
	c.members[i].AwaitExit(t)
	c.allCaughtUp(t, i)
	c.args = c.ownFlags[i]
	c.join(t, i, c.program, false)
}
