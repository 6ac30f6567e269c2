//! Apiservers that misbehave: the health state that follows, and the reason that `explain` gives.

use anyhow::{Context, Result, ensure};
use lab::apiserver::{ConnectionMode, Options};
use lab::ca::Ca;
use tokio::time::sleep;

use crate::support::{START_TIMEOUT, TestEnv, secs};

struct Case {
    /// What the apiserver does; it follows "an apiserver that ...".
    name: &'static str,
    options: Options,
    state: &'static str,
    /// Part of the reason.
    reason: &'static str,
}

fn cases(env: &TestEnv, other_ca: &Ca) -> Result<Vec<Case>> {
    let mut cases = Vec::new();
    let mut add = |name, change: &dyn Fn(&mut Options) -> Result<()>, state, reason| {
        let host = 101 + u8::try_from(cases.len())?;
        let mut options = env.apiserver_options(host)?;
        change(&mut options)?;
        cases.push(Case { name, options, state, reason });
        anyhow::Ok(())
    };
    let mode = |mode| {
        move |options: &mut Options| {
            options.connection_mode = mode;
            Ok(())
        }
    };
    let readyz = |status| {
        move |options: &mut Options| {
            options.readyz_status = status;
            Ok(())
        }
    };
    let of_another_ca = |options: &mut Options| {
        options.certificate = other_ca.server_certificate(&options.name, &[options.listen.ip()])?;
        Ok(())
    };
    let expired = |options: &mut Options| {
        options.certificate = env.ca.expired_server_certificate(&options.name, &[options.listen.ip()])?;
        Ok(())
    };
    let slow = |options: &mut Options| {
        options.readyz_delay_ms = 3000;
        Ok(())
    };
    add("is healthy", &|_| Ok(()), "ready", "answers that it is ready")?;
    add("closes at accept", &mode(ConnectionMode::Close), "down", "closed")?;
    add("answers with an alert", &mode(ConnectionMode::Alert), "down", "refused or closed")?;
    add("speaks plain HTTP", &mode(ConnectionMode::PlainHttp), "down", "does not speak TLS")?;
    add("sends garbage", &mode(ConnectionMode::Garbage), "down", "does not speak TLS")?;
    add("has a certificate of another CA", &of_another_ca, "down", "not signed by the cluster's CA")?;
    add("has an expired certificate", &expired, "draining", "outside its validity")?;
    add("answers /readyz after 3 s", &slow, "draining", "completes the TLS handshake, but /readyz times out")?;
    add("answers 401", &readyz(401), "ready", "readiness unknown")?;
    add("answers 403", &readyz(403), "ready", "readiness unknown")?;
    add("answers 404", &readyz(404), "down", "answered 404")?;
    add("answers 429", &readyz(429), "draining", "not ready")?;
    add("answers 500", &readyz(500), "draining", "not ready")?;
    add("answers 503", &readyz(503), "draining", "not ready")?;
    Ok(cases)
}

#[tokio::test]
async fn each_misbehaviour_leads_to_its_state_and_explain_names_the_reason() -> Result<()> {
    let env = TestEnv::new().await?;
    let other_ca = Ca::create(env.dir(), "other")?;
    let cases = cases(&env, &other_ca)?;
    let mut agent = env.agent();
    let mut apiservers = Vec::new();
    for case in &cases {
        apiservers.push(env.start_apiserver_with(&case.options).await.context(case.name)?);
        agent = agent.flag("--static-endpoint", case.options.listen.to_string());
    }
    let agent = agent.start().await?;
    for case in &cases {
        agent.wait_for_state(case.options.listen, case.state, START_TIMEOUT).await.with_context(|| case.name)?;
    }
    // The states must last.
    sleep(secs(3)).await;
    let explanation = agent.run_subcommand("explain")?;
    for Case { name, options, state, reason } in &cases {
        let upstream = agent.upstream(options.listen).await?.context(*name)?;
        let reasons = upstream["reasons"].to_string();
        ensure!(upstream["state"] == *state, "an apiserver that {name} is {upstream:#}");
        ensure!(reasons.contains(reason), "an apiserver that {name}: {reason:?} is not in {reasons}");
        let section = section(&explanation, &options.listen.to_string());
        ensure!(section.contains(reason), "an apiserver that {name}:\n{explanation}");
    }
    let warnings = agent.log_lines(&["WARN", "outside its validity"]);
    ensure!(warnings.len() == 1, "there is one warning for an expired certificate: {warnings:?}");
    let response = env.client(&agent, "/")?.get(secs(5)).await?;
    ensure!(response.server.is_some(), "no apiserver has answered");
    agent.check_no_panic().await
}

/// The section of an endpoint in the output of `explain`. Each section starts with a digit at the beginning of a line.
fn section<'e>(explanation: &'e str, endpoint: &str) -> &'e str {
    let begin = explanation.find(&format!(" {endpoint} ")).unwrap_or(explanation.len());
    let rest = &explanation[begin..];
    let end = rest.match_indices('\n').find(|(at, _)| rest[at + 1..].starts_with(|first: char| first.is_ascii_digit()));
    &rest[..end.map_or(rest.len(), |(at, _)| at)]
}

#[tokio::test]
async fn an_apiserver_of_another_ca_never_receives_a_byte_of_a_client() -> Result<()> {
    let env = TestEnv::new().await?;
    let mut options = env.apiserver_options(11)?;
    options.certificate = Ca::create(env.dir(), "other")?.server_certificate("api-11", &[options.listen.ip()])?;
    options.log_client_hellos = true;
    let apiserver = env.start_apiserver_with(&options).await?;
    let agent = env.agent().endpoint(11).start().await?;
    agent.wait_for_state(env.endpoint(11), "down", START_TIMEOUT).await?;
    // Probes use another server name.
    let client = env.client(&agent, "/")?.with_server_name("test-client")?;
    let error = client.get(secs(3)).await.err().context("the client was served")?;
    ensure!(error.before_first_byte, "{error:?}");
    let output = apiserver.output();
    ensure!(output.contains("\"hello\""), "no probe arrived:\n{output}");
    ensure!(!output.contains("test-client"), "the client's hello arrived:\n{output}");
    agent.check_no_panic().await
}
