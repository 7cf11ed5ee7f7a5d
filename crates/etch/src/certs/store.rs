//! The CA's directory, which has a subdirectory for each member and user. Files and subdirectories
//! are created atomically.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow, bail};
use etch_gotext::io_error;
use etch_tls::certs_dir::{CA_CERT, CA_KEY, Kind, Paths, has_entry};
use rcgen::KeyPair;

use super::x509::{Authority, Certificate, Subject, random};

/// The record of the names for which certificates were issued. Each line has a name, and the
/// fingerprint of the CA.
pub const ISSUED: &str = "ca.issued";
/// The file with a password for root.
pub const PASSWORD: &str = "password";
/// The member list, for the members' `--auto-join-file`.
pub const MEMBERS: &str = "members";
/// The settings of the members' service, for `/etc/default/etcd`.
pub const SETTINGS: &str = "etcd.env";
const PRIVATE: u32 = 0o600;
const PUBLIC: u32 = 0o644;

/// A CA's directory, locked against other commands.
pub struct Store {
    pub dir: PathBuf,
    pub authority: Authority,
    /// The contents of `ca.crt`, which holds two CA certificates during a CA rotation.
    bundle: String,
    _lock: File,
}

impl Store {
    /// Makes a CA in a directory that is missing or empty.
    pub fn create(dir: &Path) -> Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(failed("mkdir", dir))?;
        let _lock = lock(dir)?;
        if fs::read_dir(dir).map_err(failed("open", dir))?.next().is_some() {
            let advice = "use `etch certs add` if it has your CA, or give another --dir. To start \
                          again with a new CA, move the directory away";
            bail!("{} is not empty: {advice}", dir.display());
        }
        let key = KeyPair::generate()?;
        let password = format!("{:032x}\n", u128::from_le_bytes(random()?));
        write(dir.join(PASSWORD), &password, PRIVATE)?;
        write(dir.join(CA_KEY), &key.serialize_pem(), PRIVATE)?;
        write(dir.join(CA_CERT), &Authority::self_signed(&key)?, PUBLIC)
    }

    /// Reads the CA.
    pub fn open(dir: &Path) -> Result<Self> {
        let advice = |why| anyhow!("{why}; --dir must be the directory of `etch certs create`");
        let _lock = lock(dir).map_err(advice)?;
        let key = read_key(&dir.join(CA_KEY)).map_err(advice)?;
        let path = dir.join(CA_CERT);
        let cert = read_certificates(&path)?.into_iter().find(|cert| cert.has_key(&key));
        let cert =
            cert.ok_or_else(|| anyhow!("{} has no certificate for {CA_KEY}", path.display()))?;
        for warning in etch_tls::skipped_certificates(path.to_str()) {
            // A failure to write to standard error cannot be reported.
            let _ = writeln!(io::stderr(), "Warning: {warning}");
        }
        if !cert.is_current {
            let why = "the CA has expired or is not valid yet; check this machine's clock";
            bail!("{}: {why}", path.display());
        }
        Ok(Self {
            dir: dir.into(),
            authority: Authority { cert, key },
            bundle: read(&path)?,
            _lock,
        })
    }

    /// The files of a member or user of this CA.
    pub fn owner(&self, name: &str) -> Result<Owner> {
        Owner::read(&self.dir.join(name), &Certificate::parse_all(&self.bundle)?)
    }

    /// Makes the directory of a new member or user.
    pub fn add(&self, name: &str, kind: Kind, subject: &Subject, days: Option<i64>) -> Result<()> {
        let key = KeyPair::generate()?;
        let cert = self.authority.issue(kind, subject, &key, days)?;
        let mode = Permissions::from_mode(0o700);
        let mut new = tempfile::Builder::new().permissions(mode).tempdir_in(&self.dir)?;
        let paths = Paths::new(new.path(), kind);
        if kind == Kind::User {
            self.write_endpoints(new.path())?;
        }
        write(&paths.key, &key.serialize_pem(), PRIVATE)?;
        self.write_certificates(&paths, &cert)?;
        let password = self.dir.join(PASSWORD);
        if kind == Kind::Member && has_entry(&password)? && self.members_have_password()? {
            write(new.path().join(PASSWORD), &read(&password)?, PRIVATE)?;
        }
        let dir = self.dir.join(name);
        fs::rename(new.path(), &dir)
            .and_then(|()| sync(&self.dir))
            .map_err(failed("write", &dir))?;
        new.disable_cleanup(true);
        self.record_names().map(drop)
    }

    /// Whether a member has a copy of root's password. The members of that cluster run with a password
    /// file, so a new member needs the file too.
    fn members_have_password(&self) -> Result<bool> {
        for name in names(&self.dir)? {
            if has_entry(&self.dir.join(name).join(PASSWORD))? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Adds the existing members and users to [`ISSUED`]. Returns all names that have got a certificate
    /// from a CA that is still trusted.
    pub fn record_names(&self) -> Result<BTreeSet<String>> {
        let path = self.dir.join(ISSUED);
        let before = if has_entry(&path)? { read(&path)? } else { String::new() };
        let mut lines: BTreeSet<String> = before.lines().map(|it| it.trim().to_owned()).collect();
        let cas = Certificate::parse_all(&self.bundle)?;
        for name in names(&self.dir)? {
            // Lossy: a command that needs this directory reports why it cannot be read.
            let Ok(Owner { cert, .. }) = Owner::read(&self.dir.join(&name), &cas) else { continue };
            let issuers = cas.iter().filter(|ca| cert.names_issuer(ca));
            lines.extend(issuers.map(|ca| format!("{name} {}", ca.fingerprint())));
        }
        let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
        if text != before {
            write(&path, &text, PUBLIC)?;
        }
        let trusted: Vec<_> = cas.iter().map(Certificate::fingerprint).collect();
        let entries = lines.iter().filter_map(|line| line.rsplit_once(' '));
        let valid = entries.filter(|(_, ca)| trusted.iter().any(|it| it == ca));
        Ok(valid.map(|(name, _)| name.to_owned()).collect())
    }

    /// Writes the member list and the settings of the members' service.
    ///
    /// The files are not in the members' directories, because operators copy those directories
    /// again later, and an outdated list would then remove members from the cluster.
    pub fn write_settings(&self, members: &[(String, String)]) -> Result<()> {
        let entries: Vec<_> = members.iter().map(|(name, url)| format!("{name}={url}\n")).collect();
        write(self.dir.join(MEMBERS), &entries.concat(), PUBLIC)?;
        write(self.dir.join(SETTINGS), include_str!("etcd.env"), PUBLIC)
    }

    /// Writes the client URLs that the listed members have with [`SETTINGS`] into a user's directory.
    /// Without a member list, the URLs are not known.
    fn write_endpoints(&self, user_dir: &Path) -> Result<()> {
        let list = self.dir.join(MEMBERS);
        match fs::metadata(&list) {
            Ok(metadata) if metadata.is_file() => {}
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(failed("stat", &list)(e)),
            _ => return Ok(()),
        }
        let members = etch_config::read_member_list("the member list", &list.to_string_lossy())?;
        let hosts = members.entries().iter().filter_map(|entry| entry.url.rsplit_once(':'));
        let urls: String = hosts.map(|(host, _)| format!("{host}:2379\n")).collect();
        write(user_dir.join(etch_tls::certs_dir::ENDPOINTS), &urls, PUBLIC)
    }

    /// Writes the certificate of a member or user, and a copy of the CA bundle next to it.
    pub fn write_certificates(&self, paths: &Paths, cert: &str) -> Result<()> {
        write(&paths.ca, &self.bundle, PUBLIC)?;
        write(&paths.cert, cert, PUBLIC)
    }
}

/// The files of a member or user.
pub struct Owner {
    pub kind: Kind,
    pub paths: Paths,
    pub cert: Certificate,
    pub key: KeyPair,
}

impl Owner {
    /// Reads the certificate and key in `dir`. Checks that the key matches the certificate, and
    /// that the certificate names one of `cas` as its issuer.
    pub fn read(dir: &Path, cas: &[Certificate]) -> Result<Self> {
        let (kind, paths) = Paths::find(dir, &[Kind::Member, Kind::User])?;
        let cert = read_certificates(paths.cert.as_ref())?.swap_remove(0);
        let key = read_key(paths.key.as_ref())?;
        if !cert.has_key(&key) {
            bail!("{} is not the key of {}", paths.key, paths.cert);
        }
        if !cas.iter().any(|ca| cert.names_issuer(ca)) {
            bail!("{} is from another CA", paths.cert);
        }
        Ok(Self { kind, paths, cert, key })
    }
}

/// The names of the members and users below a CA's directory, sorted.
pub fn names(dir: &Path) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed("open", dir))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') || name == "lost+found" {
            continue;
        }
        match fs::metadata(dir.join(&name)) {
            Ok(metadata) if metadata.is_dir() => names.push(name),
            // Only a command that needs this entry fails, when it reads the entry.
            Err(e) if e.kind() != io::ErrorKind::NotFound => names.push(name),
            _ => {}
        }
    }
    names.sort();
    Ok(names)
}

/// Reads all certificates in a PEM file. Fails if there are none.
pub fn read_certificates(path: &Path) -> Result<Vec<Certificate>> {
    Certificate::parse_all(&read(path)?).map_err(|why| anyhow!("{}: {why}", path.display()))
}

fn read_key(path: &Path) -> Result<KeyPair> {
    let block = etch_tls::first_block(read(path)?.as_bytes());
    let key = block.and_then(|(_, der)| Ok(KeyPair::try_from(der.as_slice())?));
    key.map_err(|why| anyhow!("{}: {why}", path.display()))
}

fn read(path: &Path) -> Result<String> {
    let text = fs::read_to_string(path).map_err(failed("open", path))?;
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

fn write(path: impl AsRef<Path>, text: &str, mode: u32) -> Result<()> {
    let path = path.as_ref();
    let dir = path.parent().unwrap_or(path);
    let replace = || {
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        file.as_file().set_permissions(Permissions::from_mode(mode))?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        sync(dir)
    };
    replace().map_err(failed("write", path))
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

fn lock(dir: &Path) -> Result<File> {
    let file = File::open(dir).map_err(failed("open", dir))?;
    // Errors are ignored because NFS cannot lock a directory.
    let _ = file.lock();
    Ok(file)
}

fn failed(action: &'static str, path: &Path) -> impl Fn(io::Error) -> anyhow::Error {
    move |error| anyhow!(io_error(action, path, &error))
}
