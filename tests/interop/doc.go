// Package interop holds the judges of etch: the official etcd programs and
// client libraries, run against it and beside it.
//
// The tests are in one package for each subject: api, cluster, storage, drill,
// tools, packaging and load. What several of them use is in the package harness.
//
// Every test starts real processes. `cargo xtask interop` builds etch and runs
// the tests. ETCD_BIN, ETCDCTL_BIN, ETCDUTL_BIN and BBOLT_BIN name official
// programs that exist already, else they are built into target/interop/bin from
// the versions that go.mod pins. If --etch names an etcd, the tests compare etcd
// with itself, which shows that they are sound.
//
// With -short, as for every change, each comparison with etcd runs in its most
// telling arrangement. -short -nightly adds the other arrangements, etcd's side
// of the stress tests, etcd 3.5.19 and the slow functional tests. A run without
// -short includes all of these, and has more rounds and more booted machines.
package interop
