//! `prismesh kubeconfig`, with a running agent.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::Path;

use anyhow::{Result, ensure};
use simulations::lab::ca::Ca;

use crate::support::{Agent, TIMEOUT, TestEnv, run_prismesh};

/// Writes a kubeconfig, and returns its path and its text.
fn kubeconfig(env: &TestEnv, name: &str, ca: &Path) -> Result<(String, String)> {
    let (path, server) = (env.dir().join(name), env.endpoint(11));
    let text = format!(
        "clusters:\n- cluster:\n    server: https://{server} # old\n    certificate-authority: {}\n  name: a\n",
        ca.display()
    );
    fs::write(&path, &text)?;
    Ok((path.display().to_string(), text))
}

fn expect(agent: &Agent, args: &[&str], succeeds: bool, output: &str) -> Result<()> {
    let (succeeded, text) = run_prismesh(&[&["kubeconfig"], args, &["--admin", &agent.admin.to_string()]].concat())?;
    ensure!(succeeded == succeeds && text.contains(output), "{args:?}: {text}");
    Ok(())
}

#[tokio::test]
async fn point_and_restore_keep_owner_mode_and_later_changes() -> Result<()> {
    let env = TestEnv::new().await?;
    let (_apiservers, mut agent) = env.start_agent_with_apiservers(&[11]).await?;
    let (path, original) = kubeconfig(&env, "a.conf", &env.ca.cert_file())?;
    let backup = format!("{path}.before-prismesh");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o640))?;
    if cfg!(has_root) {
        chown(&path, Some(4711), Some(4712))?;
    }
    let access = |path: &str| fs::metadata(path).map(|file| (file.uid(), file.gid(), file.mode())).ok();
    let before = access(&path);
    expect(&agent, &["point", "--dry-run", &path], true, &format!("+    server: https://{}", agent.proxy))?;
    ensure!(fs::read_to_string(&path)? == original && access(&backup).is_none());
    expect(&agent, &["point", &path], true, "now uses")?;
    expect(&agent, &["point", &path], true, "already")?;
    expect(&agent, &["show", &path], true, " yes ")?;
    ensure!(fs::read_to_string(&backup)? == original && access(&path) == before && access(&backup) == before);
    fs::write(&path, fs::read_to_string(&path)? + "# renewed\n")?;
    agent.stop().await?;
    expect(&agent, &["restore", "missing.conf", &path], false, "now uses")?;
    expect(&agent, &["restore", &path], true, "already")?;
    ensure!(fs::read_to_string(&path)? == original + "# renewed\n" && access(&path) == before);
    Ok(())
}

#[tokio::test]
async fn pointing_at_a_new_listener_keeps_the_backup() -> Result<()> {
    let env = TestEnv::new().await?;
    let (_apiservers, agent) = env.start_agent_with_apiservers(&[11]).await?;
    let (path, original) = kubeconfig(&env, "a.conf", &env.ca.cert_file())?;
    expect(&agent, &["point", &path], true, "now uses")?;
    drop(agent);
    let agent = env.agent().host(32).endpoint(11).start_ready(&[11]).await?;
    expect(&agent, &["point", &path], true, "now uses")?;
    expect(&agent, &["restore", &path], true, "now uses")?;
    ensure!(fs::read_to_string(&path)? == original);
    Ok(())
}

#[tokio::test]
async fn restore_keeps_a_server_that_was_set_later() -> Result<()> {
    let env = TestEnv::new().await?;
    let (_apiservers, agent) = env.start_agent_with_apiservers(&[11]).await?;
    let (path, original) = kubeconfig(&env, "a.conf", &env.ca.cert_file())?;
    expect(&agent, &["point", &path], true, "now uses")?;
    expect(&agent, &["show", &path], true, " yes ")?;
    fs::write(&path, original.replace(&env.endpoint(11).to_string(), "192.0.2.1:6443"))?;
    expect(&agent, &["restore", &path], true, "uses https://192.0.2.1:6443 already")
}

#[tokio::test]
async fn no_file_is_changed_if_one_would_not_work() -> Result<()> {
    let env = TestEnv::new().await?;
    let (apiservers, agent) = env.start_agent_with_apiservers(&[11]).await?;
    let (good, original) = kubeconfig(&env, "a.conf", &env.ca.cert_file())?;
    let (foreign, _) = kubeconfig(&env, "b.conf", &Ca::create(env.dir(), "other")?.cert_file())?;
    expect(&agent, &["point", &good, &foreign], false, "not signed")?;
    drop(apiservers);
    agent.wait_for_state(env.endpoint(11), "down", TIMEOUT).await?;
    expect(&agent, &["point", &good], false, "reaches no apiserver")?;
    ensure!(fs::read_to_string(&good)? == original);
    Ok(())
}

#[tokio::test]
async fn on_a_control_plane_node_point_needs_a_flag() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    let agent = env.agent().flag("--apiserver", env.endpoint(11).to_string()).start_ready(&[11]).await?;
    let (path, _) = kubeconfig(&env, "a.conf", &env.ca.cert_file())?;
    expect(&agent, &["point", &path], false, "--control-plane")?;
    expect(&agent, &["point", "--kube-proxy", &path], true, "\"kubeconfig.conf\": \"clusters:")?;
    expect(&agent, &["point", "--control-plane", &path], true, "now uses")
}
