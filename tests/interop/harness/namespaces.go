package harness

// Tests that run again in namespaces of their own, and a name server for them.

import (
	"bytes"
	"context"
	"errors"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"unsafe"

	"golang.org/x/net/dns/dnsmessage"
)

// Inside is set where the name server is ours.
const Inside = "ETCH_TEST_OWN_NETWORK"

// HasOwnNames says whether the test runs where names are ours. If not, it has run
// there meanwhile.
func HasOwnNames(t *testing.T) bool {
	if os.Getenv(Inside) == "" {
		t.Parallel()
		Apart(t)
		return false
	}
	SetApart(t)
	config := filepath.Join(t.TempDir(), "resolv.conf")
	Fine(t, os.WriteFile(config, []byte("nameserver 127.0.0.1\noptions timeout:5\n"), 0o644))
	Fine(t, syscall.Mount(config, "/etc/resolv.conf", "", syscall.MS_BIND, ""))
	return true
}

// Apart runs this test again in namespaces of its own, with these variables as well. Root has all users there.
func Apart(t *testing.T, env ...string) {
	ctx, cancel := context.WithTimeout(t.Context(), 9*Patience)
	defer cancel()
	cmd := exec.CommandContext(ctx, OK[string](t)(os.Executable()), "-test.run=^"+t.Name()+"$", "-test.v")
	cmd.Env = append(append(os.Environ(), Inside+"=1"), env...)
	users := 1
	if os.Getuid() == 0 {
		users = 1 << 16
	}
	cmd.SysProcAttr = &syscall.SysProcAttr{
		Cloneflags:  syscall.CLONE_NEWUSER | syscall.CLONE_NEWNS | syscall.CLONE_NEWNET,
		UidMappings: []syscall.SysProcIDMap{{HostID: os.Getuid(), Size: users}},
		GidMappings: []syscall.SysProcIDMap{{HostID: os.Getgid(), Size: users}},
		Pdeathsig:   syscall.SIGKILL,

		GidMappingsEnableSetgroups: users > 1,
	}
	var out bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &out
	if err := cmd.Start(); err != nil {
		t.Skipf("no namespaces: %v", err)
	}
	err := cmd.Wait()
	ReportChild(t, out.String(), err)
}

// SetApart readies the namespaces of apart. Some machines let users make them, but change nothing there.
func SetApart(t *testing.T) {
	t.Helper()
	for _, err := range []error{LoopbackUp(), syscall.Mount("", "/", "", syscall.MS_REC|syscall.MS_PRIVATE, "")} {
		if errors.Is(err, os.ErrPermission) {
			t.Skipf("no rights in namespaces: %v", err)
		}
		Fine(t, err)
	}
}

// LoopbackUp sets the flag that a new network's loopback lacks.
func LoopbackUp() error {
	fd, err := syscall.Socket(syscall.AF_INET, syscall.SOCK_DGRAM, 0)
	if err != nil {
		return err
	}
	defer syscall.Close(fd)
	var request struct {
		name  [syscall.IFNAMSIZ]byte
		flags uint16
		_     [22]byte
	}
	copy(request.name[:], "lo")
	request.flags = syscall.IFF_UP | syscall.IFF_RUNNING
	if _, _, err := syscall.Syscall(syscall.SYS_IOCTL, uintptr(fd), syscall.SIOCSIFFLAGS, uintptr(unsafe.Pointer(&request))); err != 0 {
		return err
	}
	return nil
}

// Zone holds SRV records, by name. A host's address is always the loopback's; all pods of Kubernetes are hosts.
type Zone map[string][]SRV

// SRV is where a service is.
type SRV struct {
	Host string
	Port int
}

// Serve answers queries to the port of name servers. Names under broken.test are
// a failure of the server's; those that are not there do not exist.
func (s Zone) Serve(t testing.TB) { ServeNames(t, "127.0.0.1", s.Answer) }

// ServeNames runs a name server at this address.
func ServeNames(t testing.TB, address string, respond func([]byte) ([]byte, error)) {
	conn := OK[net.PacketConn](t)(net.ListenPacket("udp", address+":53"))
	t.Cleanup(func() { conn.Close() })
	go func() {
		buffer := make([]byte, 1500)
		for {
			n, from, err := conn.ReadFrom(buffer)
			if err != nil {
				return
			}
			if answer, err := respond(buffer[:n]); err == nil {
				conn.WriteTo(answer, from)
			}
		}
	}()
}

func (s Zone) Answer(query []byte) ([]byte, error) {
	var m dnsmessage.Message
	if err := m.Unpack(query); err != nil {
		return nil, err
	}
	asked := m.Questions[0]
	reply := dnsmessage.Message{
		ID: m.ID, Response: true, Authoritative: true, RecursionAvailable: true, RCode: dnsmessage.RCodeNameError,
		Questions: m.Questions,
	}
	name := strings.TrimSuffix(strings.ToLower(asked.Name.String()), ".")
	header := dnsmessage.ResourceHeader{Name: asked.Name, Class: dnsmessage.ClassINET, TTL: 60}
	service, known := s[name]
	switch {
	case strings.HasSuffix(name, "broken.test"):
		reply.RCode = dnsmessage.RCodeServerFailure
	case known:
		reply.RCode = dnsmessage.RCodeSuccess
		for _, one := range service {
			target := dnsmessage.MustNewName(one.Host + ".")
			body := &dnsmessage.SRVResource{Port: uint16(one.Port), Target: target}
			reply.Answers = append(reply.Answers, dnsmessage.Resource{Header: header, Body: body})
		}
	case strings.HasPrefix(name, "host."), strings.HasSuffix(name, ".svc.cluster.local"):
		reply.RCode = dnsmessage.RCodeSuccess
		if asked.Type == dnsmessage.TypeA {
			body := &dnsmessage.AResource{A: [4]byte{127, 0, 0, 1}}
			reply.Answers = append(reply.Answers, dnsmessage.Resource{Header: header, Body: body})
		}
	}
	return reply.Pack()
}
