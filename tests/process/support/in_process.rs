//! Agents inside the test process, for tests that replace an implementation of a trait in
//! `src/world/mod.rs`. A separate process cannot be given another clock, or a socket that panics.

use std::net::SocketAddr;
use std::sync::Arc;

use lab::status::Status;
use lab::subnet::{ADMIN_PORT, PROXY_PORT};
use prismesh::internal::agent::policy_engine::PolicyEngine;
use prismesh::internal::agent::{Agent, Sockets};
use prismesh::internal::config::Sources;
use prismesh::internal::engine::Engine;
use prismesh::internal::gossip::Keyring;
use prismesh::internal::names::SystemResolver;
use prismesh::internal::probe::{TlsProber, Trust};
use prismesh::internal::world::real::{
    Files, RealDatagram, RealDatagramSocket, RealListener, RealNet,
};
use prismesh::internal::world::{Clock, Store as _, WallClock, World};

use crate::support::*;

/// Writes the configuration file of an agent on this host, with gossip. `settings` are more lines
/// of YAML.
pub(crate) fn write_config(env: &TestEnv, host: u8, settings: &str) -> Result<Sources> {
    let file = env.dir().join(format!("{host}.yaml"));
    let text = format!(
        "cluster: lab\nnode: node-{host}\nlisten: [\"{}\"]\nadmin: \"{}\"\ngossip-listen: \"{}\"\n\
         keyring: {}\nstate-dir: {}\nca: {}\n{settings}\n",
        env.subnet.addr(host, PROXY_PORT),
        env.subnet.addr(host, ADMIN_PORT),
        env.gossip_addr(host),
        env.keyring().display(),
        env.dir().join(format!("{host}-state")).display(),
        env.ca.cert_file().display()
    );
    std::fs::write(&file, text)?;
    Ok(Sources {
        file: Some(file),
        ..Sources::default()
    })
}

/// A running agent.
pub(crate) struct InProcessAgent {
    _agent: Agent,
    pub(crate) proxy: SocketAddr,
    pub(crate) admin: SocketAddr,
}

impl InProcessAgent {
    /// Starts an agent. `replace` may swap its sockets and its other interfaces to the outside
    /// (`World`). `wrap_engine` may observe or replace the engine.
    pub(crate) async fn start(
        env: &TestEnv,
        sources: &Sources,
        wall: Arc<dyn WallClock>,
        replace: impl FnOnce(World, Sockets) -> (World, Sockets),
        wrap_engine: impl FnOnce(Engine) -> Box<dyn PolicyEngine>,
    ) -> Result<InProcessAgent> {
        let config = sources.load(&Files).await?;
        let keyring = Keyring::parse(&Files.read(&env.keyring(), 4096).await?)?;
        let (clock, net, store) = (Clock::start(), Arc::new(RealNet), Arc::new(Files));
        let trust = Trust::new(wall.clone(), &config)?;
        let world = World {
            datagram: Arc::new(RealDatagram),
            net: net.clone(),
            prober: Arc::new(TlsProber::new(net, clock, trust)),
            resolver: Arc::new(SystemResolver),
            store,
            wall,
            clock,
        };
        let (proxy, admin) = (config.listen[0].addr, config.admin.addr);
        let gossip = config
            .gossip
            .as_ref()
            .context("gossip is configured")?
            .listen
            .addr;
        let sockets = Sockets {
            proxy: vec![Box::new(RealListener::bind(proxy)?)],
            admin: Some(Box::new(RealListener::bind(admin)?)),
            gossip: Some((Box::new(RealDatagramSocket::bind(gossip)?), keyring)),
        };
        let (world, sockets) = replace(world, sockets);
        Ok(InProcessAgent {
            _agent: Agent::start(config, &world, sockets, 1000, wrap_engine)?,
            proxy,
            admin,
        })
    }

    /// Waits until an endpoint has this health state.
    pub(crate) async fn wait_for_state(&self, endpoint: SocketAddr, state: &str) -> Result<()> {
        let has_state = async || {
            Status::fetch(self.admin)
                .await
                .is_ok_and(|status| status.state(endpoint) == Some(state))
        };
        wait_until(
            &format!("{endpoint} becomes {state}"),
            START_TIMEOUT,
            has_state,
        )
        .await?;
        Ok(())
    }
}
