//! The order of handshakes when many clients connect at once.

use std::cell::Cell;
use std::rc::Rc;

use futures_util::FutureExt as _;
use rustls::ClientConnection;
use tokio::io::AsyncReadExt as _;
use tokio::task::{JoinHandle, LocalSet, spawn_local, yield_now};

use super::*;
use crate::handshake_limiter::STEPS_PER_ROUND;

const BURST: usize = 6 * STEPS_PER_ROUND;

/// One thread of a server that demands client certificates.
struct Server {
    _files: Files,
    acceptor: Rc<Acceptor>,
    limiter: Rc<HandshakeLimiter>,
    client_config: Arc<ClientConfig>,
    /// The number of handshakes that have succeeded.
    accepted: Rc<Cell<usize>>,
}

/// A client whose handshake the test advances step by step.
struct Client {
    connection: ClientConnection,
    pipe: Pipe,
    server: JoinHandle<Result<Secured<Pipe>, Refused>>,
}

impl Server {
    fn new() -> Server {
        let files = Files::new();
        files.sign("ann", "ann", &[], |_| {});
        let options = Options { trusted_ca_file: files.path("ca.pem"), ..files.options() };
        Server {
            acceptor: Rc::new(Acceptor::new(options, silent()).expect("good files")),
            limiter: HandshakeLimiter::new(Bounds { time: Duration::MAX, ..Bounds::default() }),
            client_config: Arc::new(files.client(Some("ann"))),
            accepted: Rc::default(),
            _files: files,
        }
    }

    /// Connects a client, and sends its hello.
    fn connect(&self) -> Client {
        let (pipe, far) = tokio::io::duplex(1 << 16);
        let acceptor = Rc::clone(&self.acceptor);
        let limiter = Rc::clone(&self.limiter);
        let accepted = Rc::clone(&self.accepted);
        let server = spawn_local(async move {
            let secured = acceptor.accept(far, None, &limiter, SanCheck::Skip).await?;
            accepted.update(|count| count + 1);
            Ok(secured)
        });
        let name = ServerName::try_from("localhost").expect("a name");
        let connection = ClientConnection::new(Arc::clone(&self.client_config), name);
        let mut client = Client { connection: connection.expect("a client"), pipe, server };
        client.send();
        client
    }
}

impl Client {
    /// Sends the pending messages without yielding to the server.
    fn send(&mut self) {
        let mut bytes = Vec::new();
        self.connection.write_tls(&mut bytes).expect("written");
        self.write(&bytes);
    }

    fn write(&mut self, bytes: &[u8]) {
        let written = tokio::task::coop::unconstrained(self.pipe.write_all(bytes));
        written.now_or_never().expect("room in the pipe").expect("written");
    }

    /// Reads the server's answer to the hello.
    async fn receive(&mut self) {
        while self.connection.is_handshaking() {
            let mut bytes = [0; 1024];
            let len = self.pipe.read(&mut bytes).await.expect("read");
            assert!(len > 0, "the server has closed the connection");
            self.connection.read_tls(&mut &bytes[..len]).expect("read");
            self.connection.process_new_packets().expect("a valid answer");
        }
    }
}

async fn on_one_thread(test: impl Future<Output = ()> + 'static) {
    let tasks = LocalSet::new();
    tasks.run_until(tasks.spawn_local(test)).await.expect("the test passes");
}

#[tokio::test]
async fn other_tasks_run_while_a_burst_of_certificates_is_verified() {
    on_one_thread(async {
        let server = Server::new();
        let mut clients: Vec<_> = (0..BURST).map(|_| server.connect()).collect();
        for client in &mut clients {
            client.receive().await;
        }
        clients.iter_mut().for_each(Client::send);
        while server.accepted.get() < BURST {
            let before = server.accepted.get();
            yield_now().await;
            assert!(server.accepted.get() - before <= 2 * STEPS_PER_ROUND);
        }
    })
    .await;
}

#[tokio::test]
async fn a_begun_handshake_ends_before_most_of_a_new_burst_is_answered() {
    on_one_thread(async {
        let server = Server::new();
        let mut first = server.connect();
        first.receive().await;
        let mut burst: Vec<_> = (0..BURST).map(|_| server.connect()).collect();
        first.send();
        first.server.await.expect("the task").expect("accepted");
        let answers = burst.iter_mut().filter_map(|client| client.pipe.read_u8().now_or_never());
        assert!(answers.count() <= BURST / 2);
    })
    .await;
}

#[tokio::test]
async fn a_client_that_has_left_gets_no_answer() {
    on_one_thread(async {
        let mut client = Server::new().connect();
        client.pipe.shutdown().await.expect("closed");
        assert!(client.server.await.expect("the task").expect_err("refused").hung_up);
        assert_eq!(client.pipe.read_to_end(&mut Vec::new()).await.expect("read"), 0);
    })
    .await;
}

#[tokio::test]
async fn bytes_that_arrive_while_a_hello_waits_are_kept() {
    const CHANGE_CIPHER_SPEC: [u8; 6] = [20, 3, 3, 0, 1, 1];
    on_one_thread(async {
        let server = Server::new();
        let mut burst: Vec<_> = (0..BURST).map(|_| server.connect()).collect();
        burst[0].receive().await;
        let mut last = burst.pop().expect("a client");
        last.write(&CHANGE_CIPHER_SPEC);
        last.receive().await;
        last.send();
        last.server.await.expect("the task").expect("accepted");
    })
    .await;
}
