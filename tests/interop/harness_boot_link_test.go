package interop

// An Ethernet switch between booted machines. Its ports are socket pairs, so no frame reaches the host's network.
// Not here: the machines (harness_boot_test.go), and their addresses (tests/boot/link.sh).

import (
	"encoding/binary"
	"io"
	"os"
	"sync"
	"testing"
)

// queuedFrames bounds the queue of a port. A full one drops frames, so that a machine that hangs stops no other.
const queuedFrames = 1024

type guestLink struct {
	lock sync.Mutex
	// The queues of the ports, by the numbers of their machines.
	ports map[byte]chan []byte
}

// connect returns qemu's end of a new port, which replaces that of the machine's last boot.
func (l *guestLink) connect(t *testing.T, number byte) *os.File {
	ours, theirs := guestPort(t)
	queue, closed := make(chan []byte, queuedFrames), make(chan struct{})
	l.lock.Lock()
	defer l.lock.Unlock()
	l.ports[number] = queue
	// qemu puts its length before each frame.
	go func() {
		defer close(closed)
		var length uint32
		for binary.Read(ours, binary.BigEndian, &length) == nil {
			frame := make([]byte, length)
			if _, err := io.ReadFull(ours, frame); err == nil {
				l.forward(number, frame)
			}
		}
	}()
	go func() {
		defer ours.Close()
		for {
			select {
			case frame := <-queue:
				ours.Write(append(binary.BigEndian.AppendUint32(nil, uint32(len(frame))), frame...))
			case <-closed:
				return
			}
		}
	}()
	return theirs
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
