package packaging

// An Ethernet switch between booted machines. Its ports are socket pairs, or a TAP device in an otherwise empty network
// namespace, so no frame reaches the host's network.
// Not here: the machines (harness_boot_test.go), and their addresses (tests/boot/link.sh).

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"os"
	"sync"
	"testing"

	"golang.org/x/sys/unix"

	"etch.test/interop/harness"
)

// queuedFrames bounds the queue of a port. A full one drops frames, so that a machine that hangs stops no other.
const queuedFrames = 1024

type guestLink struct {
	lock sync.Mutex
	// The queues of the ports, by the numbers of their machines.
	ports map[byte]chan []byte
}

func newGuestLink() *guestLink { return &guestLink{ports: map[byte]chan []byte{}} }

func ethernetAddress(number byte) string { return fmt.Sprintf("52:54:00:00:00:%02x", number) }

// connect returns qemu's end of a new port, which replaces that of the machine's last boot.
func (l *guestLink) connect(t *testing.T, number byte) *os.File {
	ours, theirs := guestPort(t)
	l.attach(number, qemuFrames{ours})
	return theirs
}

// connectTest puts the test's network namespace on the link, as 10.0.0.10.
func (l *guestLink) connectTest(t *testing.T) {
	if addresses := harness.OK[[]net.Addr](t)(net.InterfaceAddrs()); len(addresses) > 0 {
		t.Fatalf("the test needs an empty network namespace, but has %v", addresses)
	}
	fd := harness.OK[int](t)(unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_NONBLOCK|unix.O_CLOEXEC, 0))
	request := harness.OK[*unix.Ifreq](t)(unix.NewIfreq("machines"))
	request.SetUint16(unix.IFF_TAP | unix.IFF_NO_PI)
	harness.Fine(t, unix.IoctlIfreq(fd, unix.TUNSETIFF, request))
	device := os.NewFile(uintptr(fd), "tap")
	t.Cleanup(func() { device.Close() })
	harness.Fine(t, harness.LoopbackUp())
	harness.OnHost(t, "ip", "link", "set", "machines", "address", ethernetAddress(10), "up")
	harness.OnHost(t, "ip", "address", "add", "10.0.0.10/24", "dev", "machines")
	l.attach(10, device)
}

// qemuFrames reads and writes whole frames. qemu puts its length before each.
type qemuFrames struct{ net.Conn }

func (q qemuFrames) Read(frame []byte) (int, error) {
	var length uint32
	if err := binary.Read(q.Conn, binary.BigEndian, &length); err != nil {
		return 0, err
	}
	return io.ReadFull(q.Conn, frame[:length])
}

func (q qemuFrames) Write(frame []byte) (int, error) {
	_, err := q.Conn.Write(append(binary.BigEndian.AppendUint32(nil, uint32(len(frame))), frame...))
	return len(frame), err
}

// attach serves a port until a read fails. Each read and write is one frame.
func (l *guestLink) attach(number byte, port io.ReadWriteCloser) {
	queue, closed := make(chan []byte, queuedFrames), make(chan struct{})
	l.lock.Lock()
	defer l.lock.Unlock()
	l.ports[number] = queue
	go func() {
		defer close(closed)
		buffer := make([]byte, 1<<16)
		for {
			length, err := port.Read(buffer)
			if err != nil {
				return
			}
			l.forward(number, bytes.Clone(buffer[:length]))
		}
	}()
	go func() {
		defer port.Close()
		for {
			select {
			case frame := <-queue:
				port.Write(frame)
			case <-closed:
				return
			}
		}
	}()
}

func (l *guestLink) forward(from byte, frame []byte) {
	isMulticast, to := frame[0]&1 == 1, frame[5]
	l.lock.Lock()
	defer l.lock.Unlock()
	for number, queue := range l.ports {
		if number != from && (isMulticast || number == to) {
			select {
			case queue <- frame:
			default:
			}
		}
	}
}
