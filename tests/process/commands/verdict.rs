//! The verdict of an agent, with reports that the test sends in place of the root service.
//! `network/redirect` has the real service.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;

use lab::status::admin_page;
use serde_json::{Value, json};

use crate::commands::doctor::{checks, expect};
use crate::support::*;

const SOCKET: &str = "agent-state/socket";

/// Acts as the root service: sends `report` over a new connection to the agent's Unix socket, and
/// returns the first message of the agent.
pub(crate) async fn send(env: &TestEnv, report: &Value) -> Result<Value> {
    wait_until("the agent listens", START_TIMEOUT, async || {
        UnixStream::connect(env.path(SOCKET)).is_ok()
    })
    .await?;
    let mut link = UnixStream::connect(env.path(SOCKET))?;
    link.set_read_timeout(Some(START_TIMEOUT))?;
    writeln!(link, "{}", json!({"report": report}))?;
    let line = BufReader::new(link).lines().next().context("closed")??;
    Ok(serde_json::from_str(&line)?)
}

/// A report of the root service that has no findings, and says that the service checked the
/// clients' paths `age` seconds ago.
fn report(age: f64) -> Result<Value> {
    let uptime = fs::read_to_string("/proc/uptime")?;
    let seconds: f64 = uptime.split(' ').next().context("no uptime")?.parse()?;
    let counts =
        json!({"bypass_resets": 0, "lost_resets": 0, "rule_repairs": 0, "conntrack_repairs": 0});
    Ok(
        json!({"version": env!("CARGO_PKG_VERSION"), "findings": [], "counts": counts, "check": {
            "at": Duration::from_secs_f64(seconds - age),
            "subject": "judged",
            "paths": {"host": [], "pods": []},
        }}),
    )
}

fn agent_of_root(env: &TestEnv) -> Result<AgentBuilder> {
    fs::create_dir(env.path("prismesh-root"))?;
    let config = env.write("prismesh-root/agent.yaml", "max-connections: 100\n")?;
    Ok(env
        .agent()
        .endpoint(11)
        .set_flag("--cluster", "judged")
        .flag("--config", config))
}

#[tokio::test]
async fn a_stale_report_is_never_protected() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    let agent = agent_of_root(&env)?.start_ready(&[11]).await?;
    let mut other_redirect = report(0.0)?;
    other_redirect["check"]["subject"] = "judged 10.0.0.10:6443".into();
    let mut unchecked = report(0.0)?;
    unchecked["check"] = Value::Null;
    for stale in [other_redirect, report(31.0)?, report(-600.0)?, unchecked] {
        send(&env, &report(0.0)?).await?;
        agent.wait_for_verdict("protected", "").await?;
        send(&env, &stale).await?;
        agent
            .wait_for_verdict("degraded", "has not checked")
            .await
            .context(stale)?;
    }

    // A check must also expire if the root service freezes and sends nothing more. The second
    // report below has a check that is about to become too old.
    send(&env, &report(0.0)?).await?;
    agent.wait_for_verdict("protected", "").await?;
    send(&env, &report(29.5)?).await?;
    agent.wait_for_verdict("degraded", "has not checked").await
}

#[tokio::test]
async fn all_views_agree_and_readiness_outlasts_an_outage() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    let builder = agent_of_root(&env)?;
    let agent = builder.start_ready(&[11]).await?;
    ensure!(admin_page(agent.admin, "/readyz").await.is_err());

    for (level, of_doctor, is_ready) in [
        ("unprotected", "error", false),
        ("degraded", "warning", true),
        ("protected", "warning", true),
        ("unprotected", "error", true),
    ] {
        let mut report = report(0.0)?;
        report["findings"] =
            json!([{"level": level, "reason": "a \u{1b}[2Jcause", "remedy": "a cure"}]);
        send(&env, &report).await?;
        agent.wait_for_verdict(level, "cause").await?;

        let (succeeded, text) = run_prismesh(&["status", "--admin", &agent.admin.to_string()])?;
        ensure!(succeeded == (level != "unprotected"), "{text}");
        ensure!(
            text.contains(&format!("verdict  {level}"))
                && text.contains("a \u{fffd}[2Jcause; a cure"),
            "{text}"
        );
        expect(&checks(&builder)?, "verdict", of_doctor, "a cure")?;
        ensure!(
            agent
                .metric(&format!("prismesh_verdict{{level=\"{level}\"}}"))
                .await?
                == 1.0
        );
        let answer = admin_page(agent.admin, "/readyz").await;
        ensure!(answer.is_ok() == is_ready, "{level}: {answer:?}");
    }
    Ok(())
}

#[tokio::test]
async fn the_socket_needs_no_admin_port_and_outlasts_garbage_and_deletion() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    let builder = agent_of_root(&env)?;
    let _agent = builder.start_ready(&[11]).await?;
    ensure!(send(&env, &json!("garbage")).await.is_err());
    fs::remove_file(env.path(SOCKET))?;
    ensure!(send(&env, &report(0.0)?).await?["is_probe_refused"] == false);
    let elsewhere = builder.flag("--admin", "127.0.0.1:1");
    expect(&checks(&elsewhere)?, "verdict", "success", "protected")
}

#[tokio::test]
async fn the_root_service_hears_of_a_refused_probe() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiserver = env
        .start_apiserver_with(11, |options| options.readyz_status = 401)
        .await?;
    let _agent = agent_of_root(&env)?.start().await?;
    let report = report(0.0)?;
    let is_refused = async || {
        send(&env, &report)
            .await
            .is_ok_and(|answer| answer["is_probe_refused"] == true)
    };
    wait_until("the refusal", TIMEOUT, is_refused)
        .await
        .map(drop)
}
