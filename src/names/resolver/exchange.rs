//! Sends one DNS query to the name servers. The hickory crate provides the message encoding.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use hickory_resolver::net::NetError;
use hickory_resolver::proto::op::{Header, Message, MessageType, Query, ResponseCode};
use hickory_resolver::proto::rr::Record;
use hickory_resolver::proto::serialize::binary::{BinDecodable as _, BinDecoder};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use super::conf::Conf;
use crate::world::address::wildcard_for;
use crate::world::shortage::is_shortage;

/// The rest of a longer answer is ignored. This holds about 500 IPv4 addresses.
const MAX_ANSWER_BYTES: usize = 8 << 10;

/// Queries the name servers in order, each with the timeout `limit`, and returns the first answer
/// (empty for NXDOMAIN). The order matters, because later servers may not know an internal name.
pub(super) async fn ask(conf: &Conf, query: Query, limit: Duration) -> io::Result<Vec<Record>> {
    let mut request = Message::query();
    request.metadata.recursion_desired = true;
    request.add_query(query);

    let mut errors = Vec::new();
    for &server in &conf.servers {
        let answer = if conf.use_vc {
            over_tcp(server, &request, limit).await
        } else {
            over_udp(server, &request, limit).await
        };
        match answer.and_then(records) {
            Ok(records) => return Ok(records),
            Err(NetError::Io(error)) if is_shortage(&error) => {
                let errno = error.raw_os_error().map(io::Error::from_raw_os_error);
                return Err(errno.unwrap_or(error.kind().into()));
            }
            Err(error) => errors.push(format!("{}: {error}", server.ip())),
        }
    }
    Err(io::Error::other(errors.join("; ")))
}

fn records(answer: Message) -> Result<Vec<Record>, NetError> {
    let header = answer.metadata;
    match header.response_code {
        ResponseCode::NXDomain => Ok(Vec::new()),
        ResponseCode::NoError if !answer.answers.is_empty() => Ok(answer.answers),
        ResponseCode::NoError if header.truncation => Err(NetError::Truncated),
        ResponseCode::NoError if header.authoritative || header.recursion_available => {
            Ok(Vec::new())
        }
        ResponseCode::NoError => Err("does not resolve names for this machine".into()),
        code => Err(format!("answers {code}").into()),
    }
}

async fn over_udp(
    server: SocketAddr,
    request: &Message,
    limit: Duration,
) -> Result<Message, NetError> {
    // Connect the socket, so that it ignores other senders and fails at once if the port is closed.
    let socket = UdpSocket::bind(wildcard_for(server)).await?;
    socket.connect(server).await?;
    socket.send(&request.to_vec()?).await?;
    let receive = async {
        let mut buffer = vec![0; MAX_ANSWER_BYTES];
        loop {
            let length = socket.recv(&mut buffer).await?;
            if let Some(answer) = parse_answer(request, &buffer[..length]) {
                return io::Result::Ok(answer);
            }
        }
    };
    let answer = timeout(limit, receive)
        .await
        .map_err(|_| NetError::Timeout)??;
    if !answer.metadata.truncation {
        return Ok(answer);
    }
    // If TCP fails, use the truncated answer instead of reporting a DNS failure. Go clients such as
    // kubelet accept larger UDP answers, so they may still resolve the name without TCP.
    Ok(over_tcp(server, request, limit).await.unwrap_or(answer))
}

async fn over_tcp(
    server: SocketAddr,
    request: &Message,
    limit: Duration,
) -> Result<Message, NetError> {
    let exchange = async {
        // Each message follows its length in two bytes (RFC 1035, section 4.2.2).
        let query = request.to_vec()?;
        let length = u16::try_from(query.len()).map_err(io::Error::other)?;
        let mut stream = TcpStream::connect(server).await?;
        stream
            .write_all(&[&length.to_be_bytes()[..], &query].concat())
            .await?;
        let length = usize::from(stream.read_u16().await?);
        let mut answer = vec![0; length.min(MAX_ANSWER_BYTES)];
        stream.read_exact(&mut answer).await?;
        parse_answer(request, &answer).ok_or_else(|| "does not answer the query".into())
    };
    timeout(limit, exchange)
        .await
        .map_err(|_| NetError::Timeout)?
}

/// Parses a DNS response; [`None`] if it does not match the request. Like Go's resolver, ignores
/// malformed data after the answer section.
fn parse_answer(request: &Message, bytes: &[u8]) -> Option<Message> {
    let mut decoder = BinDecoder::new(bytes);
    let Header { metadata, counts } = Header::read(&mut decoder).ok()?;
    if metadata.id != request.metadata.id
        || metadata.message_type != MessageType::Response
        || counts.queries != 1
        || request.queries != [Query::read(&mut decoder).ok()?]
    {
        return None;
    }
    let mut answer = request.clone();
    answer.metadata = metadata;
    answer.add_answers((0..counts.answers).map_while(|_| Record::read(&mut decoder).ok()));
    answer.metadata.truncation |= answer.answers.len() < usize::from(counts.answers);
    Some(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_answer_to_the_request_is_taken() {
        let mut request = Message::query();
        request.add_query(Query::new());
        let is_taken = |change: fn(&mut Message)| {
            let mut answer = request.clone().into_response();
            change(&mut answer);
            parse_answer(&request, &answer.to_vec().unwrap()).is_some()
        };
        assert!(is_taken(|_| {}));
        assert!(!is_taken(|answer| answer.metadata.id ^= 1));
        assert!(!is_taken(
            |answer| answer.queries[0].name = "other.".parse().unwrap()
        ));
        assert!(parse_answer(&request, b"noise").is_none());
    }

    #[tokio::test]
    async fn only_the_first_8_kib_of_an_answer_are_read() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = listener.local_addr().unwrap();
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut query = vec![0; stream.read_u16().await.unwrap().into()];
            stream.read_exact(&mut query).await.unwrap();
            let mut answer = Message::from_vec(&query).unwrap().into_response();
            let ip = std::net::IpAddr::from([10, 0, 0, 1]);
            answer.add_answers(vec![
                Record::from_rdata(".".parse().unwrap(), 60, ip.into());
                2_000
            ]);
            let answer = answer.to_vec().unwrap();
            stream
                .write_u16(answer.len().try_into().unwrap())
                .await
                .unwrap();
            let _ = stream.write_all(&answer).await;
            stream
        };
        let mut request = Message::query();
        request.add_query(Query::new());
        let (answer, _) = tokio::join!(over_tcp(server, &request, Duration::from_mins(1)), serve);
        // The header and the query take 17 bytes, and each record 15.
        assert_eq!(answer.unwrap().answers.len(), (8_192 - 17) / 15);
    }
}
