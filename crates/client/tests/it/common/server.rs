//! Real servers for tests: etch inside this process, and etcd as a child process if `ETCD_BIN` is
//! set.

use std::any::Any;
use std::process::{Child, Command, Stdio};

use etch_client::{Client, Config, Tls};
use etch_os::tcp::ReservedPort;
use tempfile::TempDir;
use tokio::io::AsyncReadExt;

/// The server implementation that a test runs against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Etch,
    Etcd,
}

impl Kind {
    /// Returns the available implementations: etch, and etcd if `ETCD_BIN` is set.
    pub fn all() -> Vec<Kind> {
        let mut all = vec![Kind::Etch];
        if std::env::var_os("ETCD_BIN").is_some() {
            all.push(Kind::Etcd);
        }
        all
    }
}

/// A child process that is killed on drop.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A single-member cluster that stops on drop.
pub struct Server {
    pub kind: Kind,
    pub endpoint: String,
    args: Vec<String>,
    /// The running server. Dropping this value stops the server as in a crash.
    running: Option<Box<dyn Any + Send + Sync>>,
    dir: TempDir,
    _port: ReservedPort,
}

impl Server {
    /// Starts a server on an empty directory and waits until it answers.
    pub async fn start(kind: Kind) -> Server {
        Server::start_with(kind, &[]).await
    }

    /// Like `start`, with additional command line flags.
    pub async fn start_with(kind: Kind, more: &[&str]) -> Server {
        Server::start_on(kind, "http", more).await
    }

    /// Starts a real etcd that serves TLS with a self-signed certificate.
    pub async fn start_secured() -> Server {
        Server::start_on(Kind::Etcd, "https", &["--auto-tls"]).await
    }

    async fn start_on(kind: Kind, scheme: &str, more: &[&str]) -> Server {
        let dir = tempfile::tempdir().expect("a directory");
        let port = ReservedPort::new().expect("a port");
        let endpoint = port.url().replace("http", scheme);
        let mut args = vec![
            "--name=m0".to_owned(),
            format!("--data-dir={}/data", dir.path().display()),
            format!("--listen-client-urls={endpoint}"),
            format!("--advertise-client-urls={endpoint}"),
            "--listen-peer-urls=http://127.0.0.1:0".to_owned(),
            format!("--initial-cluster-token={}", dir.path().display()),
            "--log-level=fatal".to_owned(),
        ];
        args.extend(more.iter().map(|&flag| flag.to_owned()));
        let mut server = Server { kind, endpoint, args, running: None, dir, _port: port };
        server.spawn();
        server.wait().await;
        server
    }

    /// Starts or restarts the server, always with the same data directory and port.
    pub fn spawn(&mut self) {
        self.running = Some(match self.kind {
            Kind::Etch => Box::new(etch_server::Server::start(&self.args).expect("etch starts")),
            Kind::Etcd => {
                let mut etcd = Command::new(std::env::var_os("ETCD_BIN").expect("ETCD_BIN"));
                etcd.args(&self.args)
                    .stdin(Stdio::null())
                    .stdout(Stdio::null())
                    .stderr(Stdio::null());
                Box::new(Process(etcd.spawn().expect("etcd starts")))
            }
        });
    }

    /// Waits until the server answers a read.
    pub async fn wait(&self) {
        let tls = Tls::new().dangerously_skip_verify();
        let config = Config::new([self.endpoint.as_str()]);
        let config = if self.endpoint.starts_with("https") { config.tls(tls) } else { config };
        let client = Client::connect(config).await.expect("a client");
        super::until("the server answers", || async { client.get("ready?").await.is_ok() }).await;
    }

    /// Returns a new client for this server.
    pub async fn client(&self) -> Client {
        super::client(&self.endpoint).await
    }

    /// Returns the server's client address as `host:port`.
    pub fn address(&self) -> &str {
        self.endpoint.trim_start_matches("http://").trim_start_matches("https://")
    }

    /// Stops the server at once, as `kill -9` does.
    pub fn kill(&mut self) {
        self.running = None;
    }

    /// Starts an empty cluster whose revision is raised by `bump`, as after a restore.
    pub async fn start_restored(kind: Kind, bump: i64) -> Server {
        let mut server = Server::start(Kind::Etch).await;
        let mut snapshot = server.client().await.snapshot().await.expect("a snapshot");
        let mut bytes = Vec::new();
        snapshot.read_to_end(&mut bytes).await.expect("its bytes");
        server.kill();
        let dir = server.dir.path().display().to_string();
        std::fs::write(format!("{dir}/backup.db"), bytes).expect("the file is written");
        let restore = format!(
            "snapshot restore {dir}/backup.db --data-dir={dir}/restored --bump-revision={bump} \
             --mark-compacted --initial-cluster-token={dir}"
        );
        let words: Vec<String> = restore.split(' ').map(str::to_owned).collect();
        let restoring = tokio::task::spawn_blocking(move || etch_utl::run("etchutl", &words));
        assert_eq!(restoring.await.expect("the task"), 0);
        server.args.push(format!("--data-dir={dir}/restored"));
        server.kind = kind;
        server.spawn();
        server.wait().await;
        server
    }

    /// Restarts the server without its data, but with the same cluster ID.
    pub async fn wipe(&mut self) {
        self.kill();
        std::fs::remove_dir_all(self.dir.path().join("data")).expect("the data is removed");
        self.spawn();
        self.wait().await;
    }
}

/// Returns an endpoint that refuses connections. Its port stays reserved, so no server can take it.
pub fn closed_endpoint() -> String {
    static PORT: std::sync::OnceLock<ReservedPort> = std::sync::OnceLock::new();
    PORT.get_or_init(|| ReservedPort::new().expect("a port")).url().replace("http://", "")
}
