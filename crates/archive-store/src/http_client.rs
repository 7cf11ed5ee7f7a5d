//! Adapts our HTTP client for `object_store`, so that name resolution, proxies and
//! certificates work as in the rest of etch.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use etch_net::http_client::{BoxError, BoxFuture, CallError, CallLimits, Client, Dialer};
use etch_net::{Address, Route, Stream};
use http::{Method, Uri};
use http_body_util::BodyExt as _;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};
use rustls::ClientConfig;

use crate::refusal::Refusal;

/// The timeout of a PUT, to which time for the size of its body is added.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of all requests other than PUT, whose responses may have megabytes.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// The slowest upload that does not time out.
const BYTES_PER_SECOND_MIN: u64 = 128 << 10;
/// The maximum size of a response. The largest are segments that hold a single large request.
const RESPONSE_BYTES_MAX: usize = 1 << 30;

/// Creates HTTP clients that use this TLS configuration.
#[derive(Clone, Debug)]
pub(crate) struct Connector(pub Arc<ClientConfig>);

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let allows_http = options
            .get_config_value(&ClientConfigKey::AllowHttp)
            .is_some_and(|value| value == "true");
        Ok(HttpClient::new(Service { client: Client::new(Arc::new(self.clone())), allows_http }))
    }
}

impl Dialer for Connector {
    fn dial<'a>(
        &'a self,
        url: &'a Address,
        timeout: Duration,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        // `HTTPS_PROXY` applies only to connections with TLS.
        let route = if url.tls { Route::Environment } else { Route::direct(timeout) };
        let handshake = move |socket| etch_tls::handshake(Arc::clone(&self.0), &url.host, socket);
        Box::pin(etch_net::connect(url, route, handshake))
    }
}

#[derive(Debug)]
struct Service {
    client: Client,
    allows_http: bool,
}

#[async_trait]
impl HttpService for Service {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let invalid = |why: &str| HttpError::new(HttpErrorKind::Unknown, io::Error::other(why));
        let uri = request.uri().clone().into_parts();
        let (Some(scheme), Some(host), Some(path)) =
            (uri.scheme, uri.authority, uri.path_and_query)
        else {
            return Err(invalid("the URL has no host"));
        };
        if scheme.as_str() != "https" && !self.allows_http {
            return Err(invalid("the URL must begin with https://"));
        }
        // The request signature covers the `Host` header, so keep the header's exact spelling.
        let signed = request.headers().get(http::header::HOST).and_then(|host| host.to_str().ok());
        let url = format!("{scheme}://{}", signed.unwrap_or(host.as_str()));
        *request.uri_mut() = Uri::from(path);
        let time = match *request.method() {
            Method::PUT => {
                SEND_TIMEOUT
                    + Duration::from_secs(
                        request.body().content_length() as u64 / BYTES_PER_SECOND_MIN,
                    )
            }
            _ => RECEIVE_TIMEOUT,
        };
        let request = request.map(|body| body.map_err(BoxError::from));
        let is_listing = request.uri().query().is_some_and(|query| query.contains("list-type="));
        let response =
            self.client.upload(&url, request, CallLimits { time, body: RESPONSE_BYTES_MAX }).await;
        Refusal::record(response.as_ref().ok());
        // `object_store` would parse any successful response, such as a proxy's maintenance page,
        // as an empty listing.
        if let Ok(page) = &response
            && is_listing
            && page.status().is_success()
            && !String::from_utf8_lossy(page.body()).contains("ListBucket")
        {
            let why = std::io::Error::other("the answer is no listing of a bucket");
            return Err(HttpError::new(HttpErrorKind::Interrupted, why));
        }
        response.map(|response| response.map(Into::into)).map_err(|error| {
            let kind = match &error {
                CallError::Dial(_) => HttpErrorKind::Connect,
                CallError::Url(_) => HttpErrorKind::Unknown,
                CallError::Broken(..) => HttpErrorKind::Interrupted,
                CallError::Timeout(_) => HttpErrorKind::Timeout,
                CallError::TooLarge(_) => HttpErrorKind::Decode,
            };
            HttpError::new(kind, error)
        })
    }
}
