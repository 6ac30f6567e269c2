//! The verdict of an agent, with reports that the test writes in place of the root service.
//! `network/redirect` has the real service.

use std::fs;

use lab::status::admin_page;
use serde_json::{Value, json};

use crate::commands::doctor::{checks, expect};
use crate::support::*;

const REPORT: &str = "prismesh-root/problems";

/// A report without findings, whose check was made so many seconds ago.
fn report(age: f64) -> Result<Value> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let uptime = fs::read_to_string("/proc/uptime")?;
    let seconds: f64 = uptime.split(' ').next().context("no uptime")?.parse()?;
    Ok(json!({"findings": [], "check": {
        "at": {"boot": boot.trim(), "seconds": seconds - age},
        "subject": "judged",
        "paths": {"host": [], "pods": []},
    }}))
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
    let (mut other_boot, mut other_redirect) = (report(0.0)?, report(0.0)?);
    other_boot["check"]["at"]["boot"] = "earlier".into();
    other_redirect["check"]["subject"] = "judged 10.0.0.10:6443".into();
    for stale in [
        other_boot,
        other_redirect,
        report(31.0)?,
        report(-600.0)?,
        json!("damaged"),
    ] {
        env.write(REPORT, report(0.0)?.to_string())?;
        agent.wait_for_verdict("protected", "").await?;
        env.write(REPORT, stale.to_string())?;
        agent
            .wait_for_verdict("degraded", "has not checked")
            .await
            .context(stale)?;
    }

    // The service freezes: the file stays as it is.
    env.write(REPORT, report(0.0)?.to_string())?;
    agent.wait_for_verdict("protected", "").await?;
    env.write(REPORT, report(29.5)?.to_string())?;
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
        env.write(REPORT, report.to_string())?;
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
