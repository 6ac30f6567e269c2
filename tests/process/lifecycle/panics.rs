//! Panics in each task of the agent, caused by a seam that panics on demand.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lab::client::Client;
use lab::status::admin_page;
use lab::watcher::Watcher;
use prismesh::internal::agent::Sockets;
use prismesh::internal::config::Sources;
use prismesh::internal::engine::event::{ProbeRequest, ProbeResult};
use prismesh::internal::world::real::SystemClock;
use prismesh::internal::world::{
    BoxFuture, DatagramSocket, Listener, Lookup, PingHandshake, Prober, Received, Resolver, Stream,
    World,
};

use crate::support::in_process::{InProcessAgent, write_config};
use crate::support::*;

/// Host number of the agent.
const HOST: u8 = 31;

/// A switch that causes panics while it is on.
#[derive(Clone, Default)]
struct PanicSwitch(Arc<AtomicBool>);

impl PanicSwitch {
    fn set(&self, on: bool) {
        self.0.store(on, Ordering::Relaxed);
    }

    fn check(&self, action: &str) {
        assert!(
            !self.0.load(Ordering::Relaxed),
            "{action} panics, because the test wants it"
        );
    }
}

/// A seam that panics while its switch is on.
struct Panicking<T>(T, PanicSwitch);

impl DatagramSocket for Panicking<Box<dyn DatagramSocket>> {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    fn send<'a>(&'a self, to: SocketAddr, bytes: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        self.1.check("sending");
        self.0.send(to, bytes)
    }

    fn receive<'a>(&'a self, buffer: &'a mut [u8]) -> BoxFuture<'a, io::Result<Received>> {
        self.1.check("receiving");
        self.0.receive(buffer)
    }
}

impl Prober for Panicking<Arc<dyn Prober>> {
    fn open_for_pings(
        &self,
        stream: Box<dyn Stream>,
        request: ProbeRequest,
    ) -> BoxFuture<'_, PingHandshake> {
        self.1.check("probing");
        self.0.open_for_pings(stream, request)
    }

    fn probe(&self, request: ProbeRequest) -> BoxFuture<'_, ProbeResult> {
        Box::pin(async {
            self.1.check("probing");
            self.0.probe(request).await
        })
    }
}

impl Listener for Panicking<Box<dyn Listener>> {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    fn try_accept(&self) -> io::Result<Option<(Box<dyn Stream>, SocketAddr)>> {
        self.0.try_accept()
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn Stream>, SocketAddr)>> {
        Box::pin(async {
            let accepted = self.0.accept().await;
            self.1.check("accepting");
            accepted
        })
    }
}

/// Resolves every name to one IPv4 address.
struct OneAddress(IpAddr, PanicSwitch);

impl Resolver for OneAddress {
    fn lookup<'a>(&'a self, _: &'a str) -> BoxFuture<'a, io::Result<Lookup>> {
        Box::pin(async move {
            self.1.check("resolving a name");
            Ok(Lookup {
                addrs: vec![self.0],
                ttl: secs(60),
                complete: true,
            })
        })
    }
}

/// A switch for each seam.
#[derive(Default)]
struct Switches {
    datagram: PanicSwitch,
    prober: PanicSwitch,
    resolver: PanicSwitch,
    proxy: PanicSwitch,
    admin: PanicSwitch,
}

/// An agent whose seams can panic. Its endpoints are host 11, and a name that resolves to host 12.
struct Setup {
    switches: Switches,
    agent: InProcessAgent,
    client: Client,
}

fn sources(env: &TestEnv) -> Result<Sources> {
    env.create_keyring()?;
    let (addr, name) = (
        env.endpoint(11),
        format!("api.test:{}", env.endpoint(12).port()),
    );
    write_config(
        env,
        HOST,
        &format!("static-endpoints: [\"{addr}\", \"{name}\"]"),
    )
}

impl Setup {
    async fn start(env: &TestEnv, switches: Switches) -> Result<Setup> {
        let replace = |world: World, sockets: Sockets| {
            let proxy = sockets
                .proxy
                .into_iter()
                .map(|listener| -> Box<dyn Listener> {
                    Box::new(Panicking(listener, switches.proxy.clone()))
                });
            let gossip = sockets
                .gossip
                .map(|(socket, keyring)| -> (Box<dyn DatagramSocket>, _) {
                    (
                        Box::new(Panicking(socket, switches.datagram.clone())),
                        keyring,
                    )
                });
            let admin = sockets.admin.map(|admin| -> Box<dyn Listener> {
                Box::new(Panicking(admin, switches.admin.clone()))
            });
            let sockets = Sockets {
                proxy: proxy.collect(),
                admin,
                gossip,
            };
            let resolver = Arc::new(OneAddress(env.endpoint(12).ip(), switches.resolver.clone()));
            let prober = Arc::new(Panicking(world.prober, switches.prober.clone()));
            (
                World {
                    prober,
                    resolver,
                    ..world
                },
                sockets,
            )
        };
        let agent = InProcessAgent::start(
            env,
            &sources(env)?,
            Arc::new(SystemClock),
            replace,
            |engine| Box::new(engine),
        )
        .await?;
        let client = Client::new(agent.proxy, "/", &env.ca.cert_file(), None)?;
        Ok(Setup {
            switches,
            agent,
            client,
        })
    }

    async fn status_contains(&self, text: &str) -> bool {
        admin_page(self.agent.admin, "/status")
            .await
            .is_ok_and(|status| status.contains(text))
    }

    /// Waits until the end of a task is in the notes, and checks that its panic and its restart are
    /// counted.
    async fn check_restarted(&self, task: &str, timeout: Duration) -> Result<()> {
        let note = format!("{task} ended");
        wait_until(&format!("a note {note:?}"), timeout, async || {
            self.status_contains(&note).await
        })
        .await?;
        let restarts = format!("prismesh_task_restarts_total{{task=\"{task}\"}}");
        let is_restarted = async || self.agent.metric(&restarts).await >= 1.0;
        wait_until(&format!("{task} is started again"), timeout, is_restarted).await?;
        ensure!(
            self.agent.metric("prismesh_panics_total").await >= 1.0,
            "the panic is not counted"
        );
        Ok(())
    }

    async fn check_serves(&self) -> Result<()> {
        self.client
            .get(TIMEOUT)
            .await
            .context("it does not serve")?;
        Ok(())
    }
}

#[tokio::test]
async fn gossip_restarts_after_a_panic_and_connections_continue() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    let setup = Setup::start(&env, Switches::default()).await?;
    setup
        .agent
        .wait_for_state(env.endpoint(11), "ready")
        .await?;
    let watcher = Watcher::start(setup.client.with_path("/watch"));
    wait_until("the watch has started", TIMEOUT, async || {
        watcher.current().is_some()
    })
    .await?;
    setup.switches.datagram.set(true);
    let gossip = env.gossip_addr(HOST);
    std::net::UdpSocket::bind(env.subnet.addr(32, 0))?.send_to(b"junk", gossip)?;
    wait_until("a note", TIMEOUT, async || {
        setup.status_contains("gossip ended").await
    })
    .await?;
    setup.switches.datagram.set(false);
    setup.check_restarted("gossip", START_TIMEOUT).await?;
    wait_until("gossip runs", TIMEOUT, async || {
        setup.status_contains(&gossip.to_string()).await
    })
    .await?;
    ensure!(
        watcher.is_undisturbed(),
        "the watch was reset: {:?}",
        watcher.streams()
    );
    setup.check_serves().await
}

#[tokio::test]
async fn a_probe_that_panics_has_no_result_and_is_repeated() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    let switches = Switches::default();
    switches.prober.set(true);
    let setup = Setup::start(&env, switches).await?;
    let has_panicked = async || setup.agent.metric("prismesh_panics_total").await >= 2.0;
    wait_until("panics are counted", TIMEOUT, has_panicked).await?;
    setup.switches.prober.set(false);
    setup
        .agent
        .wait_for_state(env.endpoint(11), "ready")
        .await?;
    setup.check_serves().await
}

#[tokio::test]
async fn a_name_lookup_that_panics_is_repeated_and_harms_nothing_else() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiservers = [
        env.start_apiserver(11).await?,
        env.start_apiserver(12).await?,
    ];
    let switches = Switches::default();
    switches.resolver.set(true);
    let setup = Setup::start(&env, switches).await?;
    setup
        .agent
        .wait_for_state(env.endpoint(11), "ready")
        .await?;
    let is_reported = async || setup.status_contains("because the test wants it").await;
    wait_until(
        "a note says why the name is not resolved",
        TIMEOUT,
        is_reported,
    )
    .await?;
    setup.check_serves().await?;
    setup.switches.resolver.set(false);
    setup.agent.wait_for_state(env.endpoint(12), "ready").await
}

#[tokio::test]
async fn the_admin_server_restarts_after_a_panic() -> Result<()> {
    let env = TestEnv::new().await?;
    let setup = Setup::start(&env, Switches::default()).await?;
    let admin = setup.agent.admin;
    wait_until("it serves", START_TIMEOUT, async || {
        admin_page(admin, "/healthz").await.is_ok()
    })
    .await?;
    setup.switches.admin.set(true);
    let _ = admin_page(admin, "/healthz").await;
    setup.switches.admin.set(false);
    setup.check_restarted("admin", START_TIMEOUT).await
}

#[tokio::test]
async fn an_accept_loop_survives_one_panic_and_many_end_the_agent() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    let setup = Setup::start(&env, Switches::default()).await?;
    setup
        .agent
        .wait_for_state(env.endpoint(11), "ready")
        .await?;
    let (proxy, agent) = (&setup.switches.proxy, &setup.agent.agent);
    proxy.set(true);
    ensure!(
        setup.client.get(TIMEOUT).await.is_err(),
        "the accept did not panic"
    );
    proxy.set(false);
    setup.check_serves().await?;
    ensure!(
        timeout(Duration::from_millis(200), agent.ended())
            .await
            .is_err(),
        "the agent has ended"
    );
    proxy.set(true);
    for _ in 0..20 {
        let _ = setup.client.get(TIMEOUT).await;
    }
    let reason = timeout(TIMEOUT, agent.ended()).await?;
    ensure!(
        reason.contains("an accept loop has ended") && reason.contains("accepting panics"),
        "{reason}"
    );
    ensure!(
        agent.healthy().await.is_err(),
        "the watchdog would still be notified"
    );
    Ok(())
}
