//! `prismesh kubeconfig`, with a running agent.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::Path;

use crate::support::*;

/// Writes a kubeconfig, and returns its path and its text.
fn kubeconfig(env: &TestEnv, name: &str, ca: &Path) -> Result<(String, String)> {
    let (path, server) = (env.path(name), env.endpoint(11));
    let text = format!(
        "clusters:\n- cluster:\n    server: https://{server} # old\n    certificate-authority: {}\n  name: a\n",
        ca.display()
    );
    fs::write(&path, &text)?;
    Ok((path.display().to_string(), text))
}

fn expect(agent: &Agent, args: &[&str], succeeds: bool, output: &str) -> Result<()> {
    let (succeeded, text) = run_prismesh(
        &[
            &["kubeconfig"],
            args,
            &["--admin", &agent.admin.to_string()],
        ]
        .concat(),
    )?;
    ensure!(
        succeeded == succeeds && text.contains(output),
        "{args:?}: {text}"
    );
    Ok(())
}

#[tokio::test]
async fn point_and_restore_keep_owner_mode_and_later_changes() -> Result<()> {
    let (env, _apiservers, mut agent) = TestEnv::start(&[11]).await?;
    let (path, original) = kubeconfig(&env, "a.conf", &env.ca.cert_file())?;
    let backup = format!("{path}.before-prismesh");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o640))?;
    if cfg!(has_root) {
        chown(&path, Some(4711), Some(4712))?;
    }
    let access = |path: &str| {
        fs::metadata(path)
            .map(|file| (file.uid(), file.gid(), file.mode()))
            .ok()
    };
    let before = access(&path);
    expect(
        &agent,
        &["point", "--dry-run", &path],
        true,
        &format!("+    server: https://{}", agent.proxy),
    )?;
    ensure!(fs::read_to_string(&path)? == original && access(&backup).is_none());
    expect(&agent, &["point", &path], true, "now uses")?;
    expect(&agent, &["point", &path], true, "already")?;
    expect(&agent, &["show", &path], true, " yes ")?;
    ensure!(
        fs::read_to_string(&backup)? == original
            && access(&path) == before
            && access(&backup) == before
    );
    fs::write(&path, fs::read_to_string(&path)? + "# renewed\n")?;
    agent.stop().await?;
    expect(
        &agent,
        &["restore", "missing.conf", &path],
        false,
        "now uses",
    )?;
    expect(&agent, &["restore", &path], true, "already")?;
    ensure!(fs::read_to_string(&path)? == original + "# renewed\n" && access(&path) == before);
    Ok(())
}

#[tokio::test]
async fn pointing_at_a_new_listener_keeps_the_backup() -> Result<()> {
    let (env, _apiservers, agent) = TestEnv::start(&[11]).await?;
    let (path, original) = kubeconfig(&env, "a.conf", &env.ca.cert_file())?;
    expect(&agent, &["point", &path], true, "now uses")?;
    drop(agent);
    let agent = env
        .agent()
        .node("agent", 32)
        .endpoint(11)
        .start_ready(&[11])
        .await?;
    expect(&agent, &["point", &path], true, "now uses")?;
    expect(&agent, &["restore", &path], true, "now uses")?;
    ensure!(fs::read_to_string(&path)? == original);
    Ok(())
}

#[tokio::test]
async fn restore_keeps_a_server_that_was_set_later() -> Result<()> {
    let (env, _apiservers, agent) = TestEnv::start(&[11]).await?;
    let (path, original) = kubeconfig(&env, "a.conf", &env.ca.cert_file())?;
    expect(&agent, &["point", &path], true, "now uses")?;
    expect(&agent, &["show", &path], true, " yes ")?;
    fs::write(
        &path,
        original.replace(&env.endpoint(11).to_string(), "192.0.2.1:6443"),
    )?;
    expect(
        &agent,
        &["restore", &path],
        true,
        "uses https://192.0.2.1:6443 already",
    )
}

#[tokio::test]
async fn restore_refuses_a_server_that_was_retired() -> Result<()> {
    let (env, _apiserver, agent) = TestEnv::start(&[12]).await?;
    let (path, original) = kubeconfig(&env, "a.conf", &env.ca.cert_file())?;
    expect(&agent, &["point", &path], true, "now uses")?;
    expect(&agent, &["restore", &path], false, "give --force")?;
    expect(&agent, &["show", &path], true, " yes ")?;
    expect(
        &agent,
        &["restore", "--force", &path],
        true,
        "does not work",
    )?;
    ensure!(fs::read_to_string(&path)? == original);
    Ok(())
}

#[tokio::test]
async fn a_change_of_the_context_does_not_hide_a_pointed_cluster() -> Result<()> {
    let (env, _apiservers, agent) = TestEnv::start(&[11]).await?;
    let (path, one) = kubeconfig(&env, "a.conf", &env.ca.cert_file())?;
    let contexts = "contexts: [{name: a, context: {cluster: a}}, {name: b, context: {cluster: b}}]\ncurrent-context: a\n";
    let original = [
        &one,
        &one.replace("clusters:\n", "").replace("name: a", "name: b"),
        contexts,
    ]
    .concat();
    fs::write(&path, &original)?;
    let use_context = |from, to| fs::write(&path, fs::read_to_string(&path)?.replace(from, to));
    expect(&agent, &["point", &path], true, "now uses")?;
    use_context("current-context: a", "current-context: b")?;
    expect(&agent, &["restore", &path], false, "is not the current one")?;
    expect(&agent, &["point", &path], false, "is not the current one")?;
    use_context("current-context: b", "current-context: a")?;
    expect(&agent, &["restore", &path], true, "now uses")?;
    ensure!(fs::read_to_string(&path)? == original);
    Ok(())
}

#[tokio::test]
async fn a_bootstrap_file_has_to_work_without_a_server_name() -> Result<()> {
    let (env, _apiservers, agent) = TestEnv::start(&[11]).await?;
    let (path, _) = kubeconfig(&env, "bootstrap-kubelet.conf", &env.ca.cert_file())?;
    expect(&agent, &["point", &path], false, "would be rejected")
}

#[tokio::test]
async fn show_finds_clients_although_the_configuration_is_broken() -> Result<()> {
    let env = TestEnv::new().await?;
    let (path, original) = kubeconfig(&env, "a.conf", &env.ca.cert_file())?;
    fs::write(
        &path,
        original.replace(&env.endpoint(11).to_string(), "127.0.0.1:7445"),
    )?;
    let config = env.write("broken.yaml", "cluster: [")?;
    let (succeeded, text) = run_prismesh(&[
        "kubeconfig",
        "show",
        &path,
        "--config",
        &config.display().to_string(),
    ])?;
    ensure!(
        succeeded && text.contains(" yes ") && text.contains("default listeners"),
        "{text}"
    );
    Ok(())
}

#[tokio::test]
async fn no_file_is_changed_if_one_would_not_work() -> Result<()> {
    let (env, apiservers, agent) = TestEnv::start(&[11]).await?;
    let (good, original) = kubeconfig(&env, "a.conf", &env.ca.cert_file())?;
    let (foreign, _) = kubeconfig(&env, "b.conf", &Ca::create(env.dir(), "other")?.cert_file())?;
    expect(&agent, &["point", &good, &foreign], false, "not signed")?;
    drop(apiservers);
    agent
        .wait_for_state(env.endpoint(11), "down", TIMEOUT)
        .await?;
    expect(&agent, &["point", &good], false, "reaches no apiserver")?;
    ensure!(fs::read_to_string(&good)? == original);
    Ok(())
}

#[tokio::test]
async fn on_a_control_plane_node_point_needs_a_flag() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    let agent = env.agent().apiserver(11).start_ready(&[11]).await?;
    let (path, _) = kubeconfig(&env, "a.conf", &env.ca.cert_file())?;
    expect(&agent, &["point", &path], false, "--control-plane")?;
    expect(
        &agent,
        &["point", "--kube-proxy", &path],
        true,
        "\"kubeconfig.conf\": \"clusters:",
    )?;
    expect(
        &agent,
        &["point", "--control-plane", &path],
        true,
        "now uses",
    )
}
