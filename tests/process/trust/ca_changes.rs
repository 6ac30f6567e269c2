//! Trust that changes while an agent runs: another CA, fewer networks in `allow-cidrs`, and a
//! default CA that appears.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lab::apiserver::Options;
use lab::client::Client;
use lab::watcher::Watcher;

use crate::support::gossip_cluster::{CONTROL_PLANE, WORKER, control_plane_agent, gossip_agent};
use crate::support::*;

const RELOADED: &str = "configuration reloaded";

/// Two apiservers with certificates of different CAs, and a file with both CAs.
struct Setup {
    env: TestEnv,
    second_ca: Ca,
    options: [Options; 2],
    _apiservers: [Process; 2],
    trusted: PathBuf,
}

impl Setup {
    async fn start() -> Result<Setup> {
        let env = TestEnv::new().await?;
        let second_ca = Ca::create(env.dir(), "second")?;
        let (first, second) = (
            env.apiserver_options(11)?,
            Options::new("api-12", env.endpoint(12), &second_ca)?,
        );
        let apiservers = [
            env.spawn_apiserver(&first)?.listening().await?,
            env.spawn_apiserver(&second)?.listening().await?,
        ];
        let trusted = env.path("trusted.crt");
        let setup = Setup {
            env,
            second_ca,
            options: [first, second],
            _apiservers: apiservers,
            trusted,
        };
        setup.trust(&[&setup.env.ca, &setup.second_ca])?;
        Ok(setup)
    }

    /// An agent that trusts the CAs in the file.
    fn agent(&self) -> AgentBuilder {
        self.env.agent().set_flag("--ca", &self.trusted)
    }

    /// Writes these CAs to the file.
    fn trust(&self, authorities: &[&Ca]) -> Result<()> {
        write_authorities(&self.trusted, authorities)
    }

    /// A client that trusts both CAs.
    fn client(&self, agent: &Agent, path: &str) -> Result<Client> {
        let both = self.env.path("both.crt");
        write_authorities(&both, &[&self.env.ca, &self.second_ca])?;
        Client::new(agent.proxy, path, &both, None)
    }

    /// Starts watches through an agent until each of the apiservers on these hosts serves at least
    /// one.
    async fn start_watches(&self, agent: &Agent, hosts: &[u8]) -> Result<Vec<Watcher>> {
        let mut watchers = Vec::new();
        let client = self.client(agent, "/watch")?;
        for host in hosts {
            let (name, deadline) = (
                format!("api-{host}"),
                Instant::now() + allowed(START_TIMEOUT),
            );
            while watches_of(&watchers, &name).is_empty() {
                ensure!(
                    Instant::now() < deadline && watchers.len() < 64,
                    "{name} does not serve: {}",
                    agent.log()
                );
                // Start a watch only while this apiserver is among those that get new connections.
                // After a slow answer, the agent can rank it below the other apiserver for seconds.
                if agent
                    .upstream(self.env.endpoint(*host))
                    .await?
                    .is_some_and(|upstream| upstream["preferred"] == true)
                {
                    watchers.push(Watcher::start(client.clone()));
                }
                sleep(millis(150)).await;
            }
        }
        Ok(watchers)
    }
}

fn write_authorities(file: &Path, authorities: &[&Ca]) -> Result<()> {
    let all = authorities
        .iter()
        .map(|ca| std::fs::read_to_string(ca.cert_file()))
        .collect::<Result<Vec<_>, _>>()?;
    Ok(std::fs::write(file, all.concat())?)
}

/// The watchers whose first stream came from this apiserver.
fn watches_of<'w>(watchers: &'w [Watcher], apiserver: &str) -> Vec<&'w Watcher> {
    let first = |watcher: &Watcher| {
        watcher
            .streams()
            .first()
            .and_then(|stream| stream.server.clone())
    };
    watchers
        .iter()
        .filter(|watcher| first(watcher).as_deref() == Some(apiserver))
        .collect()
}

fn is_undisturbed(watcher: &Watcher) -> bool {
    watcher
        .streams()
        .first()
        .is_some_and(|stream| stream.ended.is_none())
}

#[tokio::test]
async fn removing_a_ca_takes_its_endpoints_out_of_use_and_resets_nothing() -> Result<()> {
    let setup = Setup::start().await?;
    let mut agent = setup
        .agent()
        .endpoints(&[11, 12])
        .start_ready(&[11, 12])
        .await?;
    let watchers = setup.start_watches(&agent, &[11, 12]).await?;
    setup.trust(&[&setup.second_ca])?;
    agent.reload(RELOADED).await?;
    agent
        .wait_for_state(setup.env.endpoint(11), "down", TIMEOUT)
        .await?;
    agent.check_ready(setup.env.endpoint(12)).await?;
    ensure!(watchers.iter().all(is_undisturbed), "{}", agent.log());
    agent.check_no_panic().await
}

#[tokio::test]
async fn a_restart_with_a_wrong_ca_neither_loses_the_baseline_nor_trusts_the_list() -> Result<()> {
    let setup = Setup::start().await?;
    let env = &setup.env;
    let _relay = env.start_apiserver(13).await?;
    let with_list = |host: u8| {
        let former = env.endpoint(14).to_string();
        let agent = setup.agent().node("worker", WORKER);
        agent
            .flag("--service-endpoint", env.endpoint(host).to_string())
            .flag("--former-service-endpoint", former)
    };
    let saved =
        || std::fs::read_to_string(env.path("worker-state/learnt.json")).unwrap_or_default();
    let has_saved = async |host: u8| saved().contains(&env.endpoint(host).to_string());
    setup.trust(&[&env.ca])?;
    let mut agent = with_list(11).start_ready(&[11]).await?;
    agent
        .wait_until("a baseline is saved", TIMEOUT, async || has_saved(11).await)
        .await?;
    agent.stop().await?;
    let before = saved();

    setup.trust(&[&setup.second_ca])?;
    let mut agent = with_list(13).start().await?;
    agent
        .wait_for_state(env.endpoint(13), "down", START_TIMEOUT)
        .await?;
    setup.trust(&[&env.ca])?;
    agent.reload(RELOADED).await?;
    for host in [11, 13] {
        agent
            .wait_for_state(env.endpoint(host), "ready", START_TIMEOUT)
            .await?;
    }
    let relay = agent
        .upstream(env.endpoint(13))
        .await?
        .context("no relay")?;
    ensure!(
        relay["unsigned"] == true && saved() == before,
        "{relay}: {}",
        saved()
    );
    agent.stop().await?;

    // In another cluster, the CA verifies an apiserver.
    setup.trust(&[&setup.second_ca])?;
    let agent = with_list(12).start_ready(&[12]).await?;
    agent
        .wait_until("a new baseline is saved", TIMEOUT, async || {
            has_saved(12).await
        })
        .await?;
    ensure!(!has_saved(11).await);
    Ok(())
}

#[tokio::test]
async fn a_rotation_of_the_ca_under_load_fails_and_delays_no_client() -> Result<()> {
    let setup = Setup::start().await?;
    let env = &setup.env;
    setup.trust(&[&setup.second_ca])?;
    // In this test `second_ca` is the old CA. At first both apiservers have its certificates.
    replace_certificate(&setup.second_ca, "api-11", &setup.options[0])?;
    env.create_keyring()?;
    // One endpoint is known by gossip only, so it is not used while it is unverified.
    let control_plane =
        control_plane_agent(env, "first", CONTROL_PLANE, 12).set_flag("--ca", &setup.trusted);
    let _control_plane = control_plane.start_ready(&[12]).await?;
    let agent = gossip_agent(env, "worker", WORKER)
        .set_flag("--ca", &setup.trusted)
        .endpoint(11);
    let mut agent = agent.start_ready(&[11, 12]).await?;
    let watchers = setup.start_watches(&agent, &[11, 12]).await?;
    let (client, stop) = (setup.client(&agent, "/")?, Arc::new(AtomicBool::new(false)));
    let stopped = stop.clone();
    let load = tokio::spawn(async move {
        let mut errors = Vec::new();
        while !stopped.load(Ordering::Relaxed) {
            errors.extend(client.get(TIMEOUT).await.err());
            sleep(millis(10)).await;
        }
        errors
    });
    let (old, new) = (&setup.second_ca, &env.ca);
    for authorities in [vec![old, new], vec![new]] {
        if authorities.len() == 1 {
            for options in &setup.options {
                replace_certificate(new, &format!("{}-new", options.name), options)?;
            }
            sleep(secs(1)).await;
        }
        setup.trust(&authorities)?;
        agent.reload(RELOADED).await?;
        sleep(secs(3)).await;
    }
    stop.store(true, Ordering::Relaxed);
    let errors = load.await?;
    ensure!(
        errors.is_empty(),
        "{} requests failed: {:?}\n{}",
        errors.len(),
        errors.first(),
        agent.log()
    );
    ensure!(
        agent.metric("prismesh_client_waits_total").await? == 0.0,
        "a client had to wait:\n{}",
        agent.log()
    );
    ensure!(
        watchers.iter().all(is_undisturbed),
        "a watch was reset:\n{}",
        agent.log()
    );
    for host in [11, 12] {
        agent.check_ready(env.endpoint(host)).await?;
    }
    agent.check_no_panic().await
}

/// Replaces the certificate of a running apiserver, which uses it for new connections.
fn replace_certificate(ca: &Ca, name: &str, options: &Options) -> Result<()> {
    let files = ca.server_certificate(name, &[options.listen.ip()])?;
    std::fs::copy(&files.key, &options.certificate.key)?;
    std::fs::copy(&files.cert, &options.certificate.cert)?;
    Ok(())
}

/// Mounts a directory of the test over the agent's `/etc`. Also returns the path of the default CA
/// there.
fn with_own_etc(env: &TestEnv, agent: AgentBuilder) -> Result<(AgentBuilder, PathBuf)> {
    let etc = env.path("etc");
    std::fs::create_dir_all(etc.join("kubernetes/pki"))?;
    let script = format!(
        "exec unshare --user --map-root-user --mount sh -c 'mount --bind {} /etc && exec \"$0\" \"$@\"' \"$0\" \"$@\"",
        etc.display()
    );
    Ok((
        agent.after_shell(&script).without_flag("--ca"),
        etc.join("kubernetes/pki/ca.crt"),
    ))
}

#[tokio::test]
async fn a_default_ca_that_appears_is_used_and_endpoints_are_verified_again() -> Result<()> {
    if Need::Namespaces.is_missing() {
        return Ok(());
    }
    let setup = Setup::start().await?;
    let env = &setup.env;
    let (agent, ca) = with_own_etc(env, setup.agent())?;
    let builder = agent.endpoints(&[11, 12]);
    let mut agent = builder.start_ready(&[11, 12]).await?;
    let watchers = setup.start_watches(&agent, &[11, 12]).await?;
    std::fs::copy(env.ca.cert_file(), &ca)?;
    agent
        .wait_for_state(env.endpoint(12), "down", secs(8))
        .await?;
    ensure!(watchers.iter().all(is_undisturbed), "{}", agent.log());
    agent.check_ready(env.endpoint(11)).await?;
    // If the CA file is deleted, the agent keeps using the CA that it has loaded.
    std::fs::remove_file(&ca)?;
    agent.reload("reload failed").await?;
    ensure!(agent.state(env.endpoint(12)).await == "down");
    agent.check_no_panic().await
}

/// Writes a configuration file with these networks in `allow-cidrs`.
fn write_allowed_networks(file: &Path, networks: &[String]) -> Result<()> {
    let list: Vec<String> = networks
        .iter()
        .map(|network| format!("  - {network}\n"))
        .collect();
    Ok(std::fs::write(
        file,
        if list.is_empty() {
            String::new()
        } else {
            format!("allow-cidrs:\n{}", list.concat())
        },
    )?)
}

#[tokio::test]
async fn endpoints_outside_allow_cidrs_get_no_new_clients() -> Result<()> {
    let setup = Setup::start().await?;
    let env = &setup.env;
    env.create_keyring()?;
    let control_plane =
        control_plane_agent(env, "first", CONTROL_PLANE, 12).set_flag("--ca", &setup.trusted);
    let _control_plane = control_plane.start_ready(&[12]).await?;
    let file = env.path("prismesh.yaml");
    write_allowed_networks(&file, &[])?;
    let builder = gossip_agent(env, "worker", WORKER)
        .set_flag("--ca", &setup.trusted)
        .flag("--config", &file)
        .endpoint(11);
    let mut agent = builder.start_ready(&[11, 12]).await?;
    let watchers = setup.start_watches(&agent, &[11, 12]).await?;
    let outside = env.endpoint(12);
    write_allowed_networks(&file, &[format!("{}/32", env.subnet.ip(77))])?;
    agent.reload(RELOADED).await?;
    let is_unused = async || {
        agent
            .upstream(outside)
            .await
            .is_ok_and(|upstream| upstream.is_some_and(|upstream| upstream["eligible"] == false))
    };
    wait_until("the endpoint gets no new clients", TIMEOUT, is_unused).await?;
    agent.check_logged(1, &["WARN", &outside.to_string(), "outside allow-cidrs"])?;
    ensure!(watchers.iter().all(is_undisturbed), "{}", agent.log());
    // Once the endpoint is allowed again, the agent uses it again, and stores it in `learnt.json`.
    write_allowed_networks(&file, &[env.subnet.cidr()])?;
    agent.reload(RELOADED).await?;
    agent
        .wait_for_state(outside, "ready", START_TIMEOUT)
        .await?;
    let cache = env.path("worker-state/learnt.json");
    wait_until("the cache is written", TIMEOUT, async || cache.exists()).await?;
    sleep(secs(6)).await;
    agent.process.kill();
    write_allowed_networks(&file, &[format!("{}/32", env.subnet.ip(77))])?;
    let agent = builder.start_ready(&[11]).await?;
    for _ in 0..20 {
        ensure!(
            agent.does_not_know(outside).await,
            "an endpoint from the cache is not allowed:\n{}",
            agent.log()
        );
        sleep(millis(100)).await;
    }
    agent.check_no_panic().await
}

#[tokio::test]
async fn if_allow_cidrs_excludes_all_apiservers_the_verdict_says_so_first() -> Result<()> {
    let env = TestEnv::new().await?;
    let listed = env.endpoint(11);
    let settings = format!("service-endpoints: ['{listed}']\nallow-cidrs: [192.0.2.0/24]\n");
    let file = env.write("prismesh.yaml", settings)?;
    let agent = env.agent().flag("--config", file).start().await?;
    let reason = format!("allow-cidrs excludes {listed}");
    agent.wait_for_verdict("unprotected", &reason).await
}
