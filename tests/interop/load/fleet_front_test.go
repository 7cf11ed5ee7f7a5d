package load

// The processes that the fleet test can put between its clients and the members: gateways, gRPC proxies or read replicas.

import (
	"crypto/x509"
	"fmt"
	"slices"
	"strings"
	"testing"

	"etch.test/interop/harness"
)

// fleetRoute says what the clients connect to.
type fleetRoute string

const (
	directRoute   fleetRoute = "direct"
	gatewayRoute  fleetRoute = "gateway"
	proxyRoute    fleetRoute = "proxy"
	replicasRoute fleetRoute = "replicas"
)

var fleetRouteTitles = map[fleetRoute]string{
	directRoute: "the members", gatewayRoute: "gateways", proxyRoute: "gRPC proxies", replicasRoute: "read replicas",
}

// startFronts starts the fronts, unless the route is direct. Each front knows all members.
func (c *fleetCluster) startFronts(t testing.TB, plan fleetPlan) {
	if plan.route == directRoute {
		return
	}
	upstreams := c.upstreams(t, plan)
	for i := range plan.fronts {
		front := harness.Front{Server: harness.NewServer(t, c.program)}
		listen := "--listen-addr=" + front.OwnEndpoint()
		switch plan.route {
		case gatewayRoute:
			front.ReadyLine = harness.GatewayReady
			front.Own = []string{"gateway", "start", listen, "--endpoints=" + strings.Join(upstreams, ",")}
			if c.program == "etcd" {
				// With its default of a minute, etcd's gateway would have no endpoint left after a rolling restart.
				front.Own = append(front.Own, "--retry-delay=1s")
			}
		case proxyRoute:
			nameless := c.ca.Sign(t, fmt.Sprint("proxy", i), func(cert *x509.Certificate) { cert.Subject.CommonName = "" })
			front.ReadyLine = harness.ProxyReady
			front.Own = []string{
				"grpc-proxy", "start", listen, "--advertise-client-url=" + front.OwnEndpoint(), "--endpoints=" + httpsList(upstreams),
				"--cert-file=" + c.identity.Cert, "--key-file=" + c.identity.Key, "--trusted-ca-file=" + c.ca.File,
				"--cert=" + nameless.Cert, "--key=" + nameless.Key, "--cacert=" + c.ca.File,
			}
		case replicasRoute:
			front.ReadyLine = harness.ReadyLine
			front.Own = slices.Concat(c.commonFlags(t, front.Server), []string{
				fmt.Sprint("--name=r", i), "--data-dir=" + front.Dir, "--replica-of=" + httpsList(upstreams),
			})
		}
		front.Own = append(front.Own, plan.flagsFor(c.program)...)
		front.Start(t)
		c.fronts = append(c.fronts, front)
	}
}

// upstreams returns the address at which the fronts reach each member. With a distance, that is the address of a relay.
func (c *fleetCluster) upstreams(t testing.TB, plan fleetPlan) (addresses []string) {
	for i, s := range c.Members {
		address := s.OwnEndpoint()
		if plan.route == replicasRoute {
			address = strings.TrimPrefix(c.Peers[i], "https://")
		}
		if plan.frontDistance > 0 {
			link := harness.SlowLink{Listen: fmt.Sprint("127.0.0.1:", harness.FreePort(t)), Target: address, Delay: plan.frontDistance / 2}
			link.Start(t)
			address = link.Listen
		}
		addresses = append(addresses, address)
	}
	return addresses
}

func httpsList(addresses []string) string { return "https://" + strings.Join(addresses, ",https://") }

// clientEndpoints returns the addresses that the fleet connects to.
func (c *fleetCluster) clientEndpoints() (endpoints []string) {
	if len(c.fronts) == 0 {
		return c.Endpoints()
	}
	for _, front := range c.fronts {
		endpoints = append(endpoints, front.OwnEndpoint())
	}
	return endpoints
}
