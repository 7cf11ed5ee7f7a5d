//! Reads a server's resident memory from its `/metrics` page.

use anyhow::anyhow;
use etch_client::Client;

const NAME: &str = "process_resident_memory_bytes";

/// Returns the resident memory of the server at `endpoint`, in bytes. The error is a message to
/// print.
pub async fn resident(client: &Client, endpoint: &str) -> anyhow::Result<f64> {
    let page = client.metrics(endpoint).await.map_err(|e| anyhow!("fetch error: {e}"))?;
    value(&page)
}

fn value(page: &str) -> anyhow::Result<f64> {
    let found = page.lines().find_map(|line| line.strip_prefix(NAME)).map(str::trim);
    let found = found.ok_or_else(|| anyhow!("could not find: {NAME}"))?;
    found.parse().map_err(|e| anyhow!("parse error: {e}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn endpoints_are_read_as_for_every_command() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = [0; 1 << 10];
                let read = stream.read(&mut request).await.unwrap_or(0);
                // Ignore the HTTP/2 connection that the client also opens for gRPC.
                if request[..read].starts_with(b"GET /metrics ") {
                    let page = format!("HTTP/1.0 200 OK\r\n\r\n{NAME} 7\n");
                    stream.write_all(page.as_bytes()).await.expect("the client reads");
                }
            }
        });
        for (host, path) in
            [("127.0.0.1", ""), ("http://127.0.0.1", "/x"), ("HTTP://127.0.0.1", ""), ("", "")]
        {
            let endpoint = format!("{host}:{port}{path}");
            let client = Client::connect(endpoint.as_str()).await.expect("a client");
            assert_eq!(resident(&client, &endpoint).await.expect("a value"), 7.0, "{endpoint}");
        }
    }

    #[test]
    fn the_line_is_found() {
        let page =
            "# TYPE process_resident_memory_bytes gauge\nprocess_resident_memory_bytes 2.5e+07\n";
        assert_eq!(value(page).expect("a value"), 2.5e7);
        assert_eq!(
            value("x 1\n").expect_err("no value").to_string(),
            "could not find: process_resident_memory_bytes"
        );
    }
}
