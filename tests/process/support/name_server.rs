//! DNS servers with prepared answers, written by hand so that they share no code with the resolver
//! under test, and an /etc that glibc and the agent read instead of the machine's.

use std::fs;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

/// The answer to a question.
#[derive(Clone, Debug)]
pub(crate) enum Reply {
    /// These addresses, with this time to live in seconds.
    Addresses(Vec<IpAddr>, u32),
    /// The name exists, but has no address of this family.
    NoData,
    /// The name does not exist.
    NxDomain,
    /// This response code without addresses.
    Code(u8),
    /// No answer.
    Silence,
    /// Another answer after a delay.
    After(Duration, Box<Reply>),
    /// All addresses over TCP. Over UDP only the first one, marked as truncated.
    Truncated(Vec<IpAddr>),
    /// A malformed reply: it has these addresses, and announces an additional record that is
    /// missing.
    MissingRecord(Vec<IpAddr>),
}

pub(crate) const FORMERR: u8 = 1;
pub(crate) const SERVFAIL: u8 = 2;
pub(crate) const NOTIMP: u8 = 4;
pub(crate) const REFUSED: u8 = 5;

/// A question for addresses.
#[derive(Clone, Debug)]
pub(crate) struct Question {
    /// The name in lower case, without the final dot.
    pub(crate) name: String,
    /// Whether it asks for IPv6 addresses.
    pub(crate) ipv6: bool,
}

/// The protocols over which a server answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocols {
    Both,
    /// TCP connections are refused.
    Udp,
    /// Only TCP is served. Queries over UDP are ignored.
    Tcp,
}

type Answer = Arc<dyn Fn(&Question) -> Reply + Send + Sync>;

/// A DNS server, until it is dropped.
pub(crate) struct NameServer {
    tasks: Vec<JoinHandle<()>>,
}

impl NameServer {
    pub(crate) async fn start(
        addr: SocketAddr,
        protocols: Protocols,
        answer: impl Fn(&Question) -> Reply + Send + Sync + 'static,
    ) -> Result<NameServer> {
        let answer: Answer = Arc::new(answer);
        let udp = bind(async || UdpSocket::bind(addr).await)
            .await
            .with_context(|| format!("udp {addr}"))?;
        let mut tasks = vec![tokio::spawn(serve_udp(
            Arc::new(udp),
            protocols,
            answer.clone(),
        ))];
        if protocols != Protocols::Udp {
            let tcp = bind(async || TcpListener::bind(addr).await)
                .await
                .with_context(|| format!("tcp {addr}"))?;
            tasks.push(tokio::spawn(serve_tcp(tcp, answer)));
        }
        Ok(NameServer { tasks })
    }
}

/// Repeats an attempt to bind: the previous server on this address may still be ending.
async fn bind<T>(attempt: impl AsyncFn() -> std::io::Result<T>) -> std::io::Result<T> {
    for _ in 0..100 {
        match attempt().await {
            Err(error) if error.kind() == ErrorKind::AddrInUse => {
                sleep(Duration::from_millis(20)).await;
            }
            result => return result,
        }
    }
    attempt().await
}

impl Drop for NameServer {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

async fn serve_udp(socket: Arc<UdpSocket>, protocols: Protocols, answer: Answer) {
    let mut buffer = [0; 1500];
    while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
        let (query, answer, socket) = (
            buffer[..length].to_vec(),
            answer.clone(),
            Arc::downgrade(&socket),
        );
        tokio::spawn(async move {
            let message = reply_to(&query, &answer, false)
                .await
                .filter(|_| protocols != Protocols::Tcp)?;
            socket.upgrade()?.send_to(&message, from).await.ok()
        });
    }
}

async fn serve_tcp(listener: TcpListener, answer: Answer) {
    while let Ok((stream, _)) = listener.accept().await {
        tokio::spawn(serve_connection(stream, answer.clone()));
    }
}

async fn serve_connection(mut stream: TcpStream, answer: Answer) -> Option<()> {
    loop {
        let mut query = vec![0; usize::from(stream.read_u16().await.ok()?)];
        stream.read_exact(&mut query).await.ok()?;
        let Some(message) = reply_to(&query, &answer, true).await else {
            continue;
        };
        stream
            .write_u16(u16::try_from(message.len()).ok()?)
            .await
            .ok()?;
        stream.write_all(&message).await.ok()?;
    }
}

/// The message that answers a query (RFC 1035, section 4.1). [`None`] for [`Reply::Silence`] and
/// for anything but a question for addresses.
async fn reply_to(query: &[u8], answer: &Answer, tcp: bool) -> Option<Vec<u8>> {
    let (mut labels, mut offset) = (Vec::new(), 12);
    loop {
        let length = usize::from(*query.get(offset)?);
        offset += 1;
        if length == 0 {
            break;
        }
        labels.push(String::from_utf8_lossy(query.get(offset..offset + length)?).to_lowercase());
        offset += length;
    }
    let question = query.get(12..offset + 4)?;
    let ipv6 = match query.get(offset + 1)? {
        1 => false,
        28 => true,
        _ => return None,
    };
    let mut reply = answer(&Question {
        name: labels.join("."),
        ipv6,
    });
    while let Reply::After(delay, next) = reply {
        sleep(delay).await;
        reply = *next;
    }
    let additional = u8::from(matches!(reply, Reply::MissingRecord(_)));
    let (code, truncated, addresses, ttl) = match reply {
        Reply::Addresses(addresses, ttl) => (0, false, addresses, ttl),
        Reply::NoData => (0, false, Vec::new(), 0),
        Reply::NxDomain => (3, false, Vec::new(), 0),
        Reply::Code(code) => (code, false, Vec::new(), 0),
        Reply::Silence | Reply::After(..) => return None,
        Reply::MissingRecord(addresses) => (0, false, addresses, 60),
        Reply::Truncated(addresses) if tcp => (0, false, addresses, 60),
        Reply::Truncated(addresses) => (0, true, addresses.into_iter().take(1).collect(), 60),
    };
    let addresses: Vec<IpAddr> = addresses
        .into_iter()
        .filter(|address| address.is_ipv6() == ipv6)
        .collect();
    let count = u8::try_from(addresses.len()).ok()?;
    // A response, recursion desired and available.
    let flags = [0x81 | if truncated { 2 } else { 0 }, 0x80 | code];
    let mut message = [
        &query[..2],
        &flags,
        &[0, 1, 0, count, 0, 0, 0, additional],
        question,
    ]
    .concat();
    for address in addresses {
        // The name is a pointer to the one in the question.
        message.extend([0xc0, 12, 0, if ipv6 { 28 } else { 1 }, 0, 1]);
        message.extend(ttl.to_be_bytes());
        match address {
            IpAddr::V4(v4) => message.extend([&[0, 4], &v4.octets()[..]].concat()),
            IpAddr::V6(v6) => message.extend([&[0, 16], &v6.octets()[..]].concat()),
        }
    }
    Some(message)
}

/// A directory that is mounted over /etc. To be used only in a namespace, whose mounts nothing
/// outside sees.
pub(crate) struct Etc(PathBuf);

impl Etc {
    pub(crate) fn mount(dir: &Path) -> Result<Etc> {
        let etc = dir.join("etc");
        fs::create_dir(&etc)?;
        fs::write(etc.join("nsswitch.conf"), "hosts: files dns\n")?;
        fs::write(etc.join("host.conf"), "multi on\n")?;
        fs::write(etc.join("hosts"), "127.0.0.1 localhost\n")?;
        let mounted = Command::new("mount")
            .arg("--bind")
            .arg(&etc)
            .arg("/etc")
            .status()?;
        ensure!(mounted.success(), "mount: {mounted}");
        Ok(Etc(etc))
    }

    /// Replaces a file atomically, so that no process reads half of it.
    pub(crate) fn write(&self, name: &str, content: impl AsRef<[u8]>) -> Result<()> {
        let draft = self.0.join("draft");
        fs::write(&draft, content)?;
        Ok(fs::rename(draft, self.0.join(name))?)
    }

    pub(crate) fn remove(&self, name: &str) -> Result<()> {
        Ok(fs::remove_file(self.0.join(name))?)
    }
}

/// The addresses that glibc finds for a name, and how long that takes. No addresses after `limit`.
pub(crate) async fn resolve_with_glibc(
    name: &str,
    limit: Duration,
) -> Result<(Vec<IpAddr>, Duration)> {
    let begin = Instant::now();
    let getent = tokio::process::Command::new("getent")
        .args(["ahosts", name])
        .kill_on_drop(true)
        .output();
    let Ok(output) = timeout(limit, getent).await else {
        return Ok((Vec::new(), begin.elapsed()));
    };
    let output = output.context("cannot run getent")?;
    let text = String::from_utf8_lossy(&output.stdout);
    let words = text
        .lines()
        .filter_map(|line| line.split(' ').next()?.parse().ok());
    let mut addresses: Vec<IpAddr> = words.map(|ip: IpAddr| ip.to_canonical()).collect();
    addresses.sort();
    addresses.dedup();
    Ok((addresses, begin.elapsed()))
}
