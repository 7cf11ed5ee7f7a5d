package load

// Settings that make the load generator of the fleet test cheap. Real clients have their own processors, but the
// generator shares the machine with the servers. None of these settings changes what the servers receive.

import (
	"bytes"
	"crypto/tls"
	"errors"
	"net"
	"os"
	"runtime"
	"runtime/debug"
	"sync/atomic"
	"syscall"
	"testing"

	"etch.test/interop/harness"
)

// pinServer makes clients compare the server's certificate with a known certificate, instead of verifying its chain for
// each connection. Clients still verify the signature of the handshake.
func pinServer(t testing.TB, config *tls.Config, server harness.Identity) {
	pinned := harness.OK[tls.Certificate](t)(tls.LoadX509KeyPair(server.Cert, server.Key)).Certificate[0]
	config.InsecureSkipVerify = true
	config.VerifyConnection = func(state tls.ConnectionState) error {
		if !bytes.Equal(state.PeerCertificates[0].Raw, pinned) {
			return errors.New("the server has an unknown certificate")
		}
		return nil
	}
}

// handshakesPerAddress limits the TLS handshakes that the generator runs with one server at the same time. Otherwise the
// handshakes of some clients would delay the renewals of all other clients.
const handshakesPerAddress = 16

// limitedHandshake is a connection that holds a slot until the client has answered the server's first bytes, which ends a
// handshake of TLS 1.3.
type limitedHandshake struct {
	net.Conn
	hasRead atomic.Bool
	release func() // may be called several times
}

func (c *limitedHandshake) Read(buffer []byte) (int, error) {
	n, err := c.Conn.Read(buffer)
	c.hasRead.Store(true)
	return n, err
}

func (c *limitedHandshake) Write(data []byte) (int, error) {
	if c.hasRead.Load() {
		c.release()
	}
	return c.Conn.Write(data)
}

func (c *limitedHandshake) Close() error {
	c.release()
	return c.Conn.Close()
}

// tuneRuntime prepares Go's runtime for a fleet, until the test ends. It affects the whole process.
func tuneRuntime(t testing.TB, clients int) {
	// A garbage collection scans the stacks of all clients. This limit leaves room for an event without a collection.
	memory := 512<<20 + clients<<20
	percent, limit := debug.SetGCPercent(-1), debug.SetMemoryLimit(int64(memory))
	t.Cleanup(func() {
		debug.SetGCPercent(percent)
		debug.SetMemoryLimit(limit)
	})
	prepareHeap(memory * 7 / 8)
	// Go limits the size of one stack to 1 GB, and doubles a stack when it grows.
	go holdStack(t.Context().Done(), min(clients*heldStackPerClient, 256<<20))
}

// prepareHeap backs the heap with huge pages, because page faults are slow in a virtual machine.
func prepareHeap(size int) {
	heap := make([]byte, size)
	// Without huge pages the generator is only slower.
	_ = syscall.Madvise(heap, syscall.MADV_HUGEPAGE)
	for i := 0; i < size; i += os.Getpagesize() {
		heap[i] = 1
	}
	runtime.GC()
}

// heldStackPerClient raises the initial stack of a goroutine to 8 KiB. A client has about 18 goroutines.
const heldStackPerClient = 56 << 10

// holdStack uses size bytes of stack until done is closed. Go starts each goroutine with the average stack size of the
// last garbage collection. A higher average saves the goroutines of each new connection from growing their stacks.
//
//go:noinline
func holdStack(done <-chan struct{}, size int) byte {
	var frame [64 << 10]byte
	if size > len(frame) {
		frame[size%len(frame)] = holdStack(done, size-len(frame))
	} else {
		<-done
	}
	return frame[size/2%len(frame)]
}
