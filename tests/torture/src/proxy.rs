//! `--proxy`: users, and a gRPC proxy through which all clients and watchers go.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::anyhow;
use etch_api::pb::etcdserverpb as pb;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use crate::client::Link;
use crate::world::World;

const USERS: [&str; 3] = ["root", "ann", "bob"];
const LIMIT: Duration = Duration::from_secs(15);

/// The proxy's endpoint and the clients' auth tokens.
pub struct ProxyAccess {
    /// The proxy's URL.
    pub endpoint: String,
    /// One auth token per user.
    pub tokens: Vec<String>,
}

/// The running proxy. It is killed on drop.
pub struct Proxy {
    child: Child,
    log: PathBuf,
}

/// The members' flags for tokens that outlive restarts and jumps of the clock.
pub fn member_flags(dir: &Path) -> anyhow::Result<[String; 2]> {
    let key = dir.join("token-key");
    fs::write(&key, "a key for the tokens of one test run")?;
    let tokens =
        format!("--auth-token=jwt,sign-method=HS256,ttl=876000h,priv-key={}", key.display());
    Ok([tokens, "--bcrypt-cost=4".to_owned()])
}

impl Proxy {
    /// Starts the proxy in front of `members`, and enables authentication through it.
    pub async fn start(
        etch: &Path,
        dir: &Path,
        members: &[&str],
        world: &World,
    ) -> anyhow::Result<Self> {
        let log = dir.join("proxy.log");
        let free = std::net::TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr());
        let address = free?.to_string();
        let child = Command::new(etch)
            .args([
                "grpc-proxy",
                "start",
                "--threads=3",
                "--listen-addr",
                &address,
                "--endpoints",
                &members.join(","),
            ])
            .stdin(Stdio::null())
            .stderr(File::create(&log)?)
            .kill_on_drop(true)
            .spawn()?;
        let endpoint = format!("http://{address}");
        let tokens = timeout(LIMIT * 4, async {
            // An election can fail any of the steps.
            loop {
                match add_users(&endpoint, world).await {
                    Some(tokens) => return tokens,
                    None => sleep(Duration::from_millis(20)).await,
                }
            }
        });
        let tokens = tokens.await.map_err(|_| anyhow!("no logins through the proxy"))?;
        world.front.get_or_init(|| ProxyAccess { endpoint, tokens });
        Ok(Self { child, log })
    }

    /// Fails if the proxy has exited or panicked.
    pub fn check(mut self) -> anyhow::Result<()> {
        let log = fs::read_to_string(&self.log)?;
        match self.child.try_wait() {
            Ok(None) if !log.contains("panicked") => Ok(()),
            _ => Err(anyhow!("the proxy has failed: see {}", self.log.display())),
        }
    }
}

/// Creates the users, enables auth and returns their tokens. All users have the root role, because
/// the checkers do not model permissions.
async fn add_users(endpoint: &str, world: &World) -> Option<Vec<String>> {
    // These refusals show that an earlier attempt has done the step.
    let done = |result: Result<(), tonic::Status>| match result {
        Err(status) => ["already exists", "name is empty"]
            .iter()
            .any(|end| status.message().ends_with(end))
            .then_some(()),
        Ok(()) => Some(()),
    };
    let mut link = Link::connect(world, endpoint, LIMIT).await.ok()?;
    for name in USERS {
        let add =
            pb::AuthUserAddRequest { name: name.into(), password: name.into(), ..<_>::default() };
        done(link.unary("/etcdserverpb.Auth/UserAdd", add, LIMIT).await)?;
        let grant = pb::AuthUserGrantRoleRequest { user: name.into(), role: "root".into() };
        done(link.unary("/etcdserverpb.Auth/UserGrantRole", grant, LIMIT).await)?;
    }
    done(link.unary("/etcdserverpb.Auth/AuthEnable", (), LIMIT).await)?;
    let mut tokens = Vec::new();
    for name in USERS {
        let login = pb::AuthenticateRequest { name: name.into(), password: name.into() };
        let answer: pb::AuthenticateResponse =
            link.unary("/etcdserverpb.Auth/Authenticate", login, LIMIT).await.ok()?;
        tokens.push(answer.token);
    }
    Some(tokens)
}
