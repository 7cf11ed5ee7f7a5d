//! The errors of parsing and validating URLs. Their messages are those of Go and etcd, where these
//! have one.

use etch_gotext::quote;

/// Why a URL is invalid, or unsuitable for its purpose. A variant's `String` is the URL.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    /// The text does not have the syntax of a URL.
    #[error("parse {url}: {why}", url = quote(.0), why = .1)]
    Syntax(String, SyntaxError),
    /// The scheme is not one that etcd supports.
    #[error("URL scheme must be http, https, unix, or unixs: {0}")]
    Scheme(String),
    /// An `http` or `https` URL has no port.
    #[error("URL address does not have the form \"host:port\": {0}")]
    NoHostPort(String),
    /// An `http` or `https` URL has a path.
    #[error("URL must not contain a path: {0}")]
    HasPath(String),
    /// The URL of a Unix socket has no path.
    #[error("URL has no path: {0}")]
    NoSocketPath(String),
    /// The port is 0 or too large.
    #[error("URL port must be a number from 1 to 65535: {0}")]
    Port(String),
    /// The host cannot be dialed.
    #[error("URL host {quoted} is neither a host name nor an IP address: {url}", quoted = quote(.host))]
    Host {
        /// The invalid host.
        host: String,
        /// The whole URL.
        url: String,
    },
    /// The zone of an IPv6 address has a form that etcd cannot parse.
    #[error("URL zone must be %25 and the name of an interface: {0}")]
    Zone(String),
    /// The URL has a character that etcd accepts only in percent-encoded form.
    #[error("URL has a character that must be escaped: {0}")]
    Unescaped(String),
    /// A URL to listen on has a host name other than `localhost`.
    #[error("expected IP in URL for binding ({0})")]
    NotBindable(String),
    /// A URL to advertise has no host.
    #[error("unexpected empty host ({0})")]
    EmptyHost(String),
    /// A list of peer URLs is empty.
    #[error("no valid URLs given")]
    EmptyList,
    /// A URL to connect to does not have the syntax of a URL.
    #[error("{0:?}: {1}")]
    AddressSyntax(String, SyntaxError),
    /// A URL to connect to does not name a socket, for the given reason.
    #[error("{0:?}: {1}")]
    NotConnectable(String, &'static str),
}

/// Why Go's `url.Parse` rejects a text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SyntaxError {
    /// The text has an ASCII control character.
    #[error("net/url: invalid control character in URL")]
    ControlCharacter,
    /// The text has no scheme, but a colon before its first slash.
    #[error("first path segment in URL cannot contain colon")]
    ColonInPath,
    /// The text begins with a colon.
    #[error("missing protocol scheme")]
    NoScheme,
    /// The host in brackets is not an IP address.
    #[error("invalid host: {0:?} is no IP address")]
    Ip(String),
    /// The host has an opening bracket, but no closing bracket.
    #[error("missing ']' in host")]
    UnclosedBracket,
    /// The host has this invalid percent-encoding.
    #[error("invalid URL escape {0:?}")]
    Escape(String),
    /// The host has this invalid character.
    #[error("invalid character {0:?} in host name")]
    HostCharacter(String),
    /// The host is followed by this text, which is not a colon and digits.
    #[error("invalid port {0:?} after host")]
    Port(String),
}
