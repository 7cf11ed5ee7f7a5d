//! A non-blocking TCP connection of the load generator, with or without TLS.

use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use rustls::{ClientConfig, ClientConnection};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// rustls asks for a few KiB at a time, which would cost a system call each.
const TLS_READ_BUFFER_BYTES: usize = 256 << 10;

/// A connection whose reads and writes fail with `WouldBlock` instead of waiting.
pub struct Socket {
    tcp: BufReader<TcpStream>,
    tls: Option<ClientConnection>,
}

impl Socket {
    /// Connects. With `tls`, also waits for the handshake.
    pub fn connect(to: SocketAddr, tls: Option<&Arc<ClientConfig>>) -> io::Result<Socket> {
        let mut tcp = TcpStream::connect_timeout(&to, CONNECT_TIMEOUT)?;
        tcp.set_nodelay(true)?;
        let handshake = |config: &Arc<ClientConfig>| {
            let mut tls = ClientConnection::new(Arc::clone(config), to.ip().into())
                .map_err(io::Error::other)?;
            tcp.set_read_timeout(Some(CONNECT_TIMEOUT))?;
            tls.complete_io(&mut tcp).map(|_| tls)
        };
        let tls = tls.map(handshake).transpose()?;
        tcp.set_nonblocking(true)?;
        let capacity = if tls.is_some() { TLS_READ_BUFFER_BYTES } else { 0 };
        Ok(Socket { tcp: BufReader::with_capacity(capacity, tcp), tls })
    }

    /// Returns the TCP socket, for registration with epoll.
    pub fn tcp(&self) -> &TcpStream {
        self.tcp.get_ref()
    }

    /// Whether the connection uses TLS.
    pub fn has_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Whether encrypted bytes wait for a `flush`.
    pub fn wants_flush(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.wants_write())
    }
}

impl Read for Socket {
    /// If this call does not fill `buffer`, no bytes are left that epoll would not report.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else { return self.tcp.get_mut().read(buffer) };
        let mut filled = 0;
        while filled < buffer.len() {
            match tls.reader().read(&mut buffer[filled..]) {
                Ok(0) => break,
                Ok(bytes) => filled += bytes,
                Err(e) if e.kind() == ErrorKind::WouldBlock => match tls.read_tls(&mut self.tcp) {
                    Ok(_) => _ = tls.process_new_packets().map_err(io::Error::other)?,
                    Err(e) if e.kind() == ErrorKind::WouldBlock && filled > 0 => break,
                    Err(e) => return Err(e),
                },
                Err(e) => return Err(e),
            }
        }
        Ok(filled)
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.flush()?;
        match &mut self.tls {
            Some(tls) => tls.writer().write(bytes),
            None => self.tcp.get_mut().write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        while let Some(tls) = self.tls.as_mut().filter(|tls| tls.wants_write()) {
            tls.write_tls(self.tcp.get_mut())?;
        }
        Ok(())
    }
}
