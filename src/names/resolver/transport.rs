//! Carries hickory's questions to one name server.
//!
//! hickory's own UDP client loses the scope of `fe80::1%eth0`, does not notice a closed port, and
//! discards answers that are damaged or truncated although they contain addresses.

use std::future::{Ready, ready};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use hickory_resolver::config::ConnectionConfig;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::tcp::TcpClientStream;
use hickory_resolver::net::xfer::FirstAnswer as _;
use hickory_resolver::net::{DnsHandle, NetError};
use hickory_resolver::proto::op::{
    DnsRequest, DnsResponse, Header, Message, MessageType, Query, ResponseCode,
};
use hickory_resolver::proto::rr::Record;
use hickory_resolver::proto::serialize::binary::{BinDecodable as _, BinDecoder};
use hickory_resolver::{ConnectionProvider, PoolContext};
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::world::address::wildcard_for;

/// Time limit for one question to one name server.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before the first retransmission over UDP. Each further delay is twice as long.
const RETRANSMIT_DELAY: Duration = Duration::from_secs(1);
/// How long UDP has before TCP is tried too, and TCP before a truncated answer is used.
const FALLBACK_DELAY: Duration = Duration::from_secs(3);

#[derive(Clone)]
pub(super) struct Transport {
    pub(super) server: SocketAddr,
    pub(super) tcp_only: bool,
    pub(super) runtime: TokioRuntimeProvider,
}

impl ConnectionProvider for Transport {
    type Conn = Transport;
    type FutureConn = Ready<Result<Transport, NetError>>;
    type RuntimeProvider = TokioRuntimeProvider;

    fn new_connection(
        &self,
        _: IpAddr,
        _: &ConnectionConfig,
        _: &PoolContext,
    ) -> Result<Self::FutureConn, NetError> {
        Ok(ready(Ok(self.clone())))
    }

    fn runtime_provider(&self) -> &TokioRuntimeProvider {
        &self.runtime
    }
}

impl DnsHandle for Transport {
    type Response = BoxStream<'static, Result<DnsResponse, NetError>>;
    type Runtime = TokioRuntimeProvider;

    fn send(&self, request: DnsRequest) -> Self::Response {
        let transport = self.clone();
        Box::pin(stream::once(async move {
            match transport.exchange(&request).await {
                Ok(answer) if is_referral(&answer) => {
                    Err("does not resolve names for this machine".into())
                }
                Ok(answer) => Ok(DnsResponse::from_message(answer)?),
                // hickory would replace the reason by "no connections available".
                Err(NetError::Io(error)) => Err(error.to_string().into()),
                Err(error) => Err(error),
            }
        }))
    }
}

impl Transport {
    async fn exchange(&self, request: &DnsRequest) -> Result<Message, NetError> {
        if self.tcp_only {
            return self.over_tcp(request).await;
        }
        let fallback = async {
            sleep(FALLBACK_DELAY).await;
            self.over_tcp(request).await
        };
        let mut answer = tokio::select! {
            answer = self.over_udp(request) => answer?,
            Ok(answer) = fallback => return Ok(answer),
        };
        if !answer.metadata.truncation {
            return Ok(answer);
        }
        if let Ok(Ok(complete)) = timeout(FALLBACK_DELAY, self.over_tcp(request)).await {
            return Ok(complete);
        }
        // The records of a truncated answer are usable, but their absence proves nothing.
        if answer.answers.is_empty() {
            return Err(NetError::Truncated);
        }
        answer.metadata.truncation = false;
        Ok(answer)
    }

    async fn over_udp(&self, request: &DnsRequest) -> Result<Message, NetError> {
        // A connected socket receives only from this server, and fails if the port is closed.
        let socket = UdpSocket::bind(wildcard_for(self.server)).await?;
        socket.connect(self.server).await?;
        let mut buffer = vec![0; 4096];
        let (mut send_at, mut delay) = (Instant::now(), RETRANSMIT_DELAY);
        loop {
            tokio::select! {
                () = sleep_until(send_at) => {
                    socket.send(&request.to_vec()?).await?;
                    send_at += delay;
                    delay *= 2;
                }
                length = socket.recv(&mut buffer) => {
                    if let Some(answer) = parse_answer(request, &buffer[..length?]) {
                        return Ok(answer);
                    }
                }
            }
        }
    }

    async fn over_tcp(&self, request: &DnsRequest) -> Result<Message, NetError> {
        let runtime = self.runtime.clone();
        let connection =
            TcpClientStream::exchange(self.server, None, QUERY_TIMEOUT, None, runtime).await?;
        let answer = connection.send(request.clone()).first_answer().await?;
        Ok(answer.into_message())
    }
}

/// Like glibc, reads nothing after the answer section. [`None`] if the datagram does not belong to
/// the request.
fn parse_answer(request: &Message, datagram: &[u8]) -> Option<Message> {
    let mut decoder = BinDecoder::new(datagram);
    let Header { metadata, counts } = Header::read(&mut decoder).ok()?;
    if metadata.id != request.metadata.id || metadata.message_type != MessageType::Response {
        return None;
    }
    // A server that cannot parse a question may omit it from its answer.
    let may_omit_question = matches!(
        metadata.response_code,
        ResponseCode::FormErr | ResponseCode::NotImp
    );
    match counts.queries {
        0 if may_omit_question => {}
        1 if request.queries.contains(&Query::read(&mut decoder).ok()?) => {}
        _ => return None,
    }
    let mut answer = request.clone();
    answer.metadata = metadata;
    answer.add_answers((0..counts.answers).map_while(|_| Record::read(&mut decoder).ok()));
    answer.metadata.truncation |= answer.answers.len() < usize::from(counts.answers);
    Some(answer)
}

/// An empty answer of a server that neither recurses nor is authoritative says nothing about the name.
fn is_referral(answer: &Message) -> bool {
    answer.metadata.response_code == ResponseCode::NoError
        && answer.answers.is_empty()
        && !answer.metadata.authoritative
        && !answer.metadata.recursion_available
}
