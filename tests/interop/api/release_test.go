package api

// The release of etcd that etch stands for: version, flags and API are those of the release that go.mod pins.
// TestMetricFamilies compares the metrics.

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/version"
	_ "go.etcd.io/etcd/server/v3/etcdserver/api/snap/snappb"
	_ "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	_ "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	_ "go.etcd.io/etcd/server/v3/lease/leasepb"
	_ "go.etcd.io/etcd/server/v3/storage/wal/walpb"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"

	"etch.test/interop/harness"
)

var (
	// foreign are packages that are not etcd's: gRPC's, and our own.
	foreign = regexp.MustCompile(`^(etchpb$|grpc\.|google\.)`)
)

// TestReleaseVersion fails where one of the two was moved to another release without the other.
func TestReleaseVersion(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"etcd", "etch"} {
		out := harness.OK[[]byte](t)(exec.Command(harness.Programs[program], "--version").Output())
		first, _, _ := strings.Cut(string(out), "\n")
		if want := "etcd Version: " + version.Version; first != want {
			t.Errorf("%s: %q, and go.mod pins %q: see docs/internals/etcd-release.md", program, first, want)
		}
	}
}

// TestReleaseFlags gives both servers the flags that etcd's help lists. TestDoctorFlags does so with those of older
// releases.
func TestReleaseFlags(t *testing.T) {
	t.Parallel()
	names := harness.HelpFlags(t, "etcd")
	if etcd, etch := harness.RefusedFlags(t, "etcd", names), harness.RefusedFlags(t, "etch", names); !slices.Equal(etcd, etch) {
		t.Errorf("etcd refuses %v, etch %v", etcd, etch)
	}
}

// TestReleaseAPI compares every service, message and enum of the API: the descriptors that etch is built from, and those
// of etcd's own packages.
func TestReleaseAPI(t *testing.T) {
	t.Parallel()
	var set descriptorpb.FileDescriptorSet
	path := filepath.Join("..", "..", "crates", "api", "src", "generated", "descriptors.bin")
	harness.Fine(t, proto.Unmarshal(harness.OK[[]byte](t)(os.ReadFile(path)), &set))
	ours, theirs := map[string]string{}, map[string]string{}
	packages := map[protoreflect.FullName]bool{}
	files, err := protodesc.NewFiles(&set)
	harness.Fine(t, err)
	files.RangeFiles(func(f protoreflect.FileDescriptor) bool {
		if !foreign.MatchString(string(f.Package())) {
			packages[f.Package()] = true
			describe(f, ours)
		}
		return true
	})
	protoregistry.GlobalFiles.RangeFiles(func(f protoreflect.FileDescriptor) bool {
		if packages[f.Package()] {
			describe(f, theirs)
		}
		return true
	})
	if len(theirs) < 400 {
		t.Fatalf("only %d items in etcd's packages", len(theirs))
	}
	for name, what := range theirs {
		if got, has := ours[name]; !has {
			t.Errorf("%s (%s) is missing", name, what)
		} else if got != what {
			t.Errorf("%s is %s, etcd's is %s", name, got, what)
		}
	}
	for name := range ours {
		if _, has := theirs[name]; !has {
			t.Errorf("%s is nothing of etcd's", name)
		}
	}
}

// describe writes down what of a file goes over the wire, by full names.
func describe(f protoreflect.FileDescriptor, into map[string]string) {
	for i := range f.Services().Len() {
		methods := f.Services().Get(i).Methods()
		for j := range methods.Len() {
			m := methods.Get(j)
			into[string(m.FullName())] = fmt.Sprint(m.Input().FullName(), " ", m.IsStreamingClient(), " -> ", m.Output().FullName(), " ", m.IsStreamingServer())
		}
	}
	enums := func(list protoreflect.EnumDescriptors) {
		for i := range list.Len() {
			values := list.Get(i).Values()
			for j := range values.Len() {
				into[string(list.Get(i).FullName())+"."+string(values.Get(j).Name())] = fmt.Sprint(values.Get(j).Number())
			}
		}
	}
	var messages func(protoreflect.MessageDescriptors)
	messages = func(list protoreflect.MessageDescriptors) {
		for i := range list.Len() {
			m := list.Get(i)
			for j := range m.Fields().Len() {
				field := m.Fields().Get(j)
				kind := field.Kind().String()
				if field.Message() != nil {
					kind = string(field.Message().FullName())
				}
				into[string(field.FullName())] = fmt.Sprint(field.Number(), " ", field.Cardinality(), " ", kind)
			}
			enums(m.Enums())
			messages(m.Messages())
		}
	}
	enums(f.Enums())
	messages(f.Messages())
}
