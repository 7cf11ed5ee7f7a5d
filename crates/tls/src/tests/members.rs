//! Tests of TLS between members: certificate verification, allowed names, and reloading of changed
//! files.

use super::*;

/// Runs one handshake between two members. Returns the results of the accepting side and of the
/// dialing side.
pub(super) async fn meet(
    acceptor: &Acceptor,
    tls: Options,
    skip_verify: bool,
    host: &str,
) -> (Result<Secured<Pipe>, Refused>, std::io::Result<()>) {
    let options = PeerClientOptions { tls, skip_verify, ..PeerClientOptions::default() };
    let connector = Connector::new(options, silent()).expect("good files");
    dial(acceptor, &connector, host).await
}

pub(super) async fn dial(
    acceptor: &Acceptor,
    connector: &Connector,
    host: &str,
) -> (Result<Secured<Pipe>, Refused>, std::io::Result<()>) {
    let (near, far) = tokio::io::duplex(1 << 16);
    let limiter = HandshakeLimiter::new(Bounds::default());
    let accept = acceptor.accept(far, remote(), &limiter, SanCheck::Skip);
    let (met, dialled) = tokio::join!(accept, connector.connect(host, near));
    (met, dialled.map(drop))
}

#[tokio::test]
async fn a_member_takes_the_members_that_it_should() {
    let files = Files::new();
    files.sign("m1", "m1", &["m1.example", "10.0.0.1"], |_| {});
    files.sign("m2", "m2", &["m2.example"], |_| {});
    files.sign("shown", "shown", &[], |_| {});
    files.sign("nameless", "m1.example", &[], |_| {});
    let member = |name: &str| Options {
        cert_file: files.path(&format!("{name}.pem")),
        key_file: files.path(&format!("{name}-key.pem")),
        ..files.mutual()
    };
    let acceptor = Acceptor::new(member("m1"), silent()).expect("good files");
    let nameless = Acceptor::new(member("nameless"), silent()).expect("good files");
    let dialled = async |acceptor: &Acceptor, tls: &Options, skip: bool, host: &str| match meet(
        acceptor,
        tls.clone(),
        skip,
        host,
    )
    .await
    {
        (Ok(met), Ok(())) => met.common_name.unwrap_or_default(),
        (_, Err(why)) => why.to_string(),
        (Err(refused), Ok(())) => refused.why,
    };
    let m2 = member("m2");
    assert_eq!(dialled(&acceptor, &m2, false, "m1.example").await, "m2");
    assert_eq!(dialled(&acceptor, &m2, false, "10.0.0.1").await, "m2");
    let failed = "tls: failed to verify certificate: x509: ";
    for (acceptor, host, why) in [
        (&acceptor, "m3.example", "certificate is valid for m1.example, not m3.example"),
        (&acceptor, "10.0.0.3", "certificate is valid for 10.0.0.1, not 10.0.0.3"),
        (
            &nameless,
            "m1.example",
            "certificate relies on legacy Common Name field, use SANs instead",
        ),
        (
            &nameless,
            "[::1]",
            "cannot validate certificate for ::1 because it doesn't contain any IP SANs",
        ),
    ] {
        let said = dialled(acceptor, &m2, false, host).await;
        assert_eq!(said, format!("TLS to {host}: {failed}{why}"));
        assert_eq!(dialled(acceptor, &m2, true, host).await, "m2", "nothing is verified");
    }

    let with = |cns: &[&str], hosts: &[&str]| Options {
        allowed_cns: cns.iter().map(|name| (*name).to_owned()).collect(),
        allowed_hostnames: hosts.iter().map(|name| (*name).to_owned()).collect(),
        ..member("m2")
    };
    let unverified = "TLS to m1.example: client certificate authentication failed";
    let no = &format!("{unverified}: common name \"m1\", host names \"m1.example\"");
    for (tls, skip, want) in [
        (with(&["m0", "m1"], &[]), false, "m2"),
        (with(&["m0"], &[]), false, no),
        // Allowed names cannot be satisfied when verification is skipped, because the names in an unverified
        // certificate prove nothing.
        (with(&["m1"], &[]), true, unverified),
        (with(&[], &["10.0.0.1"]), false, "m2"),
        (with(&[], &["m0.example"]), false, no),
    ] {
        assert_eq!(dialled(&acceptor, &tls, skip, "m1.example").await, want, "{tls:?}");
    }

    let client = Options {
        client_cert_file: files.path("shown.pem"),
        client_key_file: files.path("shown-key.pem"),
        ..member("m2")
    };
    assert_eq!(dialled(&acceptor, &client, false, "m1.example").await, "shown");
    let other = Files::new();
    let stranger = Options { trusted_ca_file: other.path("ca.pem"), ..member("m2") };
    let said = dialled(&acceptor, &stranger, false, "m1.example").await;
    assert!(
        said.starts_with(&format!("TLS to m1.example: {failed}certificate signed by")),
        "{said}"
    );
}

#[tokio::test]
async fn a_member_shows_its_new_certificate_at_once() {
    let files = Files::new();
    files.sign("m2", "m2", &[], |_| {});
    let acceptor = Acceptor::new(files.mutual(), silent()).expect("good files");
    let tls = Options {
        cert_file: files.path("m2.pem"),
        key_file: files.path("m2-key.pem"),
        ..files.mutual()
    };
    let options = PeerClientOptions {
        tls,
        server_name: "localhost".to_owned(),
        ..PeerClientOptions::default()
    };
    let connector = Connector::new(options, silent()).expect("good files");
    let name = async || {
        let (met, dialled) = dial(&acceptor, &connector, "10.9.8.7").await;
        dialled.expect("connected by the name that was given");
        met.expect("let in").common_name
    };
    assert_eq!(name().await.as_deref(), Some("m2"));
    files.sign("m2", "m2 again", &[], |_| {});
    assert_eq!(name().await.as_deref(), Some("m2 again"));
}

#[tokio::test]
async fn a_port_without_tls_is_named() {
    let files = Files::new();
    let options = PeerClientOptions { tls: files.mutual(), ..PeerClientOptions::default() };
    let connector = Connector::new(options, silent()).expect("good files");
    let (near, mut far) = tokio::io::duplex(1 << 16);
    let answer = async {
        far.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.expect("written");
        far
    };
    let (dialled, _far) = tokio::join!(connector.connect("m1.example", near), answer);
    let why = dialled.expect_err("no TLS").to_string();
    assert!(why.starts_with("TLS to m1.example: ") && why.ends_with("does not speak TLS"), "{why}");
}
