package harness

import (
	"fmt"
	"net"
	"testing"
)

func TestPortStaysReservedWithoutAListener(t *testing.T) {
	t.Parallel()
	port := FreePort(t)
	listener := OK[net.Listener](t)(net.Listen("tcp", fmt.Sprint("127.0.0.1:", port)))
	Fine(t, listener.Close())
	if reservePort(t, port) == nil {
		t.Errorf("port %d is reserved twice", port)
	}
}
