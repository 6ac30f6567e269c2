//! The node on which the redirect is tested. The test's namespace is the node. The namespace `servers`
//! has a load balancer, which answers every connection with one byte, and `pod` is a pod of the node.

use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::fchown;
use std::sync::mpsc;
use std::{fs, io, thread};

pub(super) use lab::machine::USER;
use lab::machine::{AGENT_FILE, root_service, with_own_user};
use lab::netns;
use lab::process::command;
pub(super) use lab::process::shell;
use lab::procfs::load_in_words;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};

use crate::support::name_server::{Etc, NameServer, Protocols, Question, Reply};
use crate::support::*;

pub(super) const LOAD_BALANCER: &str = "192.0.2.10:6443";
/// The certificates of the lab cover this name.
pub(super) const NAME: &str = "kubernetes.default.svc:6443";
/// The operator's file, below `/etc`.
pub(super) const CONFIG: &str = "prismesh/config.yaml";
pub(super) const LOADED: &str = "loaded the rules";
/// If this variable is set, it names the script that gives each node a firewall.
pub(super) const FIREWALL: &str = "LAB_FIREWALL";
const NOBODY: u32 = 65_534;
const NETWORK: &str = "mount -t tmpfs none /run
    for pair in servers:1 pod:2; do
        name=${pair%:*} n=${pair#*:}
        ip netns add $name
        ip link add $name type veth peer name node netns $name
        ip address add 198.51.$n.1/24 dev $name
        ip address add fd00:$n::1/64 dev $name nodad
        ip -n $name address add 198.51.$n.2/24 dev node
        ip -n $name address add fd00:$n::2/64 dev node nodad
        ip link set $name up
        ip -n $name link set lo up
        ip -n $name link set node up
        ip -n $name route add default via 198.51.$n.1
        ip -n $name route add default via fd00:$n::1
    done
    ip route add default via 198.51.1.2
    ip route add default via fd00:1::2
    ip -n servers route add local 192.0.2.0/24 dev lo
    ip -n servers address add fd00:96::1 dev lo
    echo 1 | tee /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv6/conf/all/forwarding";

#[derive(Debug, PartialEq)]
pub(super) enum Path {
    Agent,
    Direct,
}

/// Calls `open` in another namespace. Sockets stay in the namespace of their creation.
pub(super) fn inside<T>(namespace: &str, open: impl FnOnce() -> io::Result<T>) -> Result<T> {
    let file = fs::File::open(format!("/run/netns/{namespace}"))?;
    Ok(netns::enter(&file, open)??)
}

/// Connects from the node, and finds out who answers a ClientHello.
pub(super) async fn connect(address: &str) -> Result<(Path, TcpStream)> {
    connect_from(None, address).await
}

pub(super) async fn connect_from(
    namespace: Option<&str>,
    address: &str,
) -> Result<(Path, TcpStream)> {
    let address: SocketAddr = address.parse()?;
    let dial = || std::net::TcpStream::connect_timeout(&address, START_TIMEOUT);
    let stream = match namespace {
        Some(name) => inside(name, dial)?,
        None => dial()?,
    };
    stream.set_nonblocking(true)?;
    let mut stream = TcpStream::from_std(stream)?;
    stream.write_all(&client_hello()?).await?;
    let first = timeout(allowed(TIMEOUT), stream.read_u8()).await??;
    Ok((
        if first == b'd' {
            Path::Direct
        } else {
            Path::Agent
        },
        stream,
    ))
}

pub(super) async fn dial_as_nobody(to: SocketAddr) -> Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    fchown(&socket, Some(NOBODY), None)?;
    Ok(socket.connect(to).await?)
}

/// Waits until two connections in a row take `path`.
///
/// One is not enough. It may reuse the source port of a connection that was reset, and then follows
/// that connection's conntrack entry instead of the rules.
pub(super) async fn wait_for_path(address: &str, path: Path) -> Result<Duration> {
    // Limit each attempt: a connection that is redirected to a frozen agent gets no answer.
    let takes_path = async || {
        let connected = timeout(allowed(millis(300)).min(secs(2)), connect(address)).await;
        matches!(connected, Ok(Ok((taken, _))) if taken == path)
    };
    let takes_path_twice = async || takes_path().await && takes_path().await;
    wait_until(&format!("{address}: {path:?}"), TIMEOUT, takes_path_twice)
        .await
        .with_context(|| shell("nft list sets").unwrap_or_default())
}

/// Repeats a check until it passes or times out. On a busy machine, the redirect can expire at any
/// moment, and then needs some time to recover fully.
pub(super) async fn eventually(mut check: impl AsyncFnMut() -> Result<()>) -> Result<()> {
    let mut result = Ok(());
    let passes = async || {
        result = check().await;
        result.is_ok()
    };
    lab::time::time_until(allowed(TIMEOUT), passes).await;
    result.with_context(|| format!("timed out, at {}", load_in_words()))
}

pub(super) async fn check_is_reset(mut stream: TcpStream) -> Result<()> {
    eventually(async || {
        let written = stream.write_all(b"more").await;
        let error = written.err().context("no reset")?;
        ensure!(error.kind() == io::ErrorKind::ConnectionReset, "{error}");
        Ok(())
    })
    .await
}

pub(super) struct Node {
    pub(super) env: TestEnv,
    pub(super) etc: Etc,
    pub(super) apiserver: Process,
    pub(super) agent: AgentBuilder,
    /// The server's ends of the direct connections.
    accepted: mpsc::Receiver<std::net::TcpStream>,
    _firewall: Option<Process>,
}

impl Node {
    /// Sets up the node and its servers, but neither starts the agent nor loads the redirect's
    /// rules.
    pub(super) async fn new(address: &str) -> Result<Node> {
        shell(NETWORK)?;
        let listener = match address.parse::<SocketAddr>()?.ip().is_loopback() {
            true => TcpListener::bind(address)?,
            false => inside("servers", || TcpListener::bind(address))?,
        };
        let (keep, accepted) = mpsc::channel();
        thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let _ = io::Write::write_all(&mut stream, b"d");
                let _ = keep.send(stream);
            }
        });
        let env = TestEnv::new().await?;
        let firewall = start_firewall(&env).await?;
        let certificate = env
            .ca
            .server_certificate("named", &[address.parse::<SocketAddr>()?.ip()])?;
        let apiserver = env
            .start_apiserver_with(11, |options| options.certificate = certificate)
            .await?;
        let agent = with_own_user(&env, env.agent())?
            .endpoint(11)
            .flag("--redirect", address);
        // nft prints the names of protocols if it knows them.
        let protocols = fs::read("/etc/protocols").unwrap_or_default();
        let etc = Etc::mount(env.dir())?;
        etc.write("protocols", protocols)?;
        shell("mount -t tmpfs -o mode=755 none /var/lib; mkdir /etc/prismesh")?;
        Ok(Node {
            etc,
            env,
            apiserver,
            agent,
            accepted,
            _firewall: firewall,
        })
    }

    pub(super) fn listen_in_both_families(&mut self) {
        let agent = self.agent.clone().set_flag("--listen", "127.0.0.1:7445");
        self.agent = agent.flag("--listen", "[::1]:7445");
    }

    /// Redirects [`NAME`], for which a name server gives these answers.
    pub(super) async fn redirect_name(
        &mut self,
        answer: impl Fn(&Question) -> Reply + Send + Sync + 'static,
    ) -> Result<NameServer> {
        self.agent = self.agent.clone().set_flag("--redirect", NAME);
        self.etc.write("resolv.conf", "nameserver 127.0.0.53\n")?;
        NameServer::start("127.0.0.53:53".parse()?, Protocols::Both, answer).await
    }

    /// Makes [`LOAD_BALANCER`] look healthy to the agent, by routing the agent's own connections
    /// for that address to the apiserver.
    pub(super) fn let_load_balancer_answer_probes(&self) -> Result<()> {
        let apiserver = self.env.endpoint(11);
        shell(&format!(
            "nft 'table ip probes {{ chain output {{ type nat hook output priority 0; meta skuid {USER} ip daddr 192.0.2.10 tcp dport 6443 dnat to {apiserver}; }}; }}'"
        ))
        .map(drop)
    }

    /// The server's end of a direct connection.
    pub(super) fn server_of(&self, client: &TcpStream) -> Result<std::net::TcpStream> {
        let client = client.local_addr()?;
        let is_peer = |end: &std::net::TcpStream| end.peer_addr().is_ok_and(|addr| addr == client);
        self.accepted.iter().find(is_peer).context("not accepted")
    }

    /// Writes the agent's flags to the operator's file.
    pub(super) fn write_config(&self) -> Result<()> {
        self.etc.write(CONFIG, self.agent.config())
    }

    /// Starts the root service, and waits until its log, whose name is `name`, has this text.
    pub(super) async fn start_service(&self, name: &str, user: u32, text: &str) -> Result<Process> {
        let service = root_service(command(&self.env.prismesh), user);
        let service = Process::start(name, self.env.dir(), service)?;
        let has_text = async || service.output().contains(text);
        wait_until(text, TIMEOUT, has_text)
            .await
            .with_context(|| service.output())?;
        Ok(service)
    }

    /// Starts the root service with the agent's settings, and waits for the rules.
    pub(super) async fn load(&self) -> Result<Process> {
        self.write_config()?;
        self.start_service("root", USER, LOADED).await
    }

    /// An agent that reads the configuration file that the root service writes, as it does under
    /// systemd.
    pub(super) fn agent_of_service(&self) -> AgentBuilder {
        let agent = self
            .agent
            .clone()
            .without_flag("--redirect")
            .without_flag("--static-endpoint");
        agent.flag("--config", AGENT_FILE)
    }
}

async fn start_firewall(env: &TestEnv) -> Result<Option<Process>> {
    let Some(script) = std::env::var_os(FIREWALL) else {
        return Ok(None);
    };
    let mut run = command(script);
    run.arg("run");
    let firewall = Process::start("firewall", env.dir(), run)?;
    let is_running = async || firewall.output().contains("the firewall is running");
    wait_until("the firewall is running", START_TIMEOUT, is_running)
        .await
        .with_context(|| firewall.output())?;
    Ok(Some(firewall))
}

pub(super) fn in_namespace_as_root(body: impl Future<Output = Result<()>>) -> Result<()> {
    if Need::Nftables.is_missing() {
        return Ok(());
    }
    netns::run_root_test_inside(|| tokio::runtime::Runtime::new()?.block_on(body))
}
