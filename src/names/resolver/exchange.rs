//! One question to one name server.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Edns, Header, Message, MessageType, Metadata, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable as _, BinDecoder};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{sleep, timeout};

use super::conf::{Conf, Server};
use super::error::QueryError;
use crate::world::Family;
use crate::world::address::wildcard_for;

/// The delays before each retransmission over UDP.
const RETRANSMIT_DELAYS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(2)];
/// A name server that has not answered over UDP after this time is also asked over TCP.
const TCP_FALLBACK_DELAY: Duration = Duration::from_secs(3);
/// Time for the complete answer over TCP after a truncated answer over UDP. After that, the
/// truncated answer counts.
const TRUNCATED_RETRY_TIMEOUT: Duration = Duration::from_secs(3);
/// The answer size that is offered with `edns0`: it avoids fragments (DNS flag day 2020).
const EDNS_PAYLOAD_BYTES: u16 = 1232;
/// The size of the receive buffer. The kernel cuts longer datagrams off.
const MAX_DATAGRAM_BYTES: usize = 4096;
/// Maximum length of a CNAME chain.
const MAX_ALIASES: usize = 16;

/// An answer that needs no further question.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum DnsAnswer {
    /// The addresses of the name, and their TTL.
    Addresses(Vec<IpAddr>, Duration),
    /// The name exists without an address of this family.
    NoData,
    /// The name does not exist in any family.
    NoName,
}

/// Asks one name server, and repeats the question if necessary. The caller limits the time.
pub(super) async fn query_server(
    server: &Server,
    conf: &Conf,
    name: &Name,
    family: Family,
) -> Result<DnsAnswer, QueryError> {
    let question = Question::new(name, family);
    let addr = server.address()?;
    match query_over_any(addr, conf, &question, conf.edns0).await {
        // Old servers answer like this if they do not know EDNS.
        Err(QueryError::Code(ResponseCode::FormErr | ResponseCode::NotImp)) if conf.edns0 => {
            query_over_any(addr, conf, &question, false).await
        }
        answer => answer,
    }
}

struct Question {
    query: Query,
    family: Family,
}

/// The parts of a name server's message that are needed.
struct Reply {
    metadata: Metadata,
    queries: Vec<Query>,
    answers: Vec<Record>,
    /// Some answers could not be parsed.
    is_incomplete: bool,
}

impl Reply {
    /// Parses as much as possible. Like glibc, the parser needs only the header, the question and
    /// the answers.
    fn parse(bytes: &[u8]) -> Option<Reply> {
        if let Ok(Message {
            metadata,
            queries,
            answers,
            ..
        }) = Message::from_vec(bytes)
        {
            return Some(Reply {
                metadata,
                queries,
                answers,
                is_incomplete: false,
            });
        }
        let mut decoder = BinDecoder::new(bytes);
        let Header { metadata, counts } = Header::read(&mut decoder).ok()?;
        let queries: Vec<Query> = (0..counts.queries)
            .map_while(|_| Query::read(&mut decoder).ok())
            .collect();
        let answers: Vec<Record> = (0..counts.answers)
            .map_while(|_| Record::read(&mut decoder).ok())
            .collect();
        let is_incomplete = answers.len() < usize::from(counts.answers);
        Some(Reply {
            metadata,
            queries,
            answers,
            is_incomplete,
        })
    }
}

impl Question {
    fn new(name: &Name, family: Family) -> Question {
        let kind = match family {
            Family::V4 => RecordType::A,
            Family::V6 => RecordType::AAAA,
        };
        Question {
            query: Query::query(name.clone(), kind),
            family,
        }
    }

    /// The message with this question, and its id.
    fn message(&self, edns: bool) -> Result<(u16, Vec<u8>), QueryError> {
        let mut message = Message::query();
        message.metadata.id = rand::random();
        message.metadata.recursion_desired = true;
        message.add_query(self.query.clone());
        if edns {
            let mut edns = Edns::new();
            edns.set_max_payload(EDNS_PAYLOAD_BYTES);
            message.set_edns(edns);
        }
        Ok((message.metadata.id, message.to_vec()?))
    }

    /// Parses a message; [`None`] if the message does not belong to this question.
    fn parse_reply(&self, id: u16, bytes: &[u8]) -> Option<Reply> {
        let message = Reply::parse(bytes)?;
        let is_response =
            message.metadata.id == id && message.metadata.message_type == MessageType::Response;
        // A server that cannot parse a question may omit it from its answer.
        let is_error = matches!(
            message.metadata.response_code,
            ResponseCode::FormErr | ResponseCode::NotImp
        );
        let has_question =
            message.queries == [self.query.clone()] || (is_error && message.queries.is_empty());
        (is_response && has_question).then_some(message)
    }

    fn answer(&self, message: &Reply) -> Result<DnsAnswer, QueryError> {
        match message.metadata.response_code {
            ResponseCode::NXDomain => return Ok(DnsAnswer::NoName),
            ResponseCode::NoError => {}
            code => return Err(QueryError::Code(code)),
        }
        let (addrs, ttl) = self.addresses(message);
        if !addrs.is_empty() {
            return Ok(DnsAnswer::Addresses(addrs, ttl));
        }
        if message.is_incomplete {
            return Err(QueryError::Unreadable);
        }
        let metadata = &message.metadata;
        // An empty answer of a server that neither recurses nor is authoritative is a referral. It
        // says nothing about the name.
        if message.answers.is_empty() && !metadata.authoritative && !metadata.recursion_available {
            return Err(QueryError::NoRecursion);
        }
        Ok(DnsAnswer::NoData)
    }

    /// The addresses of the name, or of the end of its CNAME chain, and the lowest TTL of all
    /// records involved.
    fn addresses(&self, message: &Reply) -> (Vec<IpAddr>, Duration) {
        let mut names = BTreeSet::from([self.query.name().to_lowercase()]);
        let mut ttl = u32::MAX;
        // CNAME records may come in any order, so each pass follows at least one more link.
        for _ in 0..MAX_ALIASES {
            let before = names.len();
            for record in &message.answers {
                if let RData::CNAME(alias) = &record.data
                    && names.contains(&record.name.to_lowercase())
                {
                    names.insert(alias.0.to_lowercase());
                    ttl = ttl.min(record.ttl);
                }
            }
            if names.len() == before {
                break;
            }
        }
        let mut addrs = Vec::new();
        for record in &message.answers {
            let addr = record
                .data
                .ip_addr()
                .filter(|ip| Family::of(*ip) == self.family);
            // Some name servers block a name by returning an address that cannot be dialled.
            let addr = addr.filter(|ip| !ip.is_unspecified() && !ip.is_multicast());
            if let Some(addr) = addr.filter(|_| names.contains(&record.name.to_lowercase())) {
                addrs.push(addr);
                ttl = ttl.min(record.ttl);
            }
        }
        (addrs, Duration::from_secs(ttl.into()))
    }
}

async fn query_over_any(
    addr: SocketAddr,
    conf: &Conf,
    question: &Question,
    edns: bool,
) -> Result<DnsAnswer, QueryError> {
    if conf.use_vc {
        return query_over_tcp(addr, question, edns).await;
    }
    let mut datagrams = std::pin::pin!(query_over_udp(addr, question, edns));
    let stream = async {
        sleep(TCP_FALLBACK_DELAY).await;
        query_over_tcp(addr, question, edns).await
    };
    tokio::select! {
        answer = &mut datagrams => answer,
        Ok(answer) = stream => Ok(answer),
        else => datagrams.await,
    }
}

async fn query_over_udp(
    addr: SocketAddr,
    question: &Question,
    edns: bool,
) -> Result<DnsAnswer, QueryError> {
    let (id, bytes) = question.message(edns)?;
    let socket = UdpSocket::bind(wildcard_for(addr)).await?;
    // A connected socket receives datagrams only from this server, and an error if its port is
    // closed.
    socket.connect(addr).await?;
    socket.send(&bytes).await?;
    let mut again = RETRANSMIT_DELAYS.iter();
    let mut buffer = [0; MAX_DATAGRAM_BYTES];
    let message = loop {
        let length = match again.as_slice().first() {
            None => socket.recv(&mut buffer).await?,
            Some(wait) => match timeout(*wait, socket.recv(&mut buffer)).await {
                Ok(received) => received?,
                Err(_) => {
                    again.next();
                    socket.send(&bytes).await?;
                    continue;
                }
            },
        };
        if let Some(message) = buffer
            .get(..length)
            .and_then(|bytes| question.parse_reply(id, bytes))
        {
            break message;
        }
    };
    if !message.metadata.truncation {
        return question.answer(&message);
    }
    match timeout(
        TRUNCATED_RETRY_TIMEOUT,
        query_over_tcp(addr, question, edns),
    )
    .await
    {
        Ok(Ok(answer)) => Ok(answer),
        // TCP failed too. The addresses in the truncated answer are usable, but their absence
        // proves nothing.
        _ => match question.answer(&message)? {
            answer @ DnsAnswer::Addresses(..) => Ok(answer),
            _ => Err(QueryError::Truncated),
        },
    }
}

async fn query_over_tcp(
    addr: SocketAddr,
    question: &Question,
    edns: bool,
) -> Result<DnsAnswer, QueryError> {
    let (id, bytes) = question.message(edns)?;
    let length = u16::try_from(bytes.len()).map_err(|_| QueryError::TooLong)?;
    let mut stream = TcpStream::connect(addr).await?;
    stream
        .write_all(&[&length.to_be_bytes()[..], &bytes].concat())
        .await?;
    let mut answer = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut answer).await?;
    let message = question.parse_reply(id, &answer);
    question.answer(&message.ok_or(QueryError::WrongQuestion)?)
}
