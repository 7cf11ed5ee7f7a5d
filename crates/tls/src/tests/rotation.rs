//! Tests of CA rotation while acceptors and connectors are in use.

use std::os::unix::fs::symlink;

use futures_util::FutureExt as _;
use rustls::HandshakeKind;

use super::*;

/// A fixture for CA rotation: an old and a new CA with the same name, and the recorded reload
/// events.
struct Rotation {
    old: Files,
    new: Files,
    events: Arc<Mutex<Vec<Event>>>,
}

impl Rotation {
    fn new() -> Rotation {
        let old = Files::new();
        let new = Files::new();
        old.sign("ann", "ann", &[], |_| {});
        new.sign("ann", "new ann", &[], |_| {});
        Rotation { old, new, events: Arc::default() }
    }

    fn tell(&self) -> Box<dyn Fn(Event) + Send + Sync> {
        let events = Arc::clone(&self.events);
        Box::new(move |event| events.lock().expect("events").push(event))
    }

    fn told(&self) -> Vec<Event> {
        std::mem::take(&mut *self.events.lock().expect("events"))
    }

    fn acceptor(&self, max_version: Option<Version>) -> Acceptor {
        let options = Options { max_version, ..self.old.mutual() };
        Acceptor::new(options, self.tell()).expect("good files")
    }

    /// Rewrites the trusted CA file so that it contains exactly these CAs.
    fn trust(&self, authorities: &[&Files]) {
        let text: String = authorities.iter().map(|files| files.authority.pem()).collect();
        self.old.write("ca.pem", &text);
    }

    /// A client that trusts the server, with the certificate that `from` has signed.
    fn ann(&self, from: &Files) -> ClientConfig {
        let mut client = self.old.client(None);
        client.client_auth_cert_resolver = from.client(Some("ann")).client_auth_cert_resolver;
        client
    }

    /// Returns whether the acceptor accepts a client certificate from the old CA, and one from the
    /// new CA.
    async fn lets_in(&self, acceptor: &Acceptor) -> [bool; 2] {
        let mut done = [false; 2];
        for (done, files) in done.iter_mut().zip([&self.old, &self.new]) {
            *done = meet(acceptor, self.ann(files), SanCheck::Skip).await.0.is_ok();
        }
        done
    }
}

fn counts(uses: &[AuthorityUse]) -> Vec<(bool, u64)> {
    let mut counts: Vec<_> = uses.iter().map(|of| (of.is_trusted, of.connections)).collect();
    counts.sort_unstable();
    counts
}

#[tokio::test]
async fn an_authority_counts_while_it_is_in_the_file() {
    for version in [Version::Tls12, Version::Tls13] {
        let r = Rotation::new();
        let acceptor = r.acceptor(Some(version));
        assert_eq!(r.lets_in(&acceptor).await, [true, false], "{version:?}");
        r.trust(&[&r.old, &r.new]);
        assert_eq!(r.lets_in(&acceptor).await, [true, true], "{version:?}");
        r.trust(&[&r.new]);
        assert_eq!(r.lets_in(&acceptor).await, [false, true], "{version:?}");
        let reloaded = Event::Reloaded(vec![r.old.path("ca.pem")]);
        let lost = Event::LostTrust(acceptor.lost_trust().expect("the old CA is removed"));
        assert_eq!(r.told(), [reloaded.clone(), reloaded, lost]);
    }
}

#[tokio::test]
async fn lost_trust_lasts_until_the_ca_returns_or_the_certificate_is_replaced() {
    let r = Rotation::new();
    let acceptor = r.acceptor(None);
    let is_lost = async |authorities: &[&Files]| {
        r.trust(authorities);
        acceptor.files.fresh().await;
        acceptor.lost_trust().is_some()
    };
    assert!(is_lost(&[&r.new]).await);
    assert!(!is_lost(&[&r.new, &r.old]).await);
    assert!(is_lost(&[&r.new]).await);
    r.old.sign("server", "renewed", &["localhost"], |_| {});
    assert!(is_lost(&[&r.new, &Files::new()]).await, "further reloads do not hide the fault");
    for name in ["server.pem", "server-key.pem"] {
        r.old.write(name, &fs::read_to_string(r.new.path(name)).expect("read"));
    }
    assert!(!is_lost(&[&r.new]).await);
}

#[tokio::test]
async fn only_a_certificate_that_was_accepted_loses_trust() {
    let r = Rotation::new();
    let separate = Options { trusted_ca_file: r.old.path("ca.pem"), ..r.new.options() };
    let with_client = Options {
        client_cert_file: r.old.path("ann.pem"),
        client_key_file: r.old.path("ann-key.pem"),
        ..separate.clone()
    };
    let [separate, with_client] = [separate, with_client]
        .map(|options| Acceptor::new(options, silent()).expect("good files"));
    r.trust(&[&Files::new()]);
    tokio::join!(separate.files.fresh(), with_client.files.fresh());
    assert_eq!(separate.lost_trust(), None);
    assert!(with_client.lost_trust().is_some_and(|why| why.ends_with("ann.pem")));
}

/// Sessions with a client certificate must not be resumed, because resumption would skip the
/// certificate's verification.
#[tokio::test]
async fn a_session_with_a_certificate_is_never_resumed() {
    for version in [Version::Tls12, Version::Tls13] {
        let r = Rotation::new();
        let acceptor = r.acceptor(Some(version));
        let client = r.ann(&r.old);
        for _ in 0..2 {
            let (met, _) = meet(&acceptor, client.clone(), SanCheck::Skip).await;
            let kind = met.expect("let in").io.get_ref().get_ref().1.handshake_kind();
            assert_eq!(kind, Some(HandshakeKind::Full), "{version:?}");
        }
        r.trust(&[&r.new]);
        assert!(meet(&acceptor, client, SanCheck::Skip).await.0.is_err(), "{version:?}");
    }
}

#[tokio::test]
async fn a_file_that_is_broken_for_a_moment_changes_nothing() {
    let r = Rotation::new();
    let acceptor = r.acceptor(None);
    let ca = r.old.path("ca.pem");
    let whole = r.new.authority.pem();
    for (broken, why) in [
        ("", "failed to find any PEM data"),
        (&whole[..whole.len() / 2], "a PEM block has no end"),
        ("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n", "malformed"),
    ] {
        fs::write(&ca, broken).expect("written");
        for said in [1, 0] {
            assert_eq!(r.lets_in(&acceptor).await, [true, false], "{broken:?}");
            let told = r.told();
            assert_eq!(told.len(), said, "{broken:?}: {told:?}");
            assert!(told.iter().all(|e| matches!(e, Event::Kept(text) if text.contains(why))));
        }
    }
    fs::write(&ca, whole).expect("written");
    assert_eq!(r.lets_in(&acceptor).await, [false, true]);
    assert_eq!(r.told()[0], Event::Reloaded(vec![ca]));
}

/// Kubernetes mounts a secret as links to a directory, and replaces the link to that directory.
#[tokio::test]
async fn a_link_to_other_files_is_a_change() {
    let r = Rotation::new();
    let data = r.old.path("data");
    for (version, files) in [("1", &r.old), ("2", &r.new)] {
        fs::create_dir(r.old.path(version)).expect("a directory");
        r.old.write(&format!("{version}/ca.pem"), &files.authority.pem());
    }
    symlink(r.old.path("1"), &data).expect("a link");
    fs::remove_file(r.old.path("ca.pem")).expect("removed");
    symlink("data/ca.pem", r.old.path("ca.pem")).expect("a link");
    let acceptor = r.acceptor(None);
    assert_eq!(r.lets_in(&acceptor).await, [true, false]);
    symlink(r.old.path("2"), r.old.path("new")).expect("a link");
    fs::rename(r.old.path("new"), &data).expect("renamed");
    assert_eq!(r.lets_in(&acceptor).await, [false, true]);
}

#[tokio::test]
async fn open_connections_are_counted_by_authority() {
    let r = Rotation::new();
    let acceptor = r.acceptor(None);
    let open = async |files| {
        let (met, _) = meet(&acceptor, r.ann(files), SanCheck::Skip).await;
        met.expect("let in")
    };
    assert_eq!(acceptor.by_authority(), []);
    let first = open(&r.old).await;
    let second = open(&r.old).await;
    r.trust(&[&r.old, &r.new]);
    let third = open(&r.new).await;
    assert_eq!(counts(&acceptor.by_authority()), [(true, 1), (true, 2)]);
    assert!(acceptor.by_authority().iter().all(|of| of.authority.contains("CN=ours")));

    r.trust(&[&r.new]);
    acceptor.files.fresh().await;
    assert_eq!(counts(&acceptor.by_authority()), [(false, 2), (true, 1)]);
    drop(first);
    assert_eq!(counts(&acceptor.by_authority()), [(false, 1), (true, 1)]);
    drop((second, third));
    assert_eq!(acceptor.by_authority(), []);
}

#[tokio::test]
async fn an_authority_that_was_issued_again_is_the_same() {
    let r = Rotation::new();
    let acceptor = r.acceptor(None);
    let (met, _) = meet(&acceptor, r.ann(&r.old), SanCheck::Skip).await;
    let before = acceptor.by_authority();
    let mut params = authority_params("ours");
    params.serial_number = Some(7.into());
    let again = params.self_signed(r.old.authority.key()).expect("signed");
    r.old.write("ca.pem", &again.pem());
    acceptor.files.fresh().await;
    assert_eq!(acceptor.by_authority(), before);
    let (again, _) = meet(&acceptor, r.ann(&r.old), SanCheck::Skip).await;
    assert_eq!(counts(&acceptor.by_authority()), [(true, 1), (true, 1)]);
    assert!(acceptor.by_authority().iter().any(|of| of.serial == "07"));
    drop((met, again));
}

#[tokio::test]
async fn a_member_takes_the_members_of_the_authorities_in_its_file() {
    let r = Rotation::new();
    let options = PeerClientOptions { tls: r.old.mutual(), ..PeerClientOptions::default() };
    let connector = Connector::new(options, r.tell()).expect("good files");
    // Two peers, with a server certificate from the old and from the new CA. They do not request
    // client certificates.
    let [old, new] =
        [&r.old, &r.new].map(|files| Acceptor::new(files.options(), silent()).expect("good files"));
    let takes = async || {
        let mut done = [false; 2];
        for (done, acceptor) in done.iter_mut().zip([&old, &new]) {
            *done = members::dial(acceptor, &connector, "localhost").await.1.is_ok();
        }
        done
    };
    assert_eq!(takes().await, [true, false]);
    r.trust(&[&r.old, &r.new]);
    assert_eq!(takes().await, [true, true]);
    let (near, far) = tokio::io::duplex(1 << 16);
    let limiter = HandshakeLimiter::new(Bounds::default());
    let accept = old.accept(far, remote(), &limiter, SanCheck::Skip);
    let (_accepted, stream) = tokio::join!(accept, connector.connect("localhost", near));
    assert_eq!(counts(&connector.by_authority()), [(true, 1)]);
    r.trust(&[&r.new]);
    assert_eq!(takes().await, [false, true]);
    assert_eq!(counts(&connector.by_authority()), [(false, 1)]);
    drop(stream);
    assert_eq!(connector.by_authority(), []);
}

#[tokio::test]
async fn the_renewal_of_a_shared_certificate_removes_no_authority() {
    let files = Files::new();
    let renew = || files.sign("shared", "shared", &["localhost"], |_| {});
    renew();
    let tls = Options {
        cert_file: files.path("shared.pem"),
        key_file: files.path("shared-key.pem"),
        trusted_ca_file: files.path("shared.pem"),
        ..Options::default()
    };
    let acceptor = Acceptor::new(tls.clone(), silent()).expect("good files");
    let options = PeerClientOptions { tls, ..PeerClientOptions::default() };
    let connector = Connector::new(options, silent()).expect("good files");
    let (near, far) = tokio::io::duplex(1 << 16);
    let limiter = HandshakeLimiter::new(Bounds::default());
    let accept = acceptor.accept(far, remote(), &limiter, SanCheck::Skip);
    let (accepted, dialed) = tokio::join!(accept, connector.connect("localhost", near));
    let _open = (accepted.expect("accepted"), dialed.expect("dialed"));
    renew();
    acceptor.files.fresh().await;
    assert_eq!(acceptor.by_authority(), []);
    assert_eq!(connector.by_authority(), []);
}

#[tokio::test]
async fn a_revocation_ends_only_the_connections_of_its_certificates() {
    let files = Files::new();
    let revoke = |serials| fs::write(files.path("crl"), files.revoke(serials)).expect("written");
    revoke(&[]);
    let options = Options { crl_file: files.path("crl"), ..files.mutual() };
    let acceptor = Acceptor::new(options, silent()).expect("good files");
    let open = async |serial: u64| {
        files.sign("ann", "ann", &[], |params| params.serial_number = Some(serial.into()));
        meet(&acceptor, files.client(Some("ann")), SanCheck::Skip).await.0.expect("let in").io
    };
    let mut connections = [open(0x80).await, open(0x81).await];
    let mut are_aborted = || {
        connections.each_mut().map(|io| {
            let written = io.write(b"x").now_or_never().expect("room in the pipe");
            written.is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionAborted)
        })
    };
    fs::write(files.path("crl"), "half a list").expect("written");
    acceptor.files.fresh().await;
    assert_eq!(are_aborted(), [false, false]);
    revoke(&[0x80]);
    acceptor.files.fresh().await;
    assert_eq!(are_aborted(), [true, false]);
}

#[test]
fn the_last_good_value_is_kept_and_each_reason_told_once() {
    let last = LastGood::default();
    let mut told = Vec::new();
    let mut read = |read: Result<u8, &'static str>| {
        let mut news = None;
        let got = last.or_last(read, |why| news = Some(why.to_owned()));
        told.extend(news);
        got
    };
    assert_eq!(read(Err("missing")), Err("missing"), "there is nothing to keep yet");
    assert_eq!(read(Ok(1)), Ok(1));
    for why in ["missing", "missing", "empty"] {
        assert_eq!(read(Err(why)), Ok(1));
    }
    assert_eq!(read(Ok(2)), Ok(2));
    assert_eq!(read(Err("empty")), Ok(2));
    assert_eq!(told, ["missing", "empty", "empty"]);
}
