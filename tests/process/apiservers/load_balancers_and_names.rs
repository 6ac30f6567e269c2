//! Established connections through a load balancer, to endpoints from a DNS name, and to a server
//! whose accept queue is full. They must survive the same faults as in
//! [`super::established_connections`], where the agent knows the apiservers by address.

use std::net::SocketAddr;

use lab::apiserver::Options;
use lab::network::Blackhole;
use tokio::io::copy_bidirectional;
use tokio::net::TcpStream;
use tokio::sync::watch;

use crate::support::emulated_network::RequestStats;
use crate::support::name_server::Etc;
use crate::support::raw_client::{
    RawClient, check_all_kept, check_connections, check_no_resets, connect_nine,
};
use crate::support::*;

const NAME: &str = "api.cluster.example";
const LOAD_BALANCER_HOST: u8 = 21;
/// How long the tests leave connections idle, to see whether the agent resets them. All wrong
/// resets found so far came within this time.
const QUIET_TIME: Duration = secs(9);

/// How the agent is configured with the apiservers.
#[derive(Clone, Copy, PartialEq)]
enum Access {
    LoadBalancer,
    Name,
}

/// Two apiservers, and an agent that knows them only through a load balancer or a name.
struct Setup {
    env: TestEnv,
    apiservers: Vec<Process>,
    _load_balancer: Option<Process>,
    agent: Agent,
    /// The endpoints that the agent has.
    endpoints: Vec<SocketAddr>,
}

impl Setup {
    /// Starts everything. `change` can modify the options of each apiserver.
    async fn start(access: Access, change: impl Fn(&mut Options)) -> Result<Setup> {
        Setup::start_with_endpoints(access, change, &[]).await
    }

    /// As [`Setup::start`], and the agent also has static endpoints on these hosts.
    async fn start_with_endpoints(
        access: Access,
        change: impl Fn(&mut Options),
        hosts: &[u8],
    ) -> Result<Setup> {
        let env = TestEnv::new().await?;
        let mut apiservers = Vec::new();
        for host in [11, 12] {
            apiservers.push(env.start_apiserver_with(host, &change).await?);
        }
        let backends = vec![env.endpoint(11), env.endpoint(12)];
        let (agent, load_balancer, endpoints) = match access {
            Access::Name => {
                let hosts = format!(
                    "{} {NAME}\n{} {NAME}\n",
                    env.endpoint(11).ip(),
                    env.endpoint(12).ip()
                );
                Etc::mount(env.dir())?.write("hosts", hosts)?;
                (
                    env.agent()
                        .flag("--static-endpoint", format!("{NAME}:6443")),
                    None,
                    backends,
                )
            }
            Access::LoadBalancer => {
                let listen = env.endpoint(LOAD_BALANCER_HOST);
                let process = env.start_load_balancer(listen, backends).await?;
                (
                    env.agent().flag("--load-balancer", listen.to_string()),
                    Some(process),
                    vec![listen],
                )
            }
        };
        let agent = agent.endpoints(hosts).start().await?;
        Ok(Setup {
            env,
            apiservers,
            _load_balancer: load_balancer,
            agent,
            endpoints,
        })
    }

    /// As [`Setup::start`], and waits until all endpoints are ready.
    async fn start_ready(access: Access, change: impl Fn(&mut Options)) -> Result<Setup> {
        let setup = Setup::start(access, change).await?;
        setup.wait_for_state("ready").await?;
        Ok(setup)
    }

    async fn wait_for_state(&self, state: &str) -> Result<()> {
        for endpoint in &self.endpoints {
            self.agent
                .wait_for_state(*endpoint, state, START_TIMEOUT)
                .await?;
        }
        Ok(())
    }
}

/// Runs a test with a load balancer, and then with a name, in a namespace with an /etc of its own.
fn with_both(body: impl AsyncFn(Access) -> Result<()>) -> Result<()> {
    in_namespace(async {
        body(Access::LoadBalancer)
            .await
            .context("through a load balancer")?;
        body(Access::Name).await.context("by name")
    })
}

#[test]
#[ignore = "slow: half a minute"]
fn a_slow_readyz_resets_nothing_behind_a_load_balancer_or_name() -> Result<()> {
    with_both(async |access| {
        let setup = Setup::start(access, |options| options.readyz_delay_ms = 60_000).await?;
        setup.wait_for_state("not-ready").await?;
        let mut clients = connect_nine(&setup.env, &setup.agent).await?;
        sleep(QUIET_TIME).await;
        check_all_kept(&mut clients, &setup.agent).await
    })
}

#[test]
#[ignore = "slow: half a minute"]
fn a_closed_port_resets_nothing_behind_a_load_balancer_or_name() -> Result<()> {
    with_both(async |access| {
        let change = |options: &mut Options| {
            options.closes_port_first = true;
            options.shutdown_delay_ms = 30_000;
        };
        let mut setup = Setup::start_ready(access, change).await?;
        let mut clients = connect_nine(&setup.env, &setup.agent).await?;
        let (mut one, mut other) = (
            clients.pop().context("nine clients")?,
            clients.pop().context("nine clients")?,
        );
        let slow = tokio::spawn(async move {
            tokio::try_join!(one.get("/slow?ms=9000"), other.get("/slow?ms=9000"))
        });
        sleep(millis(500)).await;
        // Shut both apiservers down in turn, so that each connection sees its apiserver close the
        // port.
        setup.apiservers[0].terminate()?;
        sleep(secs(4)).await;
        setup.apiservers[1].terminate()?;
        let (one, other) = slow.await?.context("pending requests")?;
        ensure!(one == other && one == "late, and answered");
        check_all_kept(&mut clients, &setup.agent).await
    })
}

#[test]
#[ignore = "slow: forty seconds"]
fn a_late_read_upload_arrives_behind_a_load_balancer_or_name() -> Result<()> {
    with_both(async |access| {
        let setup = Setup::start_ready(access, |_| ()).await?;
        let mut client = RawClient::connect(&setup.env, &setup.agent).await?;
        ensure!(client.upload(20_000_000, 17_000).await? == "20000000");
        check_no_resets(&setup.agent).await
    })
}

#[test]
fn an_unreachable_load_balancer_or_name_address_resets_within_6_s() -> Result<()> {
    with_both(async |access| {
        let setup = Setup::start_with_endpoints(access, |_| (), &[13]).await?;
        setup.wait_for_state("ready").await?;
        let mut clients = Vec::new();
        for _ in 0..9 {
            clients.push(RawClient::offering_http2(&setup.env, &setup.agent).await?);
        }
        // Without another apiserver that answers, the clients would have nowhere better to go.
        let _other = setup.env.start_apiserver(13).await?;
        setup
            .agent
            .wait_for_state(setup.env.endpoint(13), "ready", START_TIMEOUT)
            .await?;
        let blackholes: Vec<Blackhole> = setup
            .endpoints
            .iter()
            .map(|endpoint| Blackhole::start(endpoint.ip()))
            .collect::<Result<_>>()?;
        let begin = Instant::now();
        for client in &mut clients[..4] {
            client.send_get("/").await?;
        }
        for client in &mut clients {
            client
                .check_is_reset(allowed(secs(6)).saturating_sub(begin.elapsed()))
                .await?;
        }
        print_measurement(&format!(
            "the last of nine connections was reset after {:.1?}",
            begin.elapsed()
        ));
        drop(blackholes);
        setup.agent.check_no_panic().await
    })
}

#[test]
fn only_connections_to_the_unreachable_address_of_a_name_are_reset() -> Result<()> {
    in_namespace(async {
        let setup = Setup::start_ready(Access::Name, |_| ()).await?;
        let (mut unreachable, mut reachable) = (Vec::new(), Vec::new());
        while unreachable.is_empty() || reachable.len() < 2 {
            let mut client = RawClient::connect(&setup.env, &setup.agent).await?;
            let is_first = client.get("/who").await?.contains("api-11");
            if is_first {
                &mut unreachable
            } else {
                &mut reachable
            }
            .push(client);
        }
        let mut uploading = reachable.pop().context("two clients")?;
        // This upload to the reachable address is still running when the agent resets the
        // connections to the unreachable address, and must survive that.
        let upload = tokio::spawn(async move { uploading.upload(20_000_000, 35_000).await });
        sleep(millis(500)).await;
        let blackhole = Blackhole::start(setup.env.endpoint(11).ip())?;
        // Connections without HTTP/2 outlast a fault of 30 s.
        for client in &mut unreachable {
            client.check_is_reset(allowed(secs(33))).await?;
        }
        ensure!(
            upload
                .await?
                .context("the upload to the reachable address")?
                == "20000000"
        );
        check_connections(&mut reachable).await?;
        let resets = async |host| {
            let series = format!(
                "prismesh_upstream_resets_total{{endpoint=\"{}\"",
                setup.env.endpoint(host)
            );
            setup.agent.metric(&series).await
        };
        let are_counted = async || {
            resets(11)
                .await
                .is_ok_and(|resets| resets == unreachable.len() as f64)
        };
        wait_until("the resets are counted", TIMEOUT, are_counted).await?;
        let needless = resets(12).await?;
        ensure!(
            needless == 0.0,
            "{needless} connections to the reachable address were reset"
        );
        drop(blackhole);
        setup.agent.check_no_panic().await
    })
}

/// Forwards connections to an apiserver until it is told to stop accepting. Then its accept queue
/// fills, and the kernel drops SYNs.
struct FullQueue {
    addr: SocketAddr,
    accepting: watch::Sender<bool>,
    queued: Vec<TcpStream>,
}

impl FullQueue {
    fn start(addr: SocketAddr, apiserver: SocketAddr) -> Result<FullQueue> {
        let listener = lab::apiserver::listen(addr, 0)?;
        let (accepting, mut receiver) = watch::channel(true);
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    accepted = listener.accept() => if let Ok((mut client, _)) = accepted {
                        tokio::spawn(async move {
                            let mut server = TcpStream::connect(apiserver).await?;
                            copy_bidirectional(&mut client, &mut server).await
                        });
                    },
                    _ = receiver.wait_for(|accepting| !accepting) => break,
                }
            }
            // The port stays open.
            let _listener = listener;
            std::future::pending::<()>().await;
        });
        Ok(FullQueue {
            addr,
            accepting,
            queued: Vec::new(),
        })
    }

    /// Stops accepting, and fills the queue.
    async fn fill(&mut self) -> Result<()> {
        self.accepting.send(false)?;
        sleep(millis(20)).await;
        while let Ok(stream) = timeout(millis(300), TcpStream::connect(self.addr)).await {
            self.queued.push(stream?);
        }
        Ok(())
    }
}

#[tokio::test]
async fn a_full_accept_queue_resets_nothing_and_delays_no_new_client() -> Result<()> {
    let env = TestEnv::new().await?;
    let behind = env.subnet.addr(11, 7443);
    let _apiservers = [
        env.start_apiserver_with(11, |options| options.listen = behind)
            .await?,
        env.start_apiserver(12).await?,
    ];
    let mut queue = FullQueue::start(env.endpoint(11), behind)?;
    let agent = env
        .agent()
        .endpoint(11)
        .load_balancer(12)
        .start_ready(&[11, 12])
        .await?;
    // Repeat until nine clients are on api-11. Its accept queue holds only one connection, so while
    // a probe occupies the queue, the agent sends a client to the other apiserver.
    let (mut clients, begin) = (Vec::new(), Instant::now());
    while clients.len() < 9 {
        ensure!(
            begin.elapsed() < START_TIMEOUT,
            "only {} clients reached api-11:\n{}",
            clients.len(),
            agent.log()
        );
        let mut client = RawClient::connect(&env, &agent).await?;
        if client.get("/who").await?.contains("api-11") {
            clients.push(client);
        }
    }
    queue.fill().await?;
    let requests = RequestStats::measure(&env.client(&agent, "/")?, millis(50), QUIET_TIME).await;
    print_measurement(&format!(
        "{} connections fill the queue: {}",
        queue.queued.len(),
        requests.summary()
    ));
    requests.check_none_failed(&agent)?;
    ensure!(
        requests.quantile(1.0) <= allowed(millis(1_000)),
        "{}",
        requests.summary()
    );
    check_all_kept(&mut clients, &agent).await
}
