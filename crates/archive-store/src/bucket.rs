//! Builds the settings of an S3 bucket from its URL and the `AWS_*` environment variables.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use etch_gotext::os_error_text;
use etch_tls::{Named, Trust};
use object_store::RetryConfig;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::path::Path;
use object_store::signer::Url;

use crate::Flags;
use crate::http_client::Connector;

/// The client settings for an S3 bucket, and the archive's prefix within the bucket.
#[derive(Clone)]
pub(crate) struct Bucket {
    builder: AmazonS3Builder,
    /// The prefix of all object names. It is empty or ends with `/`.
    pub prefix: String,
    pub is_conditional: bool,
}

impl Bucket {
    /// Validates the settings for a bucket. `place` is the part of the URL after `s3://`.
    pub fn new(place: &str, flags: &Flags, variables: &[(String, String)]) -> anyhow::Result<Self> {
        let (name, prefix) = place.split_once('/').unwrap_or((place, ""));
        if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
        {
            bail!(
                "--archive-url must name a bucket after s3://; the endpoint and the keys are in AWS_* variables"
            );
        }
        if prefix.contains('?') {
            bail!(
                "--archive-url takes no options after ?: the region and the endpoint are in AWS_* variables. If the \
                        prefix has a ?, write %3F"
            );
        }
        let prefix = Path::parse(prefix.replace("%3F", "?"));
        let prefix = prefix.map_err(|why| anyhow!("--archive-url: {why}"))?.to_string();
        let mut builder = AmazonS3Builder::new();
        let mut authorities = None;
        // Trim the values, because a Kubernetes Secret created with `echo` ends with a newline.
        let variables = variables.iter().map(|(name, value)| (name, value.trim()));
        for (name, value) in
            variables.filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty())
        {
            if let Ok(key) = name.to_ascii_lowercase().parse() {
                check_value(key, value).map_err(|why| anyhow!("{name} {why}"))?;
                builder = builder.with_config(key, value);
            } else if name == "AWS_CA_BUNDLE" {
                let text = fs::read(value)
                    .map_err(|why| anyhow!("{name}: {value}: {}", os_error_text(&why)))?;
                authorities = Some((value, text));
            }
        }
        check_credentials(&builder, flags)?;
        check_encryption(&builder)?;
        let trust = authorities
            .as_ref()
            .map_or(Trust::System, |(name, text)| Trust::Only(Named { name, text }));
        let tls = etch_tls::Client { identity: None, trust }
            .load()
            .map_err(|why| anyhow!("AWS_CA_BUNDLE: {why}"))?;
        // Retry only briefly here. Members, and the `retry` module for the tools, report the
        // failure and retry with their own backoff.
        let retry = RetryConfig {
            max_retries: 3,
            retry_timeout: Duration::from_secs(10),
            ..RetryConfig::default()
        };
        let builder = builder
            .with_bucket_name(name)
            .with_allow_http(true)
            .with_retry(retry)
            .with_http_connector(Connector(Arc::new(tls)));
        let prefix = if prefix.is_empty() { prefix } else { prefix + "/" };
        let bucket = Self { builder, prefix, is_conditional: !flags.is_single_writer };
        bucket.client().map(|_| bucket)
    }

    /// Returns a copy with `key` set to `value`, or `None` if `key` already has that value.
    pub fn with(&self, key: Key, value: &str) -> Option<Self> {
        let is_new = self.builder.get_config_value(&key).as_deref() != Some(value);
        is_new
            .then(|| Self { builder: self.builder.clone().with_config(key, value), ..self.clone() })
    }

    /// Builds an S3 client with its own connections.
    pub fn client(&self) -> anyhow::Result<AmazonS3> {
        self.builder.clone().build().map_err(|why| anyhow!("the AWS_* variables: {why}"))
    }
}

/// Rejects a value that is not valid in a URL or header, because `object_store` would panic on it.
fn check_value(key: Key, value: &str) -> Result<(), &'static str> {
    let is_url = |url: &str| {
        url.parse::<http::Uri>().is_ok_and(|url| matches!(url.scheme_str(), Some("http" | "https")))
            && Url::parse(url).is_ok()
    };
    match key {
        // HTTP client options may hold multi-line certificates, and our HTTP client ignores those.
        Key::Client(_) => Ok(()),
        _ if value.contains(char::is_control) => {
            Err("has a line break or another control character within it")
        }
        Key::Endpoint | Key::S3Endpoint | Key::StsEndpoint if !is_url(value) => {
            Err("must be a URL that begins with https:// or http://, with a valid host and port")
        }
        Key::Region | Key::DefaultRegion
            if !is_url(&format!("https://s3.{value}.amazonaws.com")) =>
        {
            Err("must be the name of a region, such as eu-west-1")
        }
        _ => Ok(()),
    }
}

/// Rejects a key for server-side encryption unless its kind of encryption is selected. Without that
/// setting, `object_store` would upload the objects without using the key.
fn check_encryption(builder: &AmazonS3Builder) -> anyhow::Result<()> {
    let value = |name: &str| builder.get_config_value(&name.to_ascii_lowercase().parse().ok()?);
    let selected = value("AWS_SERVER_SIDE_ENCRYPTION").unwrap_or_default();
    for (key, kind) in [("AWS_SSE_KMS_KEY_ID", "aws:kms"), ("AWS_SSE_CUSTOMER_KEY_BASE64", "sse-c")]
    {
        // `aws:kms:dsse` also uses a KMS key.
        if value(key).is_some() && !selected.starts_with(kind) {
            bail!("{key} has no effect without AWS_SERVER_SIDE_ENCRYPTION={kind}");
        }
    }
    Ok(())
}

/// Fails if there are no explicit credentials, unless instance credentials are allowed. Without
/// access keys or a web identity, `object_store` queries the cloud's metadata service, and has no
/// option to prevent that.
fn check_credentials(builder: &AmazonS3Builder, flags: &Flags) -> anyhow::Result<()> {
    let has = |keys: [Key; 2]| keys.iter().all(|key| builder.get_config_value(key).is_some());
    if flags.allows_instance_credentials
        || has([Key::AccessKeyId, Key::SecretAccessKey])
        || has([Key::WebIdentityTokenFile, Key::RoleArn])
    {
        return Ok(());
    }
    Err(anyhow!(
        "there are no credentials for the archive: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or \
         AWS_WEB_IDENTITY_TOKEN_FILE and AWS_ROLE_ARN; or give --archive-instance-credentials to ask the cloud's metadata \
         address"
    ))
}
