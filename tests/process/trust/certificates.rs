//! Signature algorithms, bundles of authorities, probe tokens, and a CA file that is missing.

use std::path::{Path, PathBuf};

use lab::ca::CertificateFiles;
use serde_json::Value;

use crate::support::gossip_cluster::{CONTROL_PLANE, WORKER, control_plane_agent, gossip_agent};
use crate::support::*;

const END_OF_CERTIFICATE: &str = "-----END CERTIFICATE-----\n";

fn prepared_certificate(kind: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/certificates/{kind}.pem"))
}

/// Starts an apiserver with a certificate of `tests/certificates`. Each file there has an
/// authority, a certificate and its key.
async fn start_with_certificate(env: &TestEnv, kind: &str, host: u8) -> Result<Process> {
    let pem = std::fs::read_to_string(prepared_certificate(kind))?;
    let blocks: Vec<&str> = pem.split_inclusive(END_OF_CERTIFICATE).collect();
    let [_, cert, key] = blocks[..] else {
        anyhow::bail!("{kind}: {} blocks", blocks.len())
    };
    let files = CertificateFiles {
        cert: env.write(&format!("{kind}.crt"), cert)?,
        key: env.write(&format!("{kind}.key"), key)?,
    };
    env.start_apiserver_with(host, |options| {
        options.certificate = files;
        options.log_client_hellos = true;
    })
    .await
}

/// A file with the authorities of these certificates.
fn authorities(env: &TestEnv, kinds: &[&str]) -> Result<PathBuf> {
    let mut all = String::new();
    for kind in kinds {
        let pem = std::fs::read_to_string(prepared_certificate(kind))?;
        all.push_str(
            pem.split_inclusive(END_OF_CERTIFICATE)
                .next()
                .context("an authority")?,
        );
    }
    let file = env.write("authorities.crt", all)?;
    Ok(file)
}

async fn upstream(agent: &Agent, env: &TestEnv, host: u8) -> Result<Value> {
    agent
        .upstream(env.endpoint(host))
        .await?
        .with_context(|| format!("the agent does not know {host}"))
}

#[tokio::test]
async fn certificates_that_go_can_verify_are_verified() -> Result<()> {
    let env = TestEnv::new().await?;
    let kinds = ["p256-sha512", "p384-sha512", "p521-sha512"];
    let mut apiservers = Vec::new();
    for (host, kind) in (11..).zip(kinds) {
        apiservers.push(start_with_certificate(&env, kind, host).await?);
    }
    let agent = env
        .agent()
        .set_flag("--ca", authorities(&env, &kinds)?)
        .endpoints(&[11, 12, 13]);
    agent
        .start_ready(&[11, 12, 13])
        .await?
        .check_all_stayed_ready()
        .await
}

#[tokio::test]
async fn an_invalid_certificate_in_a_ca_bundle_is_skipped() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    let valid = std::fs::read_to_string(env.ca.cert_file())?;
    let block = |text: &str| format!("-----BEGIN CERTIFICATE-----\n{text}\n{END_OF_CERTIFICATE}");
    // Not DER, not base64, and without an end.
    let invalid = [
        block("AAAA"),
        block("no base64 at all!"),
        "-----BEGIN CERTIFICATE-----\nMIIB\n".to_owned(),
    ];
    for (number, invalid) in invalid.iter().enumerate() {
        let bundle = env.dir().join(format!("bundle-{number}.crt"));
        std::fs::write(&bundle, format!("{invalid}{valid}"))?;
        let agent = env
            .agent()
            .set_flag("--ca", &bundle)
            .endpoint(11)
            .start_ready(&[11])
            .await?;
        agent.check_no_panic().await?;
    }
    Ok(())
}

/// The number of requests that an apiserver has received, and of those with a token.
fn count_requests(apiserver: &Process) -> (usize, usize) {
    let output = apiserver.output();
    let lines: Vec<&str> = output
        .lines()
        .filter(|line| line.contains("\"request\""))
        .collect();
    (
        lines.len(),
        lines.iter().filter(|line| line.contains("Bearer")).count(),
    )
}

fn with_token(env: &TestEnv, agent: AgentBuilder) -> Result<AgentBuilder> {
    let token = env.write("token", "a-secret\n")?;
    Ok(agent.flag("--probe-token-file", token))
}

#[tokio::test]
async fn the_probe_token_is_sent_only_with_a_valid_certificate() -> Result<()> {
    let env = TestEnv::new().await?;
    let certificate = env.ca.expired_server_certificate("expired", &[])?;
    let expired = env
        .start_apiserver_with(11, |options| {
            options.certificate = certificate;
            options.log_requests = true;
            options.readyz_status = 401;
        })
        .await?;
    let valid = env
        .start_apiserver_with(12, |options| {
            options.readyz_status = 401;
            options.log_requests = true;
        })
        .await?;
    let agent = with_token(&env, env.agent())?
        .endpoints(&[11, 12])
        .start()
        .await?;
    agent
        .wait_for_state(env.endpoint(11), "not-ready", START_TIMEOUT)
        .await?;
    let probed = async || count_requests(&expired).0 > 0 && count_requests(&valid).1 > 0;
    wait_until("both were probed", TIMEOUT, probed).await?;
    ensure!(
        count_requests(&expired).1 == 0,
        "the token was sent to an expired certificate:\n{}",
        expired.output()
    );
    agent.check_no_panic().await
}

/// A configured apiserver on host 11, and one of another CA on host 12 that the worker knows by
/// gossip.
struct RogueSetup {
    env: TestEnv,
    apiserver: Process,
    rogue: Process,
    _control_plane: Agent,
}

impl RogueSetup {
    async fn start() -> Result<RogueSetup> {
        let env = TestEnv::new().await?;
        env.create_keyring()?;
        let apiserver = env
            .start_apiserver_with(11, |options| {
                options.readyz_status = 401;
                options.log_requests = true;
            })
            .await?;
        let (other_ca, rogue) = env.start_foreign_apiserver(12).await?;
        let control_plane = control_plane_agent(&env, "first", CONTROL_PLANE, 12)
            .set_flag("--ca", other_ca.cert_file());
        let control_plane = control_plane.start_ready(&[12]).await?;
        Ok(RogueSetup {
            env,
            apiserver,
            rogue,
            _control_plane: control_plane,
        })
    }

    /// Checks that the configured apiserver serves all clients, and that the other one receives
    /// neither clients nor a token.
    async fn check_rogue_is_unused(&self, agent: &Agent) -> Result<()> {
        agent
            .wait_for_endpoint(self.env.endpoint(12), START_TIMEOUT)
            .await?;
        sleep(secs(2)).await;
        for _ in 0..20 {
            // The agent's probes send another server name, so this name shows in the rogue server's
            // log only if a client has reached it.
            let client = self
                .env
                .client(agent, "/")?
                .with_server_name("kubernetes.default")?;
            let response = client.get(TIMEOUT).await?;
            ensure!(response.server.as_deref() == Some("api-11"), "{response:?}");
        }
        let output = self.rogue.output();
        ensure!(
            !output.contains("kubernetes.default"),
            "a client's hello arrived:\n{output}"
        );
        let upstream = upstream(agent, &self.env, 12).await?;
        ensure!(upstream["eligible"] == false, "{upstream:#}");
        ensure!(
            count_requests(&self.rogue).1 == 0,
            "it received a token:\n{output}"
        );
        Ok(())
    }
}

#[tokio::test]
async fn a_server_of_another_ca_gets_neither_clients_nor_the_token() -> Result<()> {
    let setup = RogueSetup::start().await?;
    let worker = gossip_agent(&setup.env, "worker", WORKER).endpoint(11);
    let agent = with_token(&setup.env, worker)?.start().await?;
    let is_sent = async || count_requests(&setup.apiserver).1 > 0;
    wait_until("the token is sent", TIMEOUT, is_sent).await?;
    setup.check_rogue_is_unused(&agent).await
}

#[tokio::test]
async fn a_readable_but_invalid_ca_file_ends_the_start() -> Result<()> {
    let env = TestEnv::new().await?;
    let ca = env.write("invalid.crt", "no certificate at all\n")?;
    let log = env
        .agent()
        .set_flag("--ca", &ca)
        .endpoint(11)
        .check_exits_with(2)
        .await?;
    ensure!(log.contains("invalid.crt"), "{log}");
    Ok(())
}
