//! One query to one name server: over UDP, and over TCP if the answer is truncated.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use hickory_proto::op::{Edns, Message, MessageType, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};

use crate::Error;
use crate::dial::{any_port_for, connect};
use crate::error::Cause;

/// The UDP payload size that we advertise with EDNS. Answers of this size avoid IP fragmentation.
const UDP_PAYLOAD: u16 = 1232;

/// A name server, with the options of `resolv.conf` that concern one query.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NameServer {
    pub(crate) address: SocketAddr,
    pub(crate) timeout: Duration,
    pub(crate) is_tcp_only: bool,
}

impl NameServer {
    /// Queries the records of type `kind` for `name`, and fails if there are none. The name server
    /// is expected to follow CNAME records.
    pub(crate) async fn records(&self, name: &Name, kind: RecordType) -> Result<Vec<RData>, Error> {
        let mut query = Message::query();
        query.metadata.recursion_desired = true;
        let mut edns = Edns::new();
        edns.set_max_payload(UDP_PAYLOAD);
        query.add_query(Query::query(name.clone(), kind)).set_edns(edns);
        let answer = tokio::time::timeout(self.timeout, self.exchange(&query)).await;
        let answer = answer.map_err(|_| Error::new(Cause::SilentNameServer, "i/o timeout"))??;
        // An empty answer from a server that is neither authoritative nor recursive is only a
        // referral to another server.
        let is_referral =
            !answer.authoritative && !answer.recursion_available && answer.answers.is_empty();
        match answer.response_code {
            ResponseCode::NoError if is_referral => {
                return Err(Error::new(Cause::FailedQuery, "lame referral"));
            }
            ResponseCode::NoError => {}
            ResponseCode::NXDomain => return Err(Error::no_such_host()),
            _ => return Err(Error::new(Cause::FailedQuery, "server misbehaving")),
        }
        let records = answer.answers.into_iter().filter(|record| record.record_type() == kind);
        let records: Vec<RData> = records.map(|record| record.data).collect();
        if records.is_empty() { Err(Error::no_such_host()) } else { Ok(records) }
    }

    async fn exchange(&self, query: &Message) -> Result<Message, Error> {
        let bytes = query.to_vec().map_err(|error| Error::other(error.to_string()))?;
        if !self.is_tcp_only
            && let Some(answer) =
                self.over_udp(query, &bytes).await.map_err(|e| Error::os("udp", &e))?
        {
            return Ok(answer);
        }
        let stream = connect(self.address, None).await.map_err(|error| error.via("tcp"))?;
        let answer =
            Self::over_tcp(stream, &bytes).await.map_err(|error| Error::os("tcp", &error))?;
        answer_to(query, &answer).ok_or_else(|| Error::other("invalid DNS response"))
    }

    /// Sends the query over UDP. Returns `None` if the answer is truncated.
    async fn over_udp(&self, query: &Message, bytes: &[u8]) -> io::Result<Option<Message>> {
        // Connect the socket, so that the kernel drops packets from other senders and reports a
        // closed port at once.
        let socket = UdpSocket::bind(any_port_for(self.address)).await?;
        socket.connect(self.address).await?;
        socket.send(bytes).await?;
        let mut buffer = vec![0; 4096];
        loop {
            let length = socket.recv(&mut buffer).await?;
            let packet = &buffer[..length];
            // Check the ID and the truncation bit in the raw header, because a truncated message
            // may end within a record and fail to parse.
            if length > 2 && packet[..2] == bytes[..2] && packet[2] & 0b10 != 0 {
                return Ok(None);
            }
            if let Some(answer) = answer_to(query, packet) {
                return Ok(Some(answer));
            }
        }
    }

    async fn over_tcp(mut stream: TcpStream, bytes: &[u8]) -> io::Result<Vec<u8>> {
        let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
        stream.write_all(&[&length.to_be_bytes(), bytes].concat()).await?;
        let mut answer = vec![0; usize::from(stream.read_u16().await?)];
        stream.read_exact(&mut answer).await?;
        Ok(answer)
    }
}

/// Decodes a DNS message. Returns `None` if the message is malformed or is not the response to `query`.
fn answer_to(query: &Message, bytes: &[u8]) -> Option<Message> {
    Message::from_vec(bytes).ok().filter(|answer| {
        answer.message_type == MessageType::Response
            && answer.id == query.id
            && answer.queries == query.queries
    })
}
