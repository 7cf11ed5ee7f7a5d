//! Builds a client from flags and environment variables. Every command that talks to a cluster
//! starts here.

use std::path::Path;
use std::sync::Once;
use std::time::Duration;

use etch_cli::{Failure, Matches};
use etch_client::{Client, Config, Error, Route, Tls};
use etch_gotext as go;

use crate::display::Display;
use crate::fail::{failed, not_connected};
use crate::{bad_args, env, exit, password};

/// The minimum keepalive interval. Go's gRPC raises any shorter interval to this value.
const KEEP_ALIVE_MIN: Duration = Duration::from_secs(10);
/// Dialing gives up this long before the command timeout, so that the error can say why no endpoint
/// was reached.
const DEADLINE_MARGIN: Duration = Duration::from_millis(50);
/// How long to wait for a connection after a login has timed out, to find the reason.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_millis(500);

/// The tokio runtime of a command.
///
/// The command runs on the calling thread, and may block on its output or on a disk. Spawned tasks
/// run on one worker thread and must not block, because they keep the connections and leases alive.
pub struct Runtime(Option<tokio::runtime::Runtime>);

impl Runtime {
    /// Runs a future to completion.
    pub fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        let mut output = None;
        self.run(std::pin::pin!(async { output = Some(work.await) }));
        output.expect("it has ended")
    }

    /// The non-generic part of [`Self::block_on`]. A generic version would compile a copy of the
    /// scheduler for each type of future.
    fn run(&self, work: std::pin::Pin<&mut dyn Future<Output = ()>>) {
        self.0.as_ref().expect("only `drop` takes it").block_on(work);
    }
}

impl Drop for Runtime {
    /// A DNS lookup that is still running must not delay the exit.
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// The context of a command: its flags, a client and the output format.
pub struct Ctl {
    /// The command's flags, including those set by environment variables.
    pub matches: Matches,
    /// The client. Its calls have no time limit of their own; [`Ctl::ask`] sets one.
    pub client: Client,
    /// How answers are printed.
    pub display: Display,
    config: Config,
    runtime: Runtime,
    limit: Duration,
    dial_limit: Duration,
}

impl Ctl {
    /// Connects for a short command, which fails when `--command-timeout` expires.
    pub fn new(matches: &Matches) -> Result<Self, Failure> {
        Self::start(Parts::new(matches)?, true)
    }

    /// Like [`Ctl::new`], but without the client's default limit on the request size.
    /// `--max-request-bytes` still applies.
    pub fn for_large_requests(matches: &Matches) -> Result<Self, Failure> {
        let mut parts = Parts::new(matches)?;
        if parts.matches.number("max-request-bytes") <= 0 {
            parts.config.max_call_send_msg_size = parts.config.max_call_recv_msg_size;
        }
        Self::start(parts, true)
    }

    /// Connects for a long-running command, whose calls wait indefinitely for an endpoint to become
    /// reachable.
    pub fn for_long_run(matches: &Matches) -> Result<Self, Failure> {
        Self::start(Parts::new(matches)?, false)
    }

    /// Connects for a download, which fails if no endpoint is reached within `--command-timeout`, or a
    /// longer `--dial-timeout`. Under the name `etcdctl` it waits, as etcd's tool does.
    pub fn for_download(matches: &Matches) -> Result<Self, Failure> {
        let mut parts = Parts::new(matches)?;
        if !parts.matches.is_given("command-timeout") {
            parts.limit = parts.limit.max(parts.dial);
        }
        Self::start(parts, matches.program.has_own_name())
    }

    fn start(mut parts: Parts, short: bool) -> Result<Self, Failure> {
        let limit = parts.limit;
        parts.config.dial_timeout =
            if short { limit.saturating_sub(DEADLINE_MARGIN) } else { Duration::ZERO };
        let Parts { matches, display, runtime, limit, config, dial } = parts;
        let client = runtime.block_on(connect(config.clone(), dial)).map_err(not_connected)?;
        Ok(Self { matches, client, display, config, runtime, limit, dial_limit: dial })
    }

    /// Creates another client with the same configuration and its own connections.
    pub async fn another(&self) -> Result<Client, Failure> {
        connect(self.config.clone(), self.dial_limit).await.map_err(not_connected)
    }

    /// Runs `work` with a client whose calls time out after `--command-timeout`.
    pub fn ask<T>(
        &self,
        work: impl AsyncFnOnce(Client) -> etch_client::Result<T>,
    ) -> Result<T, Failure> {
        self.try_ask(work).map_err(failed)
    }

    /// Like [`Ctl::ask`], but returns the client's error, for commands that choose their own exit
    /// status or message.
    pub fn try_ask<T>(
        &self,
        work: impl AsyncFnOnce(Client) -> etch_client::Result<T>,
    ) -> etch_client::Result<T> {
        self.run(work(self.client.with_timeout(self.limit)))
    }

    /// Runs a future to completion without a timeout.
    pub fn run<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }

    /// Returns the user of the login, or else of the client certificate. Returns `None` for a token.
    pub fn user_name(&self) -> Option<String> {
        match &self.config {
            Config { token, .. } if !token.is_empty() => None,
            Config { username, .. } if !username.is_empty() => Some(username.clone()),
            _ => etch_tls::certs_dir::user_of(self.matches.text("cert")).ok(),
        }
    }

    /// Returns the value of `--command-timeout`.
    pub fn limit(&self) -> Duration {
        self.limit
    }
}

/// The flags, runtime and client configuration, without a connection. Used by commands that connect
/// to endpoints individually.
pub struct Parts {
    /// The command's flags, including those set by environment variables.
    pub matches: Matches,
    /// How answers are printed.
    pub display: Display,
    /// The runtime on which calls run.
    pub runtime: Runtime,
    /// The value of `--command-timeout`.
    pub limit: Duration,
    config: Config,
    dial: Duration,
}

impl Parts {
    /// Reads flags and variables. It may query DNS and prompt for a password, but contacts no endpoint.
    pub fn new(matches: &Matches) -> Result<Self, Failure> {
        let mut matches = matches.clone();
        env::apply(&mut matches)?;
        crate::certs_dir::apply(&mut matches)?;
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.map_err(|e| Failure::new(exit::ERROR, e.to_string()))?;
        let runtime = Runtime(Some(runtime));
        let endpoints = runtime.block_on(endpoints(&matches))?;
        let tls = tls(&matches)?;
        let login = login(&matches)?;
        let display = Display::new(&matches)?;
        let limit = span(&matches, "command-timeout");
        let mut config = config(&matches, usable(endpoints, tls.is_some())?);
        config.tls = tls;
        config.dial_timeout = limit.saturating_sub(DEADLINE_MARGIN);
        login.put_into(&mut config);
        let dial = span(&matches, "dial-timeout");
        Ok(Self { matches, display, runtime, limit, config, dial })
    }

    /// The endpoints that the flags name.
    pub fn endpoints(&self) -> &[String] {
        &self.config.endpoints
    }

    /// Returns the password of `--user` if the user is root.
    pub fn root_password(&self) -> Option<&str> {
        (self.config.username == "root").then_some(&self.config.password)
    }

    /// A client for all endpoints.
    pub async fn client(&self) -> etch_client::Result<Client> {
        connect(self.config.clone(), self.dial).await
    }

    /// A client for all endpoints that gives up on an unreachable one after the dial timeout, not the command timeout.
    pub async fn probing_client(&self) -> etch_client::Result<Client> {
        let mut config = self.config.clone();
        if !self.dial.is_zero() {
            config.dial_timeout = config.dial_timeout.min(self.dial);
        }
        connect(config, self.dial).await
    }

    /// Whether the clients log in with a password.
    pub fn has_password(&self) -> bool {
        !self.config.password.is_empty()
    }

    /// A client for all endpoints that logs in as root, whatever `--user` says.
    pub async fn root_client(&self, password: &str) -> etch_client::Result<Client> {
        connect(self.config.clone().user("root", password), self.dial).await
    }

    /// A client for one endpoint.
    pub async fn client_of(&self, endpoint: &str) -> etch_client::Result<Client> {
        let config = Config { endpoints: vec![endpoint.to_owned()], ..self.config.clone() };
        connect(config, self.dial).await
    }
}

/// Creates a client. Only a login waits for the server, for at most `limit`. Fails with
/// [`Error::Deadline`] only if a server was reached.
pub async fn connect(config: Config, limit: Duration) -> etch_client::Result<Client> {
    let limit = if limit.is_zero() { Duration::MAX } else { limit };
    match tokio::time::timeout(limit, Client::connect_internal(config.clone(), Route::Environment))
        .await
    {
        Ok(Err(Error::Deadline { .. })) | Err(_) => {
            Err(unreachable(config).await.unwrap_or(Error::Deadline { sent: true }))
        }
        Ok(connected) => connected.inspect(|client| {
            if !config.username.is_empty() && !client.has_token() {
                warn_of_unchecked_password();
            }
        }),
    }
}

/// Warns once that a login has had no effect. As in etcdctl, the warning is a log line.
fn warn_of_unchecked_password() {
    static WARNING: Once = Once::new();
    let error = [("error", "etcdserver: authentication is not enabled")];
    WARNING.call_once(|| crate::log::line("warn", "the password was not checked", &error));
}

/// Returns the connection error if no endpoint is reachable. A login that timed out does not show
/// whether a server was reached.
async fn unreachable(mut config: Config) -> Option<Error> {
    config.username.clear();
    config.password.clear();
    config.dial_timeout = DIAGNOSIS_TIMEOUT;
    let probe = async {
        Client::connect_internal(config, Route::Environment).await?.member_list_serializable().await
    };
    let error = tokio::time::timeout(2 * DIAGNOSIS_TIMEOUT, probe).await.ok()?.err()?;
    error.unreachable().is_some().then_some(error)
}

/// Returns the value of a duration flag. A negative duration becomes zero.
pub fn span(matches: &Matches, flag: &str) -> Duration {
    Duration::from_nanos(matches.duration_ns(flag).try_into().unwrap_or(0))
}

/// Builds the client configuration from the flags, except for TLS and credentials.
pub fn config(matches: &Matches, endpoints: Vec<String>) -> Config {
    let mut config = Config::new(endpoints);
    config.dial_keep_alive_time = span(matches, "keepalive-time").max(KEEP_ALIVE_MIN);
    config.dial_keep_alive_timeout = span(matches, "keepalive-timeout");
    let size = |flag| usize::try_from(matches.number(flag)).ok().filter(|size| *size > 0);
    if let Some(most) = size("max-recv-bytes") {
        config.max_call_recv_msg_size = most;
        config.max_call_send_msg_size = config.max_call_send_msg_size.min(most);
    }
    if let Some(most) = size("max-request-bytes") {
        config.max_call_send_msg_size = most;
    }
    config
}

/// Returns the endpoints that `--discovery-srv` finds in DNS, or else those of `--endpoints`.
async fn endpoints(matches: &Matches) -> Result<Vec<String>, Failure> {
    let domain = matches.text("discovery-srv");
    if !domain.is_empty() {
        let found = discover(matches, domain).await?;
        if !found.is_empty() {
            return Ok(found);
        }
    }
    Ok(matches.list("endpoints").iter().map(|e| e.trim().to_owned()).collect())
}

/// The endpoints in the SRV records of a domain.
async fn discover(matches: &Matches, domain: &str) -> Result<Vec<String>, Failure> {
    let name = matches.text("discovery-srv-name");
    let found = etch_net::Resolver::system().client_services(domain, name).await;
    let found = found.map_err(|why| Failure::new(exit::ERROR, format!("dns lookup errors: {why}")));
    let mut endpoints = Vec::new();
    for (scheme, service) in found? {
        let url = |host: &str| format!("{scheme}://{host}:{}", service.port);
        if scheme == "http" && !matches.is_on("insecure-discovery") {
            eprintln!("ignoring discovered insecure endpoint {}", go::quote(url(&service.host)));
        } else {
            endpoints.push(url(service.host_without_dot()));
        }
    }
    Ok(endpoints)
}

/// Returns the valid endpoints, and prints a warning for each invalid endpoint. Fails if none is
/// valid.
pub fn usable(endpoints: Vec<String>, secured: bool) -> Result<Vec<String>, Failure> {
    if endpoints.is_empty() {
        return Err(Failure::new(exit::BAD_CONNECTION, "etcdclient: no available endpoints"));
    }
    let mut good = Vec::with_capacity(endpoints.len());
    let mut whys = Vec::new();
    for endpoint in endpoints {
        let mut config = Config::new([endpoint.clone()]);
        config.tls = secured.then(|| Tls::new().dangerously_skip_verify());
        match config.check() {
            Ok(()) => good.push(endpoint),
            Err(why) => whys.push((endpoint, why.to_string())),
        }
    }
    if good.is_empty() {
        let whys: Vec<String> = whys.into_iter().map(|(_, why)| why).collect();
        return Err(Failure::new(exit::ERROR, whys.join("; ")));
    }
    // Do not warn of the empty endpoint that an extra comma produces.
    whys.retain(|(endpoint, _)| !endpoint.is_empty());
    whys.iter().for_each(|(_, why)| eprintln!("{why}"));
    Ok(good)
}

/// Builds the TLS settings from the flags. Returns `None` if no flag asks for TLS.
fn tls(matches: &Matches) -> Result<Option<Tls>, Failure> {
    for flag in ["cert", "key", "cacert"] {
        if matches.is_given(flag) && matches.text(flag).is_empty() {
            return Err(bad_args(format!("empty string is passed to --{flag} option")));
        }
    }
    let verified_name = (!matches.is_on("insecure-discovery"))
        .then(|| matches.text("discovery-srv"))
        .filter(|name| !name.is_empty());
    let files =
        Files { cert: matches.text("cert"), key: matches.text("key"), ca: matches.text("cacert") };
    let mut tls = files.tls()?;
    if let Some(name) = verified_name {
        tls = Some(tls.unwrap_or_default().server_name(name));
    }
    if !matches.is_on("insecure-transport") {
        tls = Some(tls.unwrap_or_default());
    }
    if matches.is_on("insecure-skip-tls-verify") {
        tls = Some(tls.unwrap_or_default().dangerously_skip_verify());
    }
    Ok(tls)
}

/// The paths of the TLS files. An empty path means that the file is not given.
pub struct Files<'a> {
    /// The client certificate.
    pub cert: &'a str,
    /// The private key of the client certificate.
    pub key: &'a str,
    /// The bundle of trusted CAs.
    pub ca: &'a str,
}

impl Files<'_> {
    /// Builds the TLS settings. Loads the files once, so that errors in them are reported before
    /// any request is sent.
    pub fn tls(&self) -> Result<Option<Tls>, Failure> {
        let Self { cert, key, ca } = *self;
        if cert.is_empty() && key.is_empty() && ca.is_empty() {
            return Ok(None);
        }
        let mut tls = Tls::new();
        if cert.is_empty() != key.is_empty() {
            let why =
                format!("KeyFile and CertFile must both be present[key: {key}, cert: {cert}]");
            return Err(bad_args(why));
        }
        for file in [cert, key, ca].into_iter().filter(|file| !file.is_empty()) {
            etch_tls::read_file(Path::new(file))
                .map_err(|e| bad_args(go::io_error("open", Path::new(file), &e)))?;
        }
        for warning in etch_tls::skipped_certificates([cert, ca]) {
            crate::log::line("warn", "TLS", &[("warning", &warning)]);
        }
        if !cert.is_empty() {
            tls = tls.identity_files(cert, key);
        }
        if !ca.is_empty() {
            tls = tls.ca_file(ca);
        }
        let nowhere = Config::new(["localhost:1"]).tls(tls.clone());
        nowhere.check().map_err(|e| bad_args(e.to_string()))?;
        Ok(Some(tls))
    }
}

/// The credentials: a user name and password, or a token.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Login {
    name: String,
    password: String,
    token: String,
}

impl Login {
    /// Creates credentials from `user`, which may have the form `name:password`, and `password`.
    /// Prompts for the password if neither has one.
    pub fn new(user: &str, password: &str) -> Result<Self, Failure> {
        Self::asking("Password: ", user, password)
    }

    /// Like [`Login::new`], but with a custom password prompt.
    pub fn asking(prompt: &str, user: &str, password: &str) -> Result<Self, Failure> {
        let (name, password) = match user.split_once(':') {
            _ if user.is_empty() => return Ok(Self::default()),
            _ if !password.is_empty() => (user, password.to_owned()),
            Some((name, password)) => (name, password.to_owned()),
            None => (user, password::ask(prompt)?),
        };
        Ok(Self { name: name.to_owned(), password, token: String::new() })
    }

    /// Stores the credentials in `config`. A user without a password does not log in.
    pub fn put_into(self, config: &mut Config) {
        config.token = self.token;
        if !self.name.is_empty() && !self.password.is_empty() {
            config.username = self.name;
            config.password = self.password;
        }
    }
}

fn login(matches: &Matches) -> Result<Login, Failure> {
    let token = matches.text("auth-jwt-token");
    if !token.is_empty() {
        return Ok(Login { token: token.to_owned(), ..Login::default() });
    }
    Login::new(matches.text("user"), matches.text("password"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_may_stand_behind_the_user() {
        let login = |user, password| {
            let login = Login::new(user, password).expect("nothing to ask for");
            (login.name, login.password)
        };
        assert_eq!(login("root:a:b", ""), ("root".into(), "a:b".into()));
        assert_eq!(login("ro:ot", "pw"), ("ro:ot".into(), "pw".into()));
        assert_eq!(login("", "pw"), (String::new(), String::new()));
    }

    #[test]
    fn one_good_endpoint_will_do() {
        let given = |list: &[&str]| usable(list.iter().map(|e| (*e).to_owned()).collect(), false);
        assert_eq!(given(&["nonsense", "a:1"]), Ok(vec!["a:1".to_owned()]));
        assert_eq!(given(&["nonsense"]).map_err(|f| f.code), Err(exit::ERROR));
        let none = Failure::new(exit::BAD_CONNECTION, "etcdclient: no available endpoints");
        assert_eq!(given(&[]), Err(none));
    }

    #[test]
    fn a_certificate_needs_its_key() {
        let wrong = Files { cert: "x", key: "", ca: "" }.tls().expect_err("no key");
        let why = "KeyFile and CertFile must both be present[key: , cert: x]";
        assert_eq!(wrong, bad_args(why));
        let wrong = Files { cert: "", key: "", ca: "/no/such" }.tls().expect_err("no file");
        assert_eq!(wrong, bad_args("open /no/such: no such file or directory"));
    }
}
