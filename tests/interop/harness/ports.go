package harness

// Loopback ports that belong to one test until that test ends.

import (
	"fmt"
	"net"
	"os"
	"sync/atomic"
	"syscall"
	"testing"
)

// The tests use the ports from 10000 to 19999. etch-torture starts at 20000. The kernel starts at 32768 for outgoing
// connections and for listeners on port 0.
const firstPort, portCount = 10000, 10000

var portsTried atomic.Int64

// FreePort reserves a port until the test ends, so the port also stays free while a server restarts.
func FreePort(t testing.TB) int {
	t.Helper()
	var err error
	for range portCount {
		// Processes start at different ports, so that a released port is seldom used again at once.
		port := firstPort + (os.Getpid()*613+int(portsTried.Add(1)))%portCount
		if err = reservePort(t, port); err == nil {
			return port
		}
	}
	t.Fatalf("no free port: %v", err)
	return 0
}

// reservePort fails if a test of any process has reserved the port, or if a program listens on the port. The reservation
// is an abstract Unix socket, which like a port belongs to the network namespace and ends with its process.
func reservePort(t testing.TB, port int) error {
	reservation, err := net.Listen("unix", fmt.Sprint("@etch-interop-port-", port))
	if err != nil {
		return err
	}
	// A child that is forked now would keep the probe listening until its exec, and the server could not bind the port.
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	probe, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", port))
	if err != nil {
		reservation.Close()
		return err
	}
	t.Cleanup(func() { reservation.Close() })
	return probe.Close()
}
