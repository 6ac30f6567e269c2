//! What `status` and the log tell an operator.

use futures_util::future::join_all;

use crate::support::*;

#[tokio::test]
async fn a_short_outage_does_not_change_the_exit_code() -> Result<()> {
    let (env, apiservers, agent) = TestEnv::start(&[11]).await?;
    agent.wait_for_verdict("protected", "").await?;
    drop(apiservers);
    agent.wait_for_verdict("unprotected", "refused").await?;
    let admin = agent.admin.to_string();
    let status = std::thread::spawn(move || run_prismesh(&["status", "--admin", &admin]));
    sleep(secs(1)).await;
    let _apiserver = env.start_apiserver(11).await?;
    let (succeeded, text) = status.join().expect("no panic")?;
    ensure!(succeeded, "{text}");
    Ok(())
}

async fn start_with_default_log() -> Result<(TestEnv, Vec<Process>, Agent)> {
    let env = TestEnv::new().await?;
    let agent = env.agent().without_flag("--log-level");
    let (apiservers, agent) = env.start_with_apiservers(agent, &[11, 12]).await?;
    Ok((env, apiservers, agent))
}

#[tokio::test]
async fn a_total_outage_is_one_error_and_its_rejections_are_limited() -> Result<()> {
    let (env, apiservers, agent) = start_with_default_log().await?;
    drop(apiservers);
    let client = env.client(&agent, "/")?;
    join_all((0..50).map(|_| client.get(START_TIMEOUT))).await;
    let (succeeded, text) = run_prismesh(&["status", "--admin", &agent.admin.to_string()])?;
    // "refused" appears once in the verdict, and once for each of the two endpoints.
    ensure!(!succeeded && text.matches("refused").count() == 3, "{text}");
    let _apiserver = env.start_apiserver(11).await?;
    agent
        .wait_for_log(&["INFO", "can be reached again"], TIMEOUT)
        .await?;
    // The last postponed line counts the others.
    agent.check_logged(1, &["rejected a client", "total=50", "suppressed="])?;
    let lines = agent.log_lines(&["rejected a client"]).len();
    ensure!((21..=23).contains(&lines), "{}", agent.log());
    for words in ["ERROR", "can be reached again"] {
        agent.check_logged(1, &[words])?;
    }
    Ok(())
}

#[tokio::test]
async fn a_restart_of_an_apiserver_is_logged_without_a_warning() -> Result<()> {
    let (env, mut apiservers, agent) = start_with_default_log().await?;
    let endpoint = env.endpoint(11).to_string();
    let recovery = ["state changed", &endpoint, "to=\"ready\""];
    agent.wait_for_log(&recovery, TIMEOUT).await?;
    // A starting apiserver accepts connections some time before it answers them.
    apiservers[0].signal(rustix::process::Signal::STOP)?;
    agent
        .wait_for_log(&["evict", &endpoint], START_TIMEOUT)
        .await?;
    apiservers[0].kill();
    apiservers[0] = env.start_apiserver(11).await?;
    let has_recovered = async || agent.log_lines(&recovery).len() >= 2;
    wait_until("the recovery is logged", START_TIMEOUT, has_recovered).await?;
    for words in ["WARN", "preferred upstream"] {
        agent.check_logged(0, &[words])?;
    }
    Ok(())
}

#[tokio::test]
async fn a_reload_logs_the_old_and_the_new_value() -> Result<()> {
    let env = TestEnv::new().await?;
    let file = env.write("config.yaml", "")?;
    let mut agent = env.agent().flag("--config", &file).start().await?;
    std::fs::write(&file, "server-name: other")?;
    agent.reload("configuration reloaded").await?;
    agent
        .wait_for_log(
            &["setting=\"server-name\" from=\"kubernetes\" to=\"other\""],
            TIMEOUT,
        )
        .await
        .map(drop)
}
