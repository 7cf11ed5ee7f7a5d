package packaging

// An image in a file, read as a runtime reads it: the OCI image format.

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"testing"
	"time"

	"etch.test/interop/harness"
)

// descriptor names a part of an image.
type descriptor struct {
	MediaType   string
	Digest      string
	Size        int
	Platform    platform
	Annotations map[string]string
}

type platform struct {
	Architecture, OS string
}

// imageDefaults are what a container has if it is told nothing else.
type imageDefaults struct {
	User, WorkingDir string
	Env              []string
	Entrypoint, Cmd  []string
	ExposedPorts     map[string]struct{}
}

// image is an image that lies unpacked in a directory.
type image struct {
	platform
	Created time.Time
	Config  imageDefaults
	RootFS  struct {
		Type  string
		Diffs []string `json:"diff_ids"`
	}
	History []struct{ Created time.Time }
	root    string
}

// blobs are the files of an archive, by their paths.
type blobs map[string][]byte

// blob gives what a descriptor names, which must be that.
func (b blobs) blob(t testing.TB, d descriptor) []byte {
	t.Helper()
	content, there := b["blobs/sha256/"+d.Digest[len("sha256:"):]]
	if !there || len(content) != d.Size || digest(content) != d.Digest {
		t.Fatalf("%+v is not in the archive as it says", d)
	}
	return content
}

func digest(content []byte) string { return fmt.Sprintf("sha256:%x", sha256.Sum256(content)) }

// read reads JSON into a value.
func read[T any](t testing.TB, text []byte) (v T) {
	t.Helper()
	harness.Fine(t, json.Unmarshal(text, &v))
	return v
}

// unpackImage reads the only image of an archive.
func unpackImage(t testing.TB, archive string) image {
	t.Helper()
	b := blobs{}
	f := harness.OK[*os.File](t)(os.Open(archive))
	defer f.Close()
	each(t, f, func(h *tar.Header, content io.Reader) {
		if h.Typeflag == tar.TypeReg {
			b[h.Name] = harness.OK[[]byte](t)(io.ReadAll(content))
		}
	})
	if layout := read[struct{ ImageLayoutVersion string }](t, b["oci-layout"]); layout.ImageLayoutVersion != "1.0.0" {
		t.Errorf("layout %+v", layout)
	}
	index := read[struct {
		SchemaVersion int
		Manifests     []descriptor
	}](t, b["index.json"])
	if len(index.Manifests) != 1 || index.SchemaVersion != 2 {
		t.Fatalf("index %+v", index)
	}
	entry := index.Manifests[0]
	manifest := read[struct {
		SchemaVersion int
		Config        descriptor
		Layers        []descriptor
	}](t, b.blob(t, entry))
	i := read[image](t, b.blob(t, manifest.Config))
	if here := (platform{runtime.GOARCH, "linux"}); i.platform != here || entry.Platform != here {
		t.Errorf("the image is for %+v, and for %+v in the index", i.platform, entry.Platform)
	}
	if len(i.RootFS.Diffs) != len(manifest.Layers) || len(i.History) != len(manifest.Layers) || i.Created.IsZero() {
		t.Errorf("%d layers of %+v", len(manifest.Layers), i)
	}
	// Docker reads a list of its own.
	docker := read[[]struct {
		Config   string
		RepoTags []string
		Layers   []string
	}](t, b["manifest.json"])
	if len(docker) != 1 || b[docker[0].Config] == nil || len(docker[0].Layers) != len(manifest.Layers) || docker[0].RepoTags[0] != entry.Annotations["io.containerd.image.name"] {
		t.Errorf("manifest.json has %+v", docker)
	}
	i.root = t.TempDir()
	for n, layer := range manifest.Layers {
		unpacked := harness.OK[[]byte](t)(io.ReadAll(harness.OK[*gzip.Reader](t)(gzip.NewReader(bytes.NewReader(b.blob(t, layer))))))
		if digest(unpacked) != i.RootFS.Diffs[n] {
			t.Errorf("layer %d is not what the configuration says", n)
		}
		unpackLayer(t, unpacked, i.root)
	}
	return i
}

func unpackLayer(t testing.TB, layer []byte, root string) {
	t.Helper()
	each(t, bytes.NewReader(layer), func(h *tar.Header, content io.Reader) {
		path, mode := filepath.Join(root, h.Name), h.FileInfo().Mode()
		switch h.Typeflag {
		case tar.TypeDir:
			harness.Fine(t, os.MkdirAll(path, 0o755))
		case tar.TypeReg:
			harness.Fine(t, os.WriteFile(path, harness.OK[[]byte](t)(io.ReadAll(content)), 0o644))
		case tar.TypeSymlink:
			harness.Fine(t, os.Symlink(h.Linkname, path))
			return
		case tar.TypeLink:
			harness.Fine(t, os.Link(filepath.Join(root, h.Linkname), path))
		default:
			t.Fatalf("%s is of type %c", h.Name, h.Typeflag)
		}
		harness.Fine(t, os.Chmod(path, mode))
	})
}

// each calls f for all entries of a tar archive.
func each(t testing.TB, archive io.Reader, f func(*tar.Header, io.Reader)) {
	t.Helper()
	for r := tar.NewReader(archive); ; {
		h, err := r.Next()
		if errors.Is(err, io.EOF) {
			return
		}
		harness.Fine(t, err)
		f(h, r)
	}
}
