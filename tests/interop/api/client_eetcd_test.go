package api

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

	"etch.test/interop/harness"
)

// runEetcd runs one check of the script. The function meanwhile runs when the script has begun to renew its leases.
func runEetcd(t *testing.T, check string, endpoints []string, meanwhile func()) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 5*harness.Patience)
	defer cancel()
	script := exec.CommandContext(ctx, harness.Installed(t, "escript-with-eetcd"), append([]string{"../clients/eetcd.escript", check}, endpoints...)...)
	log := &harness.Log{Waits: map[string]chan struct{}{}}
	script.Stdout, script.Stderr = log, log
	input := harness.OK[io.WriteCloser](t)(script.StdinPipe())
	harness.Fine(t, script.Start())
	if meanwhile != nil {
		harness.Logs(t, log, "renewing")
		meanwhile()
		fmt.Fprintln(input)
	}
	if err := script.Wait(); err != nil || log.Of("passed") != 1 {
		t.Errorf("%s: %v\n%s", check, err, log.Tail())
	}
}

func TestEetcd(t *testing.T) {
	for _, program := range []string{"etch", "etcd"} {
		t.Run(program, func(t *testing.T) {
			c := harness.RunCluster(t, []string{program, program, program})
			runEetcd(t, "watchers", c.Endpoints(), nil)
			runEetcd(t, "observer", c.Endpoints(), nil)
			runEetcd(t, "leases", c.Endpoints(), func() {
				// The cluster has no quorum for two renewal intervals, so that two responses of a stream are ready together.
				leader := c.Leader(t)
				followers := slices.Delete(slices.Clone(c.Members), leader, leader+1)
				for _, s := range followers {
					s.Pause(t)
				}
				time.Sleep(8500 * time.Millisecond)
				for _, s := range followers {
					harness.Fine(t, s.Cmd.Process.Signal(syscall.SIGCONT))
				}
				for i := range c.Members {
					c.CaughtUp(t, i)
				}
				for i := range c.Members {
					c.Exchange(t, i, program)
				}
			})
		})
	}
	t.Run("etch's proxy", func(t *testing.T) {
		proxy := harness.StartGrpcProxy(t, "--endpoints", harness.StartServer(t, "etch").Endpoint())
		runEetcd(t, "watchers", []string{proxy.Addr}, nil)
		runEetcd(t, "observer", []string{proxy.Addr}, nil)
	})
}
