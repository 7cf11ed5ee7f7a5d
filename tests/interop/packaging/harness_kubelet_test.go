package packaging

// A stand-in for the kubelet, the pod network and the cluster's DNS. It runs each pod's container as a process, with its
// image, command, variables, volumes, user, host name and probes, in a network namespace of its own. It has no scheduler,
// no cgroups, no seccomp and no cluster IPs, and restarts no container: an exit shows as a failed pod.

import (
	"context"
	"fmt"
	"maps"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/net/dns/dnsmessage"

	"etch.test/interop/harness"
)

// gateway is the address of the test in the pod network, and that of the name server.
const gateway = "10.244.0.1"

// podNetwork is a bridge within the namespaces of `apart`.
type podNetwork struct {
	last atomic.Int32
	// names has the addresses of host names, without a final dot.
	names atomic.Pointer[map[string][]string]
}

func ipCommands(t testing.TB, commands string, flags ...string) {
	t.Helper()
	cmd := exec.Command(harness.Installed(t, "ip"), append(flags, "-batch", "-")...)
	cmd.Stdin = strings.NewReader(commands)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%s: %v\n%s", commands, err, out)
	}
}

func newPodNetwork(t testing.TB) *podNetwork {
	harness.Fine(t, syscall.Mount("tmpfs", "/run", "tmpfs", 0, ""))
	ipCommands(t, "link add pods address 02:00:00:00:00:01 up type bridge\naddress add "+gateway+"/16 dev pods\n")
	n := &podNetwork{}
	n.names.Store(&map[string][]string{})
	harness.ServeNames(t, gateway, n.answer)
	return n
}

// attach makes a network namespace with a new address.
func (n *podNetwork) attach(t testing.TB) (path, address string) {
	number := n.last.Add(1) + 1
	name, address := fmt.Sprint("pod", number), fmt.Sprintf("10.244.%d.%d", number/256, number%256)
	ipCommands(t, fmt.Sprintf("netns add %[1]s\nlink add %[1]s master pods up type veth peer name eth0 netns %[1]s\n", name))
	ipCommands(t, "link set lo up\nlink set eth0 up\naddress add "+address+"/16 dev eth0\n", "-n", name)
	return "/run/netns/" + name, address
}

func (n *podNetwork) answer(query []byte) ([]byte, error) {
	var m dnsmessage.Message
	if err := m.Unpack(query); err != nil {
		return nil, err
	}
	asked := m.Questions[0]
	m.Response, m.Authoritative, m.RecursionAvailable, m.Additionals = true, true, true, nil
	addresses := (*n.names.Load())[strings.TrimSuffix(asked.Name.String(), ".")]
	if addresses == nil {
		m.RCode = dnsmessage.RCodeNameError
	}
	for _, address := range addresses {
		if asked.Type == dnsmessage.TypeA {
			header := dnsmessage.ResourceHeader{Name: asked.Name, Class: dnsmessage.ClassINET}
			m.Answers = append(m.Answers, dnsmessage.Resource{Header: header, Body: &dnsmessage.AResource{A: [4]byte(net.ParseIP(address).To4())}})
		}
	}
	return m.Pack()
}

type objectMeta struct {
	Name, Namespace, UID, DeletionTimestamp string
	Labels                                  map[string]string
}

type podProbe struct {
	HTTPGet *struct {
		Path string
		Port any
	}
}

// pod has the fields of a pod that the stand-in follows.
type pod struct {
	Metadata objectMeta
	Spec     struct {
		Hostname, NodeName string
		SecurityContext    struct{ FSGroup int }
		Containers         []struct {
			Image         string
			Command, Args []string
			Env           []struct {
				Name, Value string
				ValueFrom   struct{ FieldRef struct{ FieldPath string } }
			}
			EnvFrom []struct{ ConfigMapRef, SecretRef struct{ Name string } }
			Ports   []struct {
				Name          string
				ContainerPort int
			}
			VolumeMounts                                []struct{ Name, MountPath string }
			SecurityContext                             struct{ RunAsUser int }
			Resources                                   struct{ Limits map[string]string }
			StartupProbe, LivenessProbe, ReadinessProbe *podProbe
		}
		Volumes []podVolume
	}
	Status struct {
		Phase, PodIP string
		Conditions   []struct{ Type, Status string }
	}
}

type podVolume struct {
	Name      string
	ConfigMap struct{ Name string }
	Secret    struct {
		SecretName  string
		DefaultMode os.FileMode
	}
	PersistentVolumeClaim struct{ ClaimName string }
}

func (p pod) path() string {
	return "/api/v1/namespaces/" + p.Metadata.Namespace + "/pods/" + p.Metadata.Name
}

func (p pod) isReady() bool {
	return p.Metadata.DeletionTimestamp == "" && slices.Contains(p.Status.Conditions, struct{ Type, Status string }{"Ready", "True"})
}

// kubelet runs the pods of all namespaces.
type kubelet struct {
	*harness.ApiServer
	t       *testing.T
	network *podNetwork
	// images gives the container of an image's name.
	images func(name string) container
	dir    string

	mu   sync.Mutex
	pods map[string]*podRun // by UID
}

type podRun struct {
	pod
	isDeleted atomic.Bool
	// These two are set once it runs.
	container container
	log       *harness.Log
}

func startKubelet(t *testing.T, k *harness.ApiServer, network *podNetwork, images func(string) container) *kubelet {
	l := &kubelet{ApiServer: k, t: t, network: network, images: images, dir: t.TempDir(), pods: map[string]*podRun{}}
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	t.Cleanup(func() { cancel(); running.Wait() })
	running.Go(func() {
		for ; ctx.Err() == nil; time.Sleep(300 * time.Millisecond) {
			l.followEndpoints()
			var list struct{ Items []pod }
			if l.Call("GET", "/api/v1/pods", nil, &list) != nil {
				continue
			}
			l.mu.Lock()
			for uid, run := range l.pods {
				isWanted := func(p pod) bool { return p.Metadata.UID == uid && p.Metadata.DeletionTimestamp == "" }
				run.isDeleted.Store(!slices.ContainsFunc(list.Items, isWanted))
			}
			for _, p := range list.Items {
				if l.pods[p.Metadata.UID] == nil {
					run := &podRun{pod: p}
					l.pods[p.Metadata.UID] = run
					running.Go(func() { l.run(ctx, run) })
				}
			}
			l.mu.Unlock()
		}
	})
	return l
}

// followEndpoints gives the name server the pods' names in headless Services.
func (l *kubelet) followEndpoints() {
	var list struct {
		Items []struct {
			Metadata objectMeta
			Subsets  []struct {
				Addresses []struct{ IP, Hostname string }
			}
		}
	}
	if l.Call("GET", "/api/v1/endpoints", nil, &list) != nil {
		return
	}
	names := map[string][]string{}
	for _, service := range list.Items {
		name := service.Metadata.Name + "." + service.Metadata.Namespace + ".svc.cluster.local"
		for _, subset := range service.Subsets {
			for _, address := range subset.Addresses {
				names[name] = append(names[name], address.IP)
				names[address.Hostname+"."+name] = []string{address.IP}
			}
		}
	}
	l.network.names.Store(&names)
}

// run takes a pod from its start to its deletion.
func (l *kubelet) run(ctx context.Context, p *podRun) {
	goesOn := func() bool {
		time.Sleep(300 * time.Millisecond)
		return ctx.Err() == nil && !p.isDeleted.Load()
	}
	defer l.Call("DELETE", p.path(), map[string]any{"gracePeriodSeconds": 0, "preconditions": map[string]string{"uid": p.Metadata.UID}}, nil)
	l.Call("POST", p.path()+"/binding", fmt.Sprintf(`{"metadata": {"name": %q}, "target": {"name": "node"}}`, p.Metadata.Name), nil)
	network, address := l.network.attach(l.t)
	c, err := l.prepare(p.pod, address)
	for ; err != nil; c, err = l.prepare(p.pod, address) {
		if !goesOn() {
			return
		}
	}
	c.Network = network
	process := c.start(l.t)
	l.mu.Lock()
	p.container, p.log = c, process.log
	l.mu.Unlock()
	reported, hasStarted, wasLive := "", false, false
	for spec := p.Spec.Containers[0]; goesOn(); {
		l.volumes(p.pod)
		phase, ready := "Running", "False"
		select {
		case <-process.exited:
			if phase = "Succeeded"; !process.cmd.ProcessState.Success() {
				phase = "Failed"
			}
		default:
			if hasStarted = hasStarted || p.probe(spec.StartupProbe, address) == http.StatusOK; !hasStarted {
				break
			}
			if status := p.probe(spec.LivenessProbe, address); status == http.StatusOK {
				wasLive = true
			} else if wasLive && status != 0 {
				l.t.Errorf("the liveness probe of %s gets %d", p.path(), status)
			}
			if p.probe(spec.ReadinessProbe, address) == http.StatusOK {
				ready = "True"
			}
		}
		status := fmt.Sprintf(`{"metadata": {"uid": %q}, "status": {"phase": %q, "podIP": %q, "podIPs": [{"ip": %[3]q}],
			"conditions": [{"type": "Ready", "status": %q}]}}`, p.Metadata.UID, phase, address, ready)
		if status != reported && l.Call("PATCH", p.path()+"/status", status, nil) == nil {
			reported = status
		}
	}
	process.cmd.Process.Signal(syscall.SIGTERM)
	select {
	case <-process.exited:
	case <-ctx.Done():
	}
}

// probe returns the status of an HTTP probe, or 0 if there is no answer.
func (p pod) probe(probe *podProbe, address string) int {
	if probe == nil {
		return http.StatusOK
	}
	// Bitnami's script asks the client port.
	path, port := "/health", any(2379)
	if probe.HTTPGet != nil {
		path, port = probe.HTTPGet.Path, probe.HTTPGet.Port
	}
	for _, named := range p.Spec.Containers[0].Ports {
		if port == named.Name {
			port = named.ContainerPort
		}
	}
	response, err := (&http.Client{Timeout: 2 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}).Get(fmt.Sprintf("http://%s:%v%s", address, port, path))
	if err != nil {
		return 0
	}
	response.Body.Close()
	return response.StatusCode
}

// prepare makes the container of a pod. It fails while an object is missing that the pod names, and for the tag `missing`.
func (l *kubelet) prepare(p pod, address string) (container, error) {
	spec := p.Spec.Containers[0]
	if strings.HasSuffix(spec.Image, ":missing") {
		return container{}, fmt.Errorf("there is no image %s", spec.Image)
	}
	c, variables := l.images(spec.Image).clone(), map[string]string{}
	volumes, err := l.volumes(p)
	for _, source := range spec.EnvFrom {
		var secret struct{ Data map[string][]byte }
		if name := source.ConfigMapRef.Name; err == nil && name != "" {
			err = l.Call("GET", "/api/v1/namespaces/"+p.Metadata.Namespace+"/configmaps/"+name, nil, &struct{ Data map[string]string }{variables})
		} else if err == nil {
			err = l.Call("GET", "/api/v1/namespaces/"+p.Metadata.Namespace+"/secrets/"+source.SecretRef.Name, nil, &secret)
		}
		for name, value := range secret.Data {
			variables[name] = string(value)
		}
	}
	if err != nil {
		return c, err
	}
	expand := func(text string) string {
		for name, value := range variables {
			text = strings.ReplaceAll(text, "$("+name+")", value)
		}
		return text
	}
	for _, v := range spec.Env {
		fields := map[string]string{"": expand(v.Value), "metadata.name": p.Metadata.Name, "status.podIP": address}
		variables[v.Name] = fields[v.ValueFrom.FieldRef.FieldPath]
	}
	c.Env = slices.Clone(c.Env)
	for name, value := range variables {
		c.Env = append(c.Env, name+"="+value)
	}
	if spec.Command != nil {
		c.Args = slices.Concat([]string{c.path(l.t, spec.Command[0])}, spec.Command[1:], spec.Args)
	}
	for _, mount := range spec.VolumeMounts {
		c.Volumes[mount.MountPath] = volumes[mount.Name]
	}
	dir := l.directory(p.Metadata.UID, 0)
	c.Volumes["/etc/hosts"] = harness.File(l.t, dir, "hosts", "127.0.0.1 localhost\n")
	c.Volumes["/etc/resolv.conf"] = harness.File(l.t, dir, "resolv.conf", fmt.Sprintf(
		"search %s.svc.cluster.local svc.cluster.local cluster.local\nnameserver %s\noptions ndots:5\n", p.Metadata.Namespace, gateway))
	c.User, c.Hostname = spec.SecurityContext.RunAsUser, p.Metadata.Name
	return c, nil
}

// directory makes one that root owns and a group can write, as fsGroup does.
func (l *kubelet) directory(name string, group int) string {
	dir := filepath.Join(l.dir, name)
	if os.Mkdir(dir, 0o700) == nil {
		harness.Fine(l.t, os.Chown(dir, 0, group))
		harness.Fine(l.t, os.Chmod(dir, 0o775|os.ModeSetgid))
	}
	return dir
}

// volumes makes or updates the directories of a pod's volumes, by name.
func (l *kubelet) volumes(p pod) (map[string]string, error) {
	dirs, objects := map[string]string{}, "/api/v1/namespaces/"+p.Metadata.Namespace
	l.mu.Lock()
	isRunning := l.pods[p.Metadata.UID].log != nil
	l.mu.Unlock()
	for _, v := range p.Spec.Volumes {
		var object struct {
			Metadata objectMeta
			Data     map[string]string
		}
		var secret struct{ Data map[string][]byte }
		var err error
		name, mode := p.Metadata.UID+"-"+v.Name, os.FileMode(0o644)
		switch {
		case v.ConfigMap.Name != "":
			err = l.Call("GET", objects+"/configmaps/"+v.ConfigMap.Name, nil, &object)
		case isRunning:
			continue
		case v.Secret.SecretName != "":
			err, mode = l.Call("GET", objects+"/secrets/"+v.Secret.SecretName, nil, &secret), v.Secret.DefaultMode|0o040
		case v.PersistentVolumeClaim.ClaimName != "":
			err = l.Call("GET", objects+"/persistentvolumeclaims/"+v.PersistentVolumeClaim.ClaimName, nil, &object)
			name = object.Metadata.UID
		}
		if err != nil {
			return nil, err
		}
		dirs[v.Name] = l.directory(name, p.Spec.SecurityContext.FSGroup)
		files := map[string][]byte{}
		maps.Copy(files, secret.Data)
		for name, text := range object.Data {
			files[name] = []byte(text)
		}
		for name, content := range files {
			path := filepath.Join(dirs[v.Name], name)
			harness.Fine(l.t, os.WriteFile(path+".new", content, mode))
			harness.Fine(l.t, os.Rename(path+".new", path))
		}
	}
	return dirs, nil
}

// exec runs a command with the files, variables and network of a pod, as `kubectl exec` does.
func (l *kubelet) exec(t testing.TB, p pod, command ...string) string {
	t.Helper()
	l.mu.Lock()
	c := l.pods[p.Metadata.UID].container
	l.mu.Unlock()
	return c.run(t, append([]string{c.path(t, command[0])}, command[1:]...)...)
}

// logs is all that these pods have logged.
func (l *kubelet) logs(pods []pod) (text string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, p := range pods {
		text += l.pods[p.Metadata.UID].log.String()
	}
	return text
}

// tails is the end of the log of each pod that a namespace has had.
func (l *kubelet) tails(namespace string) (text string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, p := range l.pods {
		if p.Metadata.Namespace == namespace && p.log != nil {
			text += fmt.Sprintf("\n--- %s, deleted: %t\n%s", p.Metadata.Name, p.isDeleted.Load(), p.log.Tail())
		}
	}
	return text
}
