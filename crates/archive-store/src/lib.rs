//! Opens an archive in a directory or an S3 bucket, as the `--archive-*` flags specify. Used by the
//! server and by `etch archive`.

#![forbid(unsafe_code)]

mod bucket;
mod directory;
mod guarded;
mod http_client;
mod refusal;
mod retry;
mod s3;

use std::sync::Arc;
use std::{env, fs};

use anyhow::{anyhow, bail};
use etch_archive::{Archive, Codec, FileStore, Store};
pub use etch_config::StoreFlags as Flags;
use etch_gotext::os_error_text;
use tokio::sync::watch;

use self::bucket::Bucket;
use self::directory::Directory;
use self::guarded::Guarded;
use self::retry::Retry;

/// The validated settings needed to open an archive: its location, credentials and encryption keys.
#[derive(Clone)]
pub struct Access {
    location: Location,
    codec: Codec,
    is_read_only: bool,
}

#[derive(Clone)]
enum Location {
    Directory(Directory),
    Bucket(Box<Bucket>),
}

/// A cancellation token for running and future S3 requests. Clones share the same state.
#[derive(Clone, Default)]
pub struct Cancel(watch::Sender<bool>);

impl Cancel {
    /// Cancels all running and future requests.
    pub fn cancel(&self) {
        self.0.send_replace(true);
    }

    /// Returns whether [`Self::cancel`] has been called.
    pub fn is_canceled(&self) -> bool {
        *self.0.borrow()
    }

    /// Runs `work`; `None` if it is canceled first.
    pub async fn unless_canceled<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut canceled = self.0.subscribe();
        tokio::select! {
            biased;
            _ = canceled.wait_for(|is_canceled| *is_canceled) => None,
            done = work => Some(done),
        }
    }
}

impl Access {
    /// Validates the flags, and reads the key file and the `AWS_*` environment variables. Sends no
    /// request. An error names the invalid flag or variable.
    pub fn new(flags: &Flags) -> anyhow::Result<Self> {
        let mut variables = Vec::new();
        for (name, value) in env::vars_os() {
            let Ok(name) = name.into_string() else { continue };
            match value.into_string() {
                Ok(value) => variables.push((name, value)),
                Err(_) if name.starts_with("AWS_") && flags.url.starts_with("s3:") => {
                    bail!("{name} is not valid UTF-8")
                }
                Err(_) => {}
            }
        }
        Self::with_variables(flags, &variables)
    }

    /// Like [`Self::new`], with these variables instead of the environment of the process.
    pub fn with_variables(flags: &Flags, variables: &[(String, String)]) -> anyhow::Result<Self> {
        if flags.url.contains(char::is_control) {
            bail!("--archive-url has a line break or another control character");
        }
        let location = match flags.url.split_once("://") {
            Some(("file", path)) if path.starts_with('/') => {
                let Ok(path) = percent_encoding::percent_decode_str(path).decode_utf8() else {
                    bail!("the path in --archive-url is not valid UTF-8");
                };
                Location::Directory(Directory::new(path.as_ref().into()))
            }
            Some(("s3", place)) => {
                Location::Bucket(Box::new(Bucket::new(place, flags, variables)?))
            }
            // The error does not quote the URL, which may contain a password.
            _ => bail!("--archive-url must be s3://BUCKET/PREFIX or file:///DIRECTORY"),
        };
        let codec = match (flags.key_file.as_str(), flags.is_unencrypted) {
            ("", true) => Codec::unencrypted(),
            ("", false) => {
                bail!(
                    "the archive has every secret that was ever stored: give --archive-key-file with a key from \
                            age-keygen, or else --archive-unencrypted"
                );
            }
            (_, true) => {
                bail!("--archive-key-file and --archive-unencrypted exclude each other");
            }
            (path, false) => {
                let text = fs::read_to_string(path).map_err(|why| anyhow!(os_error_text(&why)));
                text.and_then(|text| Codec::parse(&text))
                    .map_err(|why| anyhow!("--archive-key-file: {path}: {why}"))?
            }
        };
        Ok(Self { location, codec, is_read_only: flags.is_read_only })
    }

    /// Opens the archive for use on the current thread. Calls block, so the thread must not belong
    /// to an async runtime.
    pub fn open(&self, cancel: &Cancel) -> anyhow::Result<Archive> {
        self.open_with(cancel, Retry::new(None))
    }

    /// Like [`Self::open`], but retries S3 requests for up to 10 minutes after transient errors.
    /// Use it for long operations that an error would force to start over. `report` periodically
    /// receives a message about the retries.
    pub fn open_retrying(
        &self,
        cancel: &Cancel,
        report: impl Fn(&str) + 'static,
    ) -> anyhow::Result<Archive> {
        self.open_with(cancel, Retry::new(Some(Box::new(report))))
    }

    fn open_with(&self, cancel: &Cancel, retry: Retry) -> anyhow::Result<Archive> {
        let (store, directory): (Box<dyn Store>, _) = match &self.location {
            Location::Directory(dir) => {
                let store = FileStore::new(Arc::new(dir.clone()), &dir.root, fastrand::u64(..));
                (Box::new(store), Some(dir.clone()))
            }
            Location::Bucket(bucket) => (Box::new(s3::S3::new(bucket, cancel, retry)?), None),
        };
        let store = Guarded { store, is_read_only: self.is_read_only, directory };
        Ok(Archive::new(Box::new(store), self.codec.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(flags: Flags, variables: &[&str]) -> anyhow::Result<()> {
        let variables: Vec<_> =
            variables.iter().map(|name| (name.to_string(), "x".to_owned())).collect();
        Access::with_variables(&flags, &variables).map(drop)
    }

    fn plain(url: &str) -> Flags {
        Flags { url: url.into(), is_unencrypted: true, ..Flags::default() }
    }

    #[test]
    fn without_the_flag_no_credentials_are_accepted_that_need_a_metadata_address() {
        for variables in [
            &[][..],
            &["AWS_ACCESS_KEY_ID"],
            &["AWS_ROLE_ARN"],
            &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
            &["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"],
        ] {
            let why = check(plain("s3://bucket"), variables).unwrap_err().to_string();
            assert!(why.contains("--archive-instance-credentials"), "{variables:?}: {why}");
        }
        check(plain("s3://bucket/a/b/"), &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]).unwrap();
    }

    #[test]
    fn an_escaped_path_must_be_utf_8() {
        check(plain("file:///%E6%95%B0"), &[]).unwrap();
        let why = check(plain("file:///%CA%FD"), &[]).unwrap_err().to_string();
        assert!(why.contains("not valid UTF-8"), "{why}");
    }

    #[test]
    fn a_variable_that_no_request_can_have_is_named() {
        for (name, value) in [
            ("AWS_ACCESS_KEY_ID", "secret\nb"),
            ("AWS_SESSION_TOKEN", "secret\rb"),
            ("AWS_REGION", "eu west"),
            ("AWS_ENDPOINT_URL", "http://127.0.0.1:99999"),
            ("AWS_ENDPOINT_URL_S3", "http://127.0.0.999"),
        ] {
            let variables =
                [("AWS_ACCESS_KEY_ID", "x"), ("AWS_SECRET_ACCESS_KEY", "x"), (name, value)];
            let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
            let why = Access::with_variables(&plain("s3://bucket"), &variables)
                .map(drop)
                .unwrap_err()
                .to_string();
            assert!(why.starts_with(name) && !why.contains("secret"), "{why}");
        }
    }

    #[test]
    fn a_key_for_server_side_encryption_is_never_ignored() {
        for (key, kind, is_accepted) in [
            ("AWS_SSE_KMS_KEY_ID", "", false),
            ("AWS_SSE_KMS_KEY_ID", "AES256", false),
            ("AWS_SSE_KMS_KEY_ID", "aws:kms", true),
            ("AWS_SSE_KMS_KEY_ID", "aws:kms:dsse", true),
            ("AWS_SSE_CUSTOMER_KEY_BASE64", "", false),
            ("AWS_SSE_CUSTOMER_KEY_BASE64", "sse-c", true),
        ] {
            let variables = [
                ("AWS_ACCESS_KEY_ID", "x"),
                ("AWS_SECRET_ACCESS_KEY", "x"),
                ("AWS_ENDPOINT_URL", "http://127.0.0.1:1"),
                ("AWS_SERVER_SIDE_ENCRYPTION", kind),
                (key, "eA=="),
            ];
            let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
            match Access::with_variables(&plain("s3://bucket"), &variables) {
                Ok(_) => assert!(is_accepted, "{key} with {kind:?}"),
                Err(why) => assert!(!is_accepted && why.to_string().starts_with(key), "{why}"),
            }
        }
    }

    #[test]
    fn bad_flags_are_named() {
        let keys = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];
        for url in [
            "",
            "/dir",
            "file://dir",
            "https://a/b",
            "s3://",
            "s3://id:secret@bucket",
            "s3://bucket/a/../b",
            "s3://bucket/a?region=eu-west-1",
            "file:///dir\n",
        ] {
            let why = check(plain(url), &keys).unwrap_err().to_string();
            assert!(why.starts_with("--archive-url") && !why.contains("secret"), "{url}: {why}");
        }
        let with_key = |key_file: &str, is_unencrypted| Flags {
            key_file: key_file.into(),
            is_unencrypted,
            ..plain("file:///a")
        };
        for flags in
            [with_key("", false), with_key("/dev/null", false), with_key("/dev/null", true)]
        {
            assert!(check(flags, &[]).unwrap_err().to_string().contains("--archive-key-file"));
        }
    }
}
