//! Configuration, CA and keyring files that change while the agent runs.

use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use lab::watcher::Watcher;

use crate::support::*;

const RELOADED: &str = "configuration reloaded";
const FAILED: &str = "reload failed";

/// An agent whose endpoint, CA and keyring are in files, and a watch through it.
struct Setup {
    env: TestEnv,
    agent: Agent,
    watcher: Watcher,
    _apiservers: Vec<Process>,
}

impl Setup {
    async fn start() -> Result<Setup> {
        let env = TestEnv::new().await?;
        let apiservers = vec![
            env.start_apiserver(11).await?,
            env.start_apiserver(12).await?,
        ];
        env.create_keyring()?;
        std::fs::copy(env.ca.cert_file(), trusted(&env))?;
        std::fs::write(config_file(&env), config(&env, &[11], ""))?;
        let agent = env
            .agent()
            .without_flag("--ca")
            .flag("--config", config_file(&env))
            .gossip(env.keyring());
        let agent = agent.start_ready(&[11]).await?;
        let watcher = env.start_watch(&agent).await?;
        Ok(Setup {
            env,
            agent,
            watcher,
            _apiservers: apiservers,
        })
    }

    /// Writes the configuration, and reloads it. `expected` is the message that the agent logs.
    async fn configure(&mut self, config: &str, expected: &str) -> Result<()> {
        std::fs::write(config_file(&self.env), config)?;
        self.agent.reload(expected).await
    }

    /// Repairs a file, and waits until the agent has reloaded it without being told.
    async fn check_reloads_after(
        &self,
        repair: impl FnOnce() -> std::io::Result<()>,
    ) -> Result<()> {
        let before = self.agent.log_lines(&[RELOADED]).len();
        repair()?;
        let is_reloaded = async || self.agent.log_lines(&[RELOADED]).len() > before;
        self.agent
            .wait_until("it is reloaded", START_TIMEOUT, is_reloaded)
            .await?;
        Ok(())
    }

    /// The apiserver that answers a new request.
    async fn server(&self) -> Result<String> {
        self.env.serving_apiserver(&self.agent).await
    }

    async fn check_watch_undisturbed(&self) -> Result<()> {
        sleep(millis(500)).await;
        ensure!(
            self.watcher.is_undisturbed(),
            "the watch was reset: {:?}\n{}",
            self.watcher.streams(),
            self.agent.log()
        );
        self.agent.check_no_panic().await
    }
}

fn config_file(env: &TestEnv) -> PathBuf {
    env.path("prismesh.yaml")
}

/// The CA file.
fn trusted(env: &TestEnv) -> PathBuf {
    env.path("trusted.crt")
}

/// A configuration with the apiservers on these hosts, and more lines.
fn config(env: &TestEnv, hosts: &[u8], more: &str) -> String {
    let endpoints: Vec<String> = hosts
        .iter()
        .map(|host| format!("  - {}\n", env.endpoint(*host)))
        .collect();
    format!(
        "ca: {}\nstatic-endpoints:\n{}{more}",
        trusted(env).display(),
        endpoints.concat()
    )
}

#[tokio::test]
async fn another_list_of_endpoints_applies_without_a_reset() -> Result<()> {
    let mut setup = Setup::start().await?;
    ensure!(setup.server().await? == "api-11");
    let config = config(&setup.env, &[12], "");
    setup.configure(&config, RELOADED).await?;
    setup
        .agent
        .wait_for_state(setup.env.endpoint(12), "ready", TIMEOUT)
        .await?;
    let is_retired = async || {
        let old = setup.agent.upstream(setup.env.endpoint(11)).await;
        old.is_ok_and(|old| old.is_some_and(|old| old["eligible"] == false))
    };
    wait_until("the old endpoint is retired", TIMEOUT, is_retired).await?;
    ensure!(setup.server().await? == "api-12");
    setup.check_watch_undisturbed().await
}

#[tokio::test]
async fn another_ca_applies_without_a_reset() -> Result<()> {
    let mut setup = Setup::start().await?;
    let (second, _apiserver) = setup.env.start_foreign_apiserver(13).await?;
    let config = config(&setup.env, &[11, 13], "");
    setup.configure(&config, RELOADED).await?;
    setup
        .agent
        .wait_for_state(setup.env.endpoint(13), "down", START_TIMEOUT)
        .await?;
    // During a rotation both CAs are trusted.
    let both = std::fs::read_to_string(setup.env.ca.cert_file())?
        + &std::fs::read_to_string(second.cert_file())?;
    std::fs::write(trusted(&setup.env), both)?;
    setup.agent.reload(RELOADED).await?;
    setup
        .agent
        .wait_for_state(setup.env.endpoint(13), "ready", START_TIMEOUT)
        .await?;
    setup.check_watch_undisturbed().await
}

#[tokio::test]
async fn another_keyring_applies_without_a_reset() -> Result<()> {
    let mut setup = Setup::start().await?;
    let (keyring, other) = (setup.env.keyring(), setup.env.path("other"));
    setup.env.create_keyring_at(&other)?;
    // A control plane that has only the other key, and publishes an endpoint.
    let endpoint = setup.env.endpoint(12);
    let _control_plane = setup
        .env
        .agent()
        .node("second", 32)
        .gossip(&other)
        .apiserver(12)
        .seed(31)
        .start_ready(&[12])
        .await?;
    sleep(secs(2)).await;
    ensure!(
        setup.agent.does_not_know(endpoint).await,
        "it has learned an endpoint without the key"
    );
    let both = std::fs::read_to_string(&keyring)? + &std::fs::read_to_string(&other)?;
    std::fs::write(&keyring, both)?;
    setup.agent.reload(RELOADED).await?;
    // The other agent does not have the first key.
    std::fs::copy(&other, &keyring)?;
    setup.agent.reload(RELOADED).await?;
    setup
        .agent
        .wait_for_state(endpoint, "ready", START_TIMEOUT)
        .await?;
    setup.check_watch_undisturbed().await
}

#[tokio::test]
async fn an_invalid_file_changes_nothing_and_is_reported_and_counted() -> Result<()> {
    let mut setup = Setup::start().await?;
    let valid = config(&setup.env, &[11], "");
    let invalid = [
        ("static-endpoints: [".to_owned(), "prismesh.yaml"),
        (
            config(&setup.env, &[12], "no-such-setting: 1\n"),
            "no-such-setting",
        ),
        (
            config(&setup.env, &[12], "max-connections: many\n"),
            "max-connections",
        ),
        (
            config(&setup.env, &[12], "load-balancers: [\"balancer:0\"]\n"),
            "port 0 cannot be dialled",
        ),
    ];
    for (config, reason) in &invalid {
        setup.configure(config, FAILED).await?;
        let is_logged = async || !setup.agent.log_lines(&["ERROR", FAILED, reason]).is_empty();
        setup.agent.wait_until(reason, TIMEOUT, is_logged).await?;
        setup.agent.check_ready(setup.env.endpoint(11)).await?;
        ensure!(
            setup.agent.does_not_know(setup.env.endpoint(12)).await,
            "the new endpoint is used: {config}"
        );
    }
    setup.configure(&valid, RELOADED).await?;
    // The files that the configuration names can be invalid too.
    for (name, text) in [
        ("trusted.crt", "no certificate\n"),
        ("keyring", "no key\n"),
        ("keyring", ""),
    ] {
        let path = setup.env.path(name);
        let before = std::fs::read(&path)?;
        std::fs::write(&path, text)?;
        setup.agent.reload(FAILED).await?;
        std::fs::write(&path, before)?;
    }
    setup.agent.reload(RELOADED).await?;
    // The agent also polls its files, so it may have noticed an error before the signal came.
    let logged = setup.agent.log_lines(&["ERROR", FAILED]).len();
    let counted = setup.agent.metric("prismesh_reload_failures_total").await?;
    ensure!(counted == logged as f64, "{counted} of {logged} counted");
    ensure!(setup.server().await? == "api-11");
    setup.check_watch_undisturbed().await
}

#[tokio::test]
async fn a_failed_reload_is_repeated_until_it_succeeds() -> Result<()> {
    let mut setup = Setup::start().await?;
    let (keyring, other) = (setup.env.keyring(), setup.env.path("other"));
    setup.env.create_keyring_at(&other)?;
    // The reload fails because all users can read the keyring. Repairing the mode does not change
    // the content, which is what the agent watches, so only a retry can find the repair.
    std::fs::write(
        &keyring,
        std::fs::read_to_string(&keyring)? + &std::fs::read_to_string(&other)?,
    )?;
    std::fs::set_permissions(&keyring, std::fs::Permissions::from_mode(0o644))?;
    setup.agent.reload(FAILED).await?;
    setup
        .check_reloads_after(|| {
            std::fs::set_permissions(&keyring, std::fs::Permissions::from_mode(0o600))
        })
        .await?;
    // Only the new configuration names this file, so the agent does not watch it yet.
    let token = setup.env.path("late-token");
    let config = config(
        &setup.env,
        &[11],
        &format!("probe-token-file: {}\n", token.display()),
    );
    setup.configure(&config, FAILED).await?;
    setup
        .check_reloads_after(|| std::fs::write(&token, "a.token\n"))
        .await?;
    setup.agent.check_logged(2, &["ERROR", FAILED])?;
    setup.check_watch_undisturbed().await
}

#[tokio::test]
async fn nothing_applies_of_a_change_that_needs_a_restart() -> Result<()> {
    let mut setup = Setup::start().await?;
    let config = config(&setup.env, &[12], "max-connections: 7\n");
    setup
        .configure(&config, "`max-connections` needs a restart")
        .await?;
    ensure!(setup.agent.does_not_know(setup.env.endpoint(12)).await);
    setup.check_watch_undisturbed().await
}
