// Package harness starts the servers, clusters, proxies and tools of the tests, and compares etch with etcd.
//
// A helper belongs here only if tests of several packages use it. Every package calls Main, so relative paths start
// at tests/interop.
package harness
