//! Apiservers that misbehave: the health state that follows, and the reason that `status` gives.

use lab::apiserver::{ConnectionMode, Options};

use crate::support::*;

/// A test case: a description that completes "an apiserver that ...", a function that changes the
/// apiserver's options, the expected health state, and a part of the expected reason.
type Case<'a> = (
    &'static str,
    &'a dyn Fn(&mut Options),
    &'static str,
    &'static str,
);

#[tokio::test]
async fn each_misbehaviour_leads_to_its_state_and_status_names_the_reason() -> Result<()> {
    let env = TestEnv::new().await?;
    let foreign = Ca::create(env.dir(), "other")?.server_certificate("foreign", &[])?;
    let expired = env.ca.expired_server_certificate("expired", &[])?;
    let mode = |mode| move |options: &mut Options| options.connection_mode = mode;
    let readyz = |status| move |options: &mut Options| options.readyz_status = status;
    let cases: [Case<'_>; 14] = [
        ("is healthy", &|_| (), "ready", "passes its health check"),
        (
            "closes at accept",
            &mode(ConnectionMode::Close),
            "down",
            "closed",
        ),
        (
            "answers with an alert",
            &mode(ConnectionMode::Alert),
            "down",
            "the TLS handshake failed: received fatal alert: HandshakeFailure",
        ),
        (
            "speaks plain HTTP",
            &mode(ConnectionMode::PlainHttp),
            "down",
            "does not speak TLS",
        ),
        (
            "sends garbage",
            &mode(ConnectionMode::Garbage),
            "down",
            "does not speak TLS",
        ),
        (
            "has a certificate of another CA",
            &|options| options.certificate = foreign.clone(),
            "down",
            "not signed by the cluster's CA",
        ),
        (
            "has an expired certificate",
            &|options| options.certificate = expired.clone(),
            "not-ready",
            "the certificate expired at",
        ),
        (
            "answers /readyz after a minute",
            &|options| options.readyz_delay_ms = 60_000,
            "not-ready",
            "times out",
        ),
        (
            "answers 401",
            &readyz(401),
            "unverified",
            "readiness unknown",
        ),
        (
            "answers 403",
            &readyz(403),
            "unverified",
            "readiness unknown",
        ),
        ("answers 404", &readyz(404), "down", "answered 404"),
        ("answers 429", &readyz(429), "not-ready", "answered 429"),
        (
            "answers 500",
            &readyz(500),
            "not-ready",
            "/readyz fails: shutdown",
        ),
        ("answers 503", &readyz(503), "not-ready", "answered 503"),
    ];
    let (mut agent, mut apiservers) = (env.agent(), Vec::new());
    for (host, (name, change, ..)) in (101..).zip(cases) {
        apiservers.push(env.start_apiserver_with(host, change).await.context(name)?);
        agent = agent.endpoint(host);
    }
    let agent = agent.start().await?;
    for (host, (name, _, state, _)) in (101..).zip(cases) {
        agent
            .wait_for_state(env.endpoint(host), state, START_TIMEOUT)
            .await
            .context(name)?;
    }
    // Wait and check again, to show that the states are not transient.
    sleep(secs(3)).await;
    for (host, (name, _, state, reason)) in (101..).zip(cases) {
        let endpoint = env.endpoint(host);
        let is_explained = async || {
            let upstream = agent
                .upstream(endpoint)
                .await
                .ok()
                .flatten()
                .unwrap_or_default();
            let shown = agent.run_subcommand("status").unwrap_or_default();
            upstream["state"] == state
                && upstream["reason"].to_string().contains(reason)
                && (name == "is healthy" || unwrapped(&shown).contains(reason))
        };
        // A late probe may have changed the state for a moment. `wait_until` therefore retries
        // despite the limit of zero, except in a strict run (`PRISMESH_BOUNDS=strict`).
        let what = format!("an apiserver that {name} is {state}: {reason}");
        wait_until(&what, Duration::ZERO, is_explained)
            .await
            .with_context(|| agent.run_subcommand("status").unwrap_or_default())?;
    }
    agent.check_logged(1, &["WARN", "outside its validity"])?;
    let response = env.client(&agent, "/")?.get(allowed(secs(5))).await?;
    ensure!(response.server.is_some(), "no apiserver has answered");
    agent.check_no_panic().await
}

#[tokio::test]
async fn an_apiserver_of_another_ca_never_receives_a_byte_of_a_client() -> Result<()> {
    let env = TestEnv::new().await?;
    let (_, apiserver) = env.start_foreign_apiserver(11).await?;
    let agent = env.agent().endpoint(11).start().await?;
    agent
        .wait_for_state(env.endpoint(11), "down", START_TIMEOUT)
        .await?;
    env.check_gets_no_client(&apiserver, &agent, secs(3)).await
}
