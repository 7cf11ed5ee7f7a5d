package interop

// The Erlang client eetcd, which RabbitMQ and EMQX use. Its side is in tests/clients/eetcd.escript.

import (
	"context"
	"fmt"
	"io"
	"os/exec"
	"slices"
	"syscall"
	"testing"
	"time"
)

// runEetcd runs one check of the script. The function meanwhile runs when the script has begun to renew its leases.
func runEetcd(t *testing.T, check string, endpoints []string, meanwhile func()) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 5*patience)
	defer cancel()
	script := exec.CommandContext(ctx, installed(t, "escript-with-eetcd"), append([]string{"../clients/eetcd.escript", check}, endpoints...)...)
	log := &Log{waits: map[string]chan struct{}{}}
	script.Stdout, script.Stderr = log, log
	input := ok[io.WriteCloser](t)(script.StdinPipe())
	fine(t, script.Start())
	if meanwhile != nil {
		logs(t, log, "renewing")
		meanwhile()
		fmt.Fprintln(input)
	}
	if err := script.Wait(); err != nil || log.of("passed") != 1 {
		t.Errorf("%s: %v\n%s", check, err, log.Tail())
	}
}

func TestEetcd(t *testing.T) {
	for _, program := range []string{"etch", "etcd"} {
		t.Run(program, func(t *testing.T) {
			c := runCluster(t, []string{program, program, program})
			runEetcd(t, "watchers", c.endpoints(), nil)
			runEetcd(t, "observer", c.endpoints(), nil)
			runEetcd(t, "leases", c.endpoints(), func() {
				// The cluster has no quorum for two renewal intervals, so that two responses of a stream are ready together.
				leader := c.leader(t)
				followers := slices.Delete(slices.Clone(c.members), leader, leader+1)
				for _, s := range followers {
					s.Pause(t)
				}
				time.Sleep(8500 * time.Millisecond)
				for _, s := range followers {
					fine(t, s.cmd.Process.Signal(syscall.SIGCONT))
				}
				for i := range c.members {
					c.caughtUp(t, i)
				}
				for i := range c.members {
					c.exchange(t, i, program)
				}
			})
		})
	}
	t.Run("etch's proxy", func(t *testing.T) {
		proxy := startGrpcProxy(t, "--endpoints", startServer(t, "etch").Endpoint())
		runEetcd(t, "watchers", []string{proxy.addr}, nil)
		runEetcd(t, "observer", []string{proxy.addr}, nil)
	})
}
