//! The settings of a bucket, from its URL and the `AWS_*` variables. Not here: requests (`s3`).

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use etch_gotext::os_error_text;
use etch_tls::{Named, Trust};
use object_store::RetryConfig;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::path::Path;

use crate::Flags;
use crate::http_client::Connector;

/// A place in a bucket.
#[derive(Clone)]
pub(crate) struct Bucket {
    builder: AmazonS3Builder,
    /// Empty, or with a `/` at its end.
    pub prefix: String,
    pub is_conditional: bool,
}

impl Bucket {
    /// `place` is the URL after `s3://`.
    pub fn new(place: &str, flags: &Flags, variables: &[(String, String)]) -> Result<Self, String> {
        let (name, prefix) = place.split_once('/').unwrap_or((place, ""));
        if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
        {
            return Err("--archive-url must name a bucket after s3://; the endpoint and the keys are in AWS_* variables".into());
        }
        let prefix =
            Path::parse(prefix).map_err(|why| format!("--archive-url: {why}"))?.to_string();
        let (mut builder, mut authorities) = (AmazonS3Builder::new(), None);
        for (name, value) in
            variables.iter().filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty())
        {
            if let Ok(key) = name.to_ascii_lowercase().parse() {
                builder = builder.with_config(key, value);
            } else if name == "AWS_CA_BUNDLE" {
                let text = fs::read(value)
                    .map_err(|why| format!("{name}: {value}: {}", os_error_text(&why)))?;
                authorities = Some((value, text));
            }
        }
        check_credentials(&builder, flags)?;
        for key in [Key::Endpoint, Key::S3Endpoint] {
            let is_url = |url: &String| {
                url.parse::<http::Uri>()
                    .is_ok_and(|url| matches!(url.scheme_str(), Some("http" | "https")))
            };
            if builder.get_config_value(&key).is_some_and(|url| !is_url(&url)) {
                return Err(
                    "AWS_ENDPOINT_URL must be a URL that begins with https:// or http://".into()
                );
            }
        }
        let trust = authorities
            .as_ref()
            .map_or(Trust::System, |(name, text)| Trust::Only(Named { name, text }));
        let tls = etch_tls::Client { identity: None, trust }
            .load()
            .map_err(|why| format!("AWS_CA_BUNDLE: {why}"))?;
        // The callers retry with a backoff of their own, and tell of each failure.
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

    /// A client with connections of its own.
    pub fn client(&self) -> Result<AmazonS3, String> {
        self.builder.clone().build().map_err(|why| format!("the AWS_* variables: {why}"))
    }
}

/// `object_store` asks a metadata address whenever it has neither keys nor a web identity, and has no switch for that.
fn check_credentials(builder: &AmazonS3Builder, flags: &Flags) -> Result<(), String> {
    let has = |keys: [Key; 2]| keys.iter().all(|key| builder.get_config_value(key).is_some());
    if flags.allows_instance_credentials
        || has([Key::AccessKeyId, Key::SecretAccessKey])
        || has([Key::WebIdentityTokenFile, Key::RoleArn])
    {
        return Ok(());
    }
    Err("there are no credentials for the archive: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or \
         AWS_WEB_IDENTITY_TOKEN_FILE and AWS_ROLE_ARN; or give --archive-instance-credentials to ask the cloud's metadata \
         address"
        .into())
}
