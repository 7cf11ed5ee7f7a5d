//! Reads and parses files of certificates and keys, and detects changes by their metadata. Every
//! error names its file.

use std::collections::btree_map::{BTreeMap, Entry};
use std::fs;
use std::io;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::anyhow;
use rustls::pki_types::pem::{Error as PemError, PemObject, SectionKind};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls_native_certs::load_native_certs;

use crate::chain::Trusted;
use crate::watched::Event;

/// A PEM text with its name for error messages.
#[derive(Clone, Copy, Debug)]
pub struct Named<'t> {
    /// Where the PEM text came from, usually a file path.
    pub name: &'t str,
    /// The PEM-encoded data.
    pub text: &'t [u8],
}

/// The metadata that shows whether a file was changed or replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stamp {
    size: u64,
    modified: Option<SystemTime>,
    /// The file's device and inode numbers.
    inode: (u64, u64),
    /// The inode's change time (`ctime`), or the modification time on systems other than Unix.
    changed: SystemTime,
}

/// Two changes of a file within this time may get the same modification time.
const MTIME_RESOLUTION: Duration = Duration::from_secs(1);

impl From<&fs::Metadata> for Stamp {
    fn from(meta: &fs::Metadata) -> Stamp {
        let modified = meta.modified().ok();
        #[cfg(unix)]
        let (inode, changed) = {
            use std::os::unix::fs::MetadataExt as _;
            let time = Duration::new(meta.ctime().max(0) as u64, meta.ctime_nsec() as u32);
            ((meta.dev(), meta.ino()), UNIX_EPOCH + time)
        };
        #[cfg(not(unix))]
        let inode = (0, 0);
        #[cfg(not(unix))]
        let changed = modified.unwrap_or(UNIX_EPOCH);
        Stamp { size: meta.len(), modified, inode, changed }
    }
}

impl Stamp {
    /// Reads the file's metadata. Returns `None` if the file is missing or inaccessible.
    pub(crate) fn of(path: &str) -> Option<Stamp> {
        // Lossy: a changed stamp makes the caller read the file, which reports the error.
        fs::metadata(path).ok().as_ref().map(Stamp::from)
    }

    /// Returns whether the file's last change is old enough that another write would change its
    /// timestamps. Two writes within one tick of the file system's clock get the same timestamp.
    pub(crate) fn is_settled(&self) -> bool {
        self.changed.elapsed().is_ok_and(|age| age > MTIME_RESOLUTION + MTIME_RESOLUTION)
    }
}

/// Reads a file of certificates or keys. A pipe, such as `<(command)` in a shell, can be read only
/// once, so the process keeps its contents for later calls.
///
/// # Errors
/// The file cannot be read.
pub fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    /// The contents of pipes, by device and inode.
    static PIPES: Mutex<BTreeMap<(u64, u64), Vec<u8>>> = Mutex::new(BTreeMap::new());
    let metadata = fs::metadata(path)?;
    if metadata.is_file() {
        return fs::read(path);
    }
    let mut pipes = PIPES.lock().unwrap_or_else(PoisonError::into_inner);
    match pipes.entry(Stamp::from(&metadata).inode) {
        Entry::Occupied(known) => Ok(known.get().clone()),
        Entry::Vacant(unknown) => Ok(unknown.insert(fs::read(path)?).clone()),
    }
}

/// Like [`read_file`], with error messages that are worded as in Go.
pub(crate) fn read(path: &str) -> anyhow::Result<Vec<u8>> {
    read_file(Path::new(path)).map_err(|error| {
        let why = match error.kind() {
            io::ErrorKind::NotFound => "no such file or directory".to_owned(),
            io::ErrorKind::PermissionDenied => "permission denied".to_owned(),
            io::ErrorKind::IsADirectory => return anyhow!("read {path}: is a directory"),
            _ => error.to_string(),
        };
        anyhow!("open {path}: {why}")
    })
}

/// All certificates in a PEM text. Fails if there is none.
pub(crate) fn chain(
    Named { name: path, text }: Named<'_>,
) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let found: Vec<CertificateDer<'static>> = CertificateDer::pem_slice_iter(text)
        .collect::<Result<_, _>>()
        .map_err(|why| anyhow!("{path}: {}", broken(&why)))?;
    if !found.is_empty() {
        return Ok(found);
    }
    let why = match kinds(text).as_slice() {
        [] => "tls: failed to find any PEM data in certificate input".to_owned(),
        [kind] if is_key(*kind) => {
            "tls: failed to find certificate PEM data in certificate input, but did find a private \
             key; PEM inputs may have been switched"
                .to_owned()
        }
        skipped => format!(
            "tls: failed to find \"CERTIFICATE\" PEM block in certificate input after skipping PEM \
             blocks of the following types: {skipped:?}"
        ),
    };
    Err(anyhow!("{path}: {why}"))
}

/// Parses the first private key in a PEM text.
pub(crate) fn key(Named { name: path, text }: Named<'_>) -> anyhow::Result<PrivateKeyDer<'static>> {
    PrivateKeyDer::from_pem_slice(text).map_err(|error| {
        let why = match (error, kinds(text).as_slice()) {
            (_, []) if contains(text, b"ENCRYPTED PRIVATE KEY") => {
                "tls: the private key is encrypted, which is not supported".to_owned()
            }
            (PemError::NoItemsFound, []) => {
                "tls: failed to find any PEM data in key input".to_owned()
            }
            (PemError::NoItemsFound, [SectionKind::Certificate, ..]) => {
                "tls: found a certificate rather than a key in the PEM for the private key"
                    .to_owned()
            }
            (error, _) => format!("tls: failed to parse private key: {}", broken(&error)),
        };
        anyhow!("{path}: {why}")
    })
}

/// The trusted certificates in a PEM text.
pub(crate) fn trusted(pem: Named<'_>, tell: &dyn Fn(Event)) -> anyhow::Result<Trusted> {
    if let Some(warning) = pem.skipped_certificates() {
        tell(Event::Warning(warning));
    }
    let mut trusted = Trusted::default();
    for cert in chain(pem)? {
        trusted.add(cert).map_err(|why| anyhow!("{}: {why}", pem.name))?;
    }
    Ok(trusted)
}

/// The system's trusted CAs. Certificates that cannot be parsed are skipped.
pub(crate) fn trusted_by_system() -> Trusted {
    let mut trusted = Trusted::default();
    for cert in load_native_certs().certs {
        let _ = trusted.add(cert);
    }
    trusted
}

/// The types of the recognized PEM blocks in a text.
fn kinds(text: &[u8]) -> Vec<SectionKind> {
    <(SectionKind, Vec<u8>)>::pem_slice_iter(text).map_while(Result::ok).map(|(k, _)| k).collect()
}

fn is_key(kind: SectionKind) -> bool {
    matches!(kind, SectionKind::PrivateKey | SectionKind::RsaPrivateKey | SectionKind::EcPrivateKey)
}

fn contains(text: &[u8], word: &[u8]) -> bool {
    text.windows(word.len()).any(|part| part == word)
}

/// Describes a PEM error without quoting the input, which may be a private key.
fn broken(error: &PemError) -> &'static str {
    match error {
        PemError::MissingSectionEnd { .. } => "a PEM block has no end",
        PemError::IllegalSectionStart { .. } => "a PEM block has a broken first line",
        PemError::Base64Decode(_) => "a PEM block is not base64",
        PemError::SectionTooLarge => "a PEM block is too large",
        PemError::NoItemsFound => "no PEM block of the kind that is needed",
        _ => "it cannot be read as PEM",
    }
}
