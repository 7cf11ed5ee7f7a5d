package api

// Chains with policy extensions are accepted exactly if etcd accepts them.

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/pem"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"etch.test/interop/harness"
)

// randomPolicyExtensions returns some of the four policy extensions, and their description.
func randomPolicyExtensions(t testing.TB, random *rand.Rand) (extensions []pkix.Extension, description string) {
	policies := []asn1.ObjectIdentifier{{1, 2, 3}, {1, 2, 4}, {1, 2, 5}, {2, 5, 29, 32, 0}}
	add := func(name string, id int, value any) {
		extension := pkix.Extension{Id: asn1.ObjectIdentifier{2, 5, 29, id}, Critical: random.IntN(2) == 0, Value: harness.OK[[]byte](t)(asn1.Marshal(value))}
		extensions, description = append(extensions, extension), description+fmt.Sprintf(" %s%v", name, value)
	}
	var asserted []struct{ ID asn1.ObjectIdentifier }
	for _, policy := range policies {
		if random.IntN(2) == 0 {
			asserted = append(asserted, struct{ ID asn1.ObjectIdentifier }{policy})
		}
	}
	if asserted != nil {
		add("policies", 32, asserted)
	}
	var mappings []struct{ From, To asn1.ObjectIdentifier }
	for random.IntN(3) == 0 {
		// A mapping of anyPolicy is rare, because it decides the result.
		count := 3 + random.IntN(4)/3
		mappings = append(mappings, struct{ From, To asn1.ObjectIdentifier }{policies[random.IntN(count)], policies[random.IntN(count)]})
	}
	if mappings != nil {
		add("mappings", 33, mappings)
	}
	// A negative number leaves the field out.
	constraints := struct {
		RequireExplicit int `asn1:"optional,tag:0,default:-1"`
		InhibitMapping  int `asn1:"optional,tag:1,default:-1"`
	}{max(-1, random.IntN(6)-2), max(-1, random.IntN(6)-4)}
	if constraints.RequireExplicit >= 0 || constraints.InhibitMapping >= 0 {
		add("constraints", 36, constraints)
	}
	if random.IntN(3) == 0 {
		add("inhibitAny", 54, random.IntN(2))
	}
	return extensions, description
}

func TestCertificatePolicies(t *testing.T) {
	t.Parallel()
	random := rand.New(rand.NewPCG(1, 2))
	next := func(by *signed, name string, kind func(*x509.Certificate)) (*signed, string) {
		extensions, description := randomPolicyExtensions(t, random)
		return issue(t, by, name, func(c *x509.Certificate) { kind(c); c.ExtraExtensions = extensions }), "\n" + name + ":" + description
	}
	var rows []certificateRow
	var trusted strings.Builder
	for i := range 4 {
		root, ofRoot := next(nil, fmt.Sprint("root", i), asCA)
		harness.Fine(t, pem.Encode(&trusted, &pem.Block{Type: "CERTIFICATE", Bytes: root.der}))
		for range 100 {
			last, name, chain := root, ofRoot, [][]byte(nil)
			for depth := range random.IntN(4) {
				subject := fmt.Sprint("ca", depth)
				if depth > 0 && random.IntN(4) == 0 {
					// A self-issued certificate does not count for the constraints.
					subject = last.cert.Subject.CommonName
				}
				ca, description := next(last, subject, asCA)
				last, name, chain = ca, name+description, append([][]byte{ca.der}, chain...)
			}
			leaf, description := next(last, "leaf", asNoCA)
			leaf.with = chain
			rows = append(rows, certificateRow{name: name + description, shown: leaf})
		}
	}
	ca := harness.NewAuthority(t, "servers")
	server, roots := ca.Sign(t, "server", nil), harness.File(t, t.TempDir(), "trusted.pem", trusted.String())
	verdicts := map[string][]bool{}
	for _, program := range []string{"etcd", "etch"} {
		s := harness.SecureServer(t, program, "--cert-file="+server.Cert, "--key-file="+server.Key, "--trusted-ca-file="+roots)
		s.Start(t)
		for _, row := range rows {
			_, err := showTo(s, ca.TLSConfig(t, harness.Identity{}), row.shown.shown())
			verdicts[program] = append(verdicts[program], err == nil)
		}
	}
	compareVerdicts(t, rows, verdicts, "etcd", "etch")
}
