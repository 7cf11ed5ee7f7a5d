//! The container image that takes the place of etcd's: the same paths, command, ports and
//! variables, and the same files around the programs.
//!
//! An image is a list of layers (packed tar archives), a configuration, and a manifest that names both by their digests:
//! the OCI image format.
//!
//! The three programs are hard links. Unpacked they are plain files, which `docker cp`, `COPY
//! --from` and mounted images copy one by one. With three copies, the image would be larger than
//! etcd's.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::anyhow;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::elf::{self, Elf};
use super::program::Program;
use super::release::entries;
use super::{Licenses, Run, VERSION, read};
use crate::archive::Tar;

/// The names of the binary in the image. The first is the file and the others are hard links. Only
/// the file can be extracted from the layer on its own, so `etcdctl`, which users most often
/// extract, comes first.
const PROGRAMS: [&str; 6] = ["etcdctl", "etcd", "etcdutl", "etchctl", "etch", "etchutl"];

/// The image's `/etc/passwd`, with the same user names as etcd's image.
const PASSWD: &str = "root:x:0:0:root:/root:/sbin/nologin\n\
    nobody:x:65534:65534:nobody:/nonexistent:/sbin/nologin\n\
    nonroot:x:65532:65532:nonroot:/nonexistent:/sbin/nologin\n";
const GROUP: &str = "root:x:0:\nnobody:x:65534:\nnonroot:x:65532:\n";

/// The image's `/etc/hosts`, needed because the server listens on `localhost` by default. Most
/// container runtimes replace this file.
const HOSTS: &str = "127.0.0.1 localhost\n::1 localhost\n";

/// The licences that `packaging/NOTICE` names for an image without a shell: of etch, glibc and the CA bundle.
const LICENSES: &str = "Apache-2.0 AND LGPL-2.1-or-later AND CDLA-Permissive-2.0";

/// The repository name of an image that is loaded from a file. It refers to no remote registry.
const REPOSITORY: &str = "localhost/etch";

/// The inputs that all images of one build share.
pub struct Images<'a> {
    pub run: &'a Run<'a>,
    pub program: &'a Program,
    pub licenses: &'a Licenses,
    /// The BusyBox binary for the additional `-shell` image.
    pub busybox: Option<Busybox>,
}

impl Images<'_> {
    /// Writes each image as a tar archive, and all images together as an OCI layout directory.
    pub fn write(&self, out: &Path, name: &str) -> anyhow::Result<()> {
        let mut layers = vec![self.programs()?];
        let mut images = vec![self.image(&layers, "")];
        if let Some(busybox) = &self.busybox {
            layers.push(self.shell(busybox)?);
            images.push(self.image(&layers, "-shell"));
        }
        for image in &images {
            let archive = self.archive(image, &layers)?;
            super::write(&out.join(format!("{name}-image{}.tar", image.suffix)), &archive)?;
        }
        let dir = out.join(format!("{name}-image"));
        // An earlier build may have left blobs there.
        let _ = fs::remove_dir_all(&dir);
        for (path, bytes) in files(&images, &layers) {
            let path = dir.join(path);
            path.parent()
                .map_or(Ok(()), fs::create_dir_all)
                .and_then(|()| fs::write(&path, bytes))
                .map_err(|e| anyhow!("{}: {e}", path.display()))?;
        }
        println!("{}", dir.display());
        Ok(())
    }

    fn programs(&self) -> io::Result<Layer> {
        let mut tar = Tar::new(self.run.time);
        tar.file("etc/group", 0o644, GROUP.as_bytes())?;
        tar.file("etc/hosts", 0o644, HOSTS.as_bytes())?;
        tar.file("etc/passwd", 0o644, PASSWD.as_bytes())?;
        tar.file("etc/ssl/certs/ca-certificates.crt", 0o644, authorities().as_bytes())?;
        tar.dir("root/", 0o700)?;
        tar.dir("tmp/", 0o1777)?;
        let [file, names @ ..] = PROGRAMS.map(|name| format!("usr/local/bin/{name}"));
        tar.file(&file, 0o755, &self.program.bytes)?;
        for name in names {
            tar.hard_link(&name, 0o755, &file)?;
        }
        for (name, text) in self.licenses {
            tar.file(&format!("usr/share/doc/etch/{name}"), 0o644, text)?;
        }
        tar.dir("var/etcd/", 0o755)?;
        // The working directory is world-writable, so that a server without `--data-dir` can create
        // its data directory as any user.
        tar.dir("var/lib/etcd/", 0o1777)?;
        self.layer(tar, "etcd, etcdctl and etcdutl")
    }

    fn shell(&self, busybox: &Busybox) -> io::Result<Layer> {
        let mut tar = Tar::new(self.run.time);
        tar.file("bin/busybox", 0o755, &busybox.bytes)?;
        for name in &busybox.names {
            tar.symlink(&format!("bin/{name}"), "busybox")?;
        }
        self.layer(tar, "a shell")
    }

    fn layer(&self, tar: Tar, made_by: &'static str) -> io::Result<Layer> {
        let archive = tar.finish()?;
        let blob = Blob::new(self.run.packer.borrow_mut().pack(&archive)?);
        Ok(Layer { blob, content: digest(&archive.bytes), made_by })
    }

    /// The image of these layers.
    fn image(&self, layers: &[Layer], suffix: &'static str) -> Image {
        let created = rfc3339(self.run.time);
        let history = layers.iter().map(|l| json!({"created": created, "created_by": l.made_by}));
        let digests = layers.iter().map(|layer| &layer.content);
        let licenses =
            if suffix.is_empty() { LICENSES } else { &format!("{LICENSES} AND GPL-2.0-only") };
        let labels = json!({
            "org.opencontainers.image.created": created,
            "org.opencontainers.image.description": "A key-value store compatible with etcd",
            "org.opencontainers.image.licenses": licenses,
            "org.opencontainers.image.title": "etch",
            "org.opencontainers.image.version": VERSION,
        });
        let config = Blob::json(&json!({
            "architecture": self.program.elf.processor.go,
            "os": "linux",
            "created": created,
            "config": {
                "User": "0",
                "ExposedPorts": {"2379/tcp": {}, "2380/tcp": {}},
                "Env": [
                    "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
                    "SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt",
                ],
                "Cmd": ["/usr/local/bin/etcd"],
                "WorkingDir": "/var/lib/etcd/",
                "Labels": labels,
            },
            "rootfs": {"type": "layers", "diff_ids": digests.collect::<Vec<_>>()},
            "history": history.collect::<Vec<_>>(),
        }));
        let manifest = Blob::json(&json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST,
            "config": config.descriptor("application/vnd.oci.image.config.v1+json"),
            "layers": layers.iter().map(|l| l.blob.descriptor(LAYER)).collect::<Vec<_>>(),
            "annotations": labels,
        }));
        let tag = format!("{VERSION}{suffix}");
        let mut entry = manifest.descriptor(MANIFEST);
        entry["platform"] = json!({"architecture": self.program.elf.processor.go, "os": "linux"});
        entry["annotations"] = json!({
            "io.containerd.image.name": format!("{REPOSITORY}:{tag}"),
            TAG: tag,
        });
        Image { suffix, tag, layers: layers.len(), config, manifest, entry }
    }

    /// Packs one image as a tar archive, with the additional `manifest.json` that `docker load`
    /// reads.
    fn archive(&self, image: &Image, layers: &[Layer]) -> io::Result<Vec<u8>> {
        let layers = &layers[..image.layers];
        let list = json!([{
            "Config": image.config.path(),
            "RepoTags": [format!("{REPOSITORY}:{}", image.tag)],
            "Layers": layers.iter().map(|layer| layer.blob.path()).collect::<Vec<_>>(),
        }]);
        let mut tar = Tar::new(self.run.time);
        for (path, bytes) in files(std::slice::from_ref(image), layers) {
            tar.file(&path, 0o644, &bytes)?;
        }
        tar.file("manifest.json", 0o644, list.to_string().as_bytes())?;
        Ok(tar.finish()?.bytes)
    }
}

/// Merges OCI layout directories into one archive, in which each tag is a multi-architecture index.
pub fn merge(layouts: &[PathBuf], time: u64) -> anyhow::Result<Vec<u8>> {
    let mut files = BTreeMap::new();
    let mut tags = BTreeMap::<String, (Value, Vec<Value>)>::new();
    for layout in layouts {
        for (name, path) in entries(&layout.join("blobs/sha256"))? {
            files.insert(format!("blobs/sha256/{name}"), read(&path)?);
        }
        files.insert("oci-layout".into(), read(&layout.join("oci-layout"))?);
        let mut index: Value = serde_json::from_slice(&read(&layout.join("index.json"))?)?;
        for entry in
            index["manifests"].as_array_mut().into_iter().flatten().filter_map(Value::as_object_mut)
        {
            let names = entry.remove("annotations").unwrap_or_default();
            let tag = tags.entry(names[TAG].to_string()).or_insert((names, Vec::new()));
            tag.1.push(entry.clone().into());
        }
    }
    let mut tagged = Vec::new();
    for (names, manifests) in tags.into_values() {
        let blob = Blob::json(&index(manifests));
        let mut entry = blob.descriptor(INDEX);
        entry["annotations"] = names;
        tagged.push(entry);
        files.insert(blob.path(), blob.bytes);
    }
    files.insert("index.json".into(), index(tagged).to_string().into_bytes());
    let mut tar = Tar::new(time);
    for (path, bytes) in &files {
        tar.file(path, 0o644, bytes)?;
    }
    Ok(tar.finish()?.bytes)
}

fn index(manifests: Vec<Value>) -> Value {
    json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": manifests})
}

const TAG: &str = "org.opencontainers.image.ref.name";
const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const LAYER: &str = "application/vnd.oci.image.layer.v1.tar+gzip";

/// One image, which consists of a configuration and the first `layers` layers of the build.
struct Image {
    /// The part of the tag after the version, such as `-shell`.
    suffix: &'static str,
    tag: String,
    layers: usize,
    config: Blob,
    manifest: Blob,
    /// The image's descriptor in `index.json`.
    entry: Value,
}

/// Returns the relative paths and contents of the files in an OCI layout with these images.
fn files<'a>(images: &'a [Image], layers: &'a [Layer]) -> Vec<(String, Cow<'a, [u8]>)> {
    let index = index(images.iter().map(|image| image.entry.clone()).collect());
    let version = json!({"imageLayoutVersion": "1.0.0"});
    let blobs = images.iter().flat_map(|image| [&image.config, &image.manifest]);
    let blobs = blobs.chain(layers.iter().map(|layer| &layer.blob));
    let mut files: Vec<_> = blobs.map(|blob| (blob.path(), Cow::from(&blob.bytes))).collect();
    files.sort();
    files.push(("index.json".to_owned(), index.to_string().into_bytes().into()));
    files.push(("oci-layout".to_owned(), version.to_string().into_bytes().into()));
    files
}

/// A compressed image layer, and the digest of its uncompressed contents.
struct Layer {
    blob: Blob,
    content: String,
    made_by: &'static str,
}

/// Bytes that are named by their digest.
struct Blob {
    digest: String,
    bytes: Vec<u8>,
}

impl Blob {
    fn new(bytes: Vec<u8>) -> Self {
        Self { digest: digest(&bytes), bytes }
    }

    fn json(value: &Value) -> Self {
        Self::new(value.to_string().into_bytes())
    }

    fn path(&self) -> String {
        format!("blobs/{}", self.digest.replace(':', "/"))
    }

    fn descriptor(&self, kind: &str) -> Value {
        json!({"mediaType": kind, "digest": self.digest, "size": self.bytes.len()})
    }
}

pub fn digest(bytes: &[u8]) -> String {
    let mut text = "sha256:".to_owned();
    for byte in Sha256::digest(bytes) {
        let _ = write!(text, "{byte:02x}");
    }
    text
}

/// Returns Mozilla's root certificates as PEM, for clients that have no CA configured.
fn authorities() -> String {
    let roots = webpki_root_certs::TLS_SERVER_ROOT_CERTS.iter();
    roots.map(|root| pem::encode(&pem::Pem::new("CERTIFICATE", root.to_vec()))).collect()
}

/// Formats seconds since 1970 as an RFC 3339 timestamp.
fn rfc3339(time: u64) -> String {
    let time = i64::try_from(time).ok().and_then(|t| OffsetDateTime::from_unix_timestamp(t).ok());
    time.and_then(|time| time.format(&Rfc3339).ok()).unwrap_or_default()
}

/// The BusyBox binary for the image with a shell.
pub struct Busybox {
    bytes: Vec<u8>,
    /// The names of the BusyBox applets.
    names: Vec<String>,
}

impl Busybox {
    /// Reads a BusyBox binary, and checks that it is static and has the same architecture as
    /// `beside`.
    pub fn read(path: &Path, beside: &Elf) -> anyhow::Result<Self> {
        let wrong = |why: &str| anyhow!("{}: {why}", path.display());
        let bytes = read(path)?;
        let elf = elf::read(&bytes).map_err(|why| wrong(&why.to_string()))?;
        if elf.loader.is_some() {
            return Err(wrong(
                "needs shared libraries; that of Debian's package busybox-static does not",
            ));
        }
        if elf.processor != beside.processor {
            return Err(wrong(&format!(
                "is for {}, not {}",
                elf.processor.go, beside.processor.go
            )));
        }
        let names = names(&bytes).ok_or_else(|| wrong("is no BusyBox with a shell"))?;
        Ok(Self { bytes, names })
    }
}

/// Extracts the applet names from a BusyBox binary, which stores them as a sorted list of
/// NUL-terminated strings that ends with another NUL. Running BusyBox to list them would fail for a
/// foreign architecture.
fn names(busybox: &[u8]) -> Option<Vec<String>> {
    let first = b"\0[\0[[\0";
    let at = busybox.windows(first.len()).position(|bytes| bytes == first)? + 1;
    let names = busybox[at..].split(|byte| *byte == 0).take_while(|name| !name.is_empty());
    let names = names.map(|name| String::from_utf8_lossy(name).into_owned());
    let names: Vec<String> = names.filter(|name| name != "busybox").collect();
    names.iter().any(|name| name == "sh").then_some(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busybox_is_asked_nothing_for_its_names() {
        let list = b"text\0[\0[[\0ash\0busybox\0cat\0sh\0\0other\0";
        assert_eq!(names(list).expect("a list"), ["[", "[[", "ash", "cat", "sh"]);
        assert_eq!(names(b"\0[\0[[\0cat\0\0"), None, "without a shell it is of no use");
        assert_eq!(names(b"/bin/sh\0sh\0\0"), None);
    }

    #[test]
    fn a_tag_has_the_images_of_all_processors() {
        let temp = tempfile::tempdir().expect("a directory");
        let layouts = ["amd64", "arm64"].map(|processor| {
            let layout = temp.path().join(processor);
            let manifest = Blob::new(processor.into());
            let mut entry = manifest.descriptor(MANIFEST);
            (entry["platform"], entry["annotations"]) =
                (json!({"architecture": processor}), json!({TAG: "1.0"}));
            fs::create_dir_all(layout.join("blobs/sha256")).expect("made");
            for (path, text) in [
                (manifest.path(), processor.into()),
                ("oci-layout".into(), String::new()),
                ("index.json".into(), index(vec![entry]).to_string()),
            ] {
                fs::write(layout.join(path), text).expect("written");
            }
            layout
        });
        fs::write(temp.path().join("all.tar"), merge(&layouts, 0).expect("merged"))
            .expect("written");
        let file = |path: &str| {
            let mut tar = std::process::Command::new("tar");
            super::super::command_output(
                tar.args(["-xOf", "all.tar", path]).current_dir(temp.path()),
            )
            .expect(path)
        };
        let blob = |entry: &Value| {
            file(&format!("blobs/{}", entry["digest"].as_str().expect("text").replace(':', "/")))
        };
        let top: Value = serde_json::from_str(&file("index.json")).expect("JSON");
        assert_eq!(
            (&top["manifests"][0]["annotations"][TAG], top["manifests"].get(1)),
            (&json!("1.0"), None)
        );
        let tagged: Value = serde_json::from_str(&blob(&top["manifests"][0])).expect("JSON");
        for (at, processor) in ["amd64", "arm64"].into_iter().enumerate() {
            assert_eq!(tagged["manifests"][at]["platform"]["architecture"], processor);
            assert_eq!(blob(&tagged["manifests"][at]), processor);
        }
    }

    #[test]
    fn times_are_written_for_people() {
        assert_eq!(rfc3339(0), "1970-01-01T00:00:00Z");
        assert_eq!(rfc3339(1_709_210_096), "2024-02-29T12:34:56Z");
    }
}
