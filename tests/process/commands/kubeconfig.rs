//! `prismesh kubeconfig`, with a running agent.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::Path;

use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};

use crate::support::*;

/// Writes a kubeconfig, and returns its path and its text.
pub(super) fn kubeconfig(env: &TestEnv, name: &str, ca: &Path) -> Result<(String, String)> {
    let (path, server) = (env.path(name), env.endpoint(11));
    let text = format!(
        "clusters:\n- cluster:\n    server: https://{server} # old\n    certificate-authority: {}\n  name: a\n",
        ca.display()
    );
    fs::write(&path, &text)?;
    Ok((path.display().to_string(), text))
}

pub(super) fn expect(agent: &Agent, args: &[&str], succeeds: bool, output: &str) -> Result<()> {
    let (succeeded, text) = run_prismesh(
        &[
            &["kubeconfig"],
            args,
            &["--admin", &agent.admin.to_string()],
        ]
        .concat(),
    )?;
    ensure!(
        succeeded == succeeds && (text.contains(output) || unwrapped(&text).contains(output)),
        "{args:?}: {text}"
    );
    Ok(())
}

/// kube-proxy's ConfigMap with this kubeconfig.
pub(super) fn config_map(kubeconfig: &str) -> String {
    let data = json!({"config.conf": "mode: nftables", "kubeconfig.conf": kubeconfig});
    json!({"kind": "ConfigMap", "metadata": {"resourceVersion": "7"}, "data": data}).to_string()
}

/// Runs `point` or `restore` for kube-proxy. Returns whether it succeeded, and its standard output.
pub(super) fn with_input(agent: &Agent, command: &str, input: &str) -> Result<(bool, String)> {
    let output = lab::process::command("sh")
        .args(["-c", r#"printf %s "$0" | "$@""#, input])
        .arg(lab::programs::prismesh()?)
        .args([
            "kubeconfig",
            command,
            "--kube-proxy",
            "--admin",
            &agent.admin.to_string(),
        ])
        .output()?;
    Ok((output.status.success(), String::from_utf8(output.stdout)?))
}

#[tokio::test]
async fn the_config_map_of_kube_proxy_is_pointed_and_restored() -> Result<()> {
    let (env, _apiservers, agent) = TestEnv::start(&[11]).await?;
    let original = config_map(&kubeconfig(&env, "a.conf", &env.ca.cert_file())?.1);
    let pointed = with_input(&agent, "point", &original)?.1;
    ensure!(
        pointed.contains(&format!("server: https://{}", agent.proxy)),
        "{pointed}"
    );
    ensure!(with_input(&agent, "point", &pointed)?.1 == pointed);
    let restored: Value = with_input(&agent, "restore", &pointed)?.1.parse()?;
    ensure!(restored == original.parse::<Value>()?, "{restored}");
    Ok(())
}

#[tokio::test]
async fn unusual_files_that_kubectl_reads_are_pointed_and_restored() -> Result<()> {
    let (env, _apiservers, agent) = TestEnv::start(&[11]).await?;
    let (path, plain) = kubeconfig(&env, "a.conf", &env.ca.cert_file())?;
    let context = "current-context: a\ncontexts: [{name: a, context: {cluster: a, user: a}}]\n";
    let pem = fs::canonicalize("tests/certificates/version-1-client.pem")?;
    let identity = json!({"client-certificate": pem, "client-key": pem});
    let in_cluster = |line: &str| plain.replace("  name: a", &format!("    {line}\n  name: a"));
    for text in [
        format!("{plain}- {{name: b, cluster: {{}}}}\n- name: c\n{context}"),
        format!("---\n{plain}---\n"),
        format!("kind: Config\nkind: Config\n{plain}"),
        plain.replace("    server:", "    server: https://first\n    server:"),
        in_cluster("tls-server-name: null"),
        in_cluster("tls-server-name:"),
        format!("{plain}{context}users: [{{name: a, user: {identity}}}]\n"),
    ] {
        fs::write(&path, &text)?;
        for (command, is_pointed) in [("point", " yes "), ("restore", " no ")] {
            expect(&agent, &[command, &path], true, "now uses").context(text.clone())?;
            expect(&agent, &["show", &path], true, is_pointed)?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_load_balancer_is_tried_with_the_server_name_of_the_client() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiservers = (
        env.start_apiserver(11).await?,
        env.start_foreign_apiserver(12).await?,
    );
    let (path, original) = kubeconfig(&env, "a.conf", &env.ca.cert_file())?;
    // Other names than its own lead to another cluster, or nowhere.
    for (other, problem) in [(12, "would be rejected"), (13, "no answer from")] {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let (addr, backends) = (
            listener.local_addr()?,
            [other, 11].map(|host| env.endpoint(host)),
        );
        tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let mut hello = [0; 4096];
                    client.peek(&mut hello).await?;
                    let is_own = hello.windows(9).any(|name| name == b"localhost");
                    let mut backend = TcpStream::connect(backends[usize::from(is_own)]).await?;
                    tokio::io::copy_bidirectional(&mut client, &mut backend).await
                });
            }
        });
        let agent = env.agent().endpoint(11).node("agent", 20 + other);
        let agent = agent.flag("--load-balancer", format!("{addr},server-name=localhost"));
        let agent = agent.start_ready(&[11]).await?;
        agent.wait_for_state(addr, "ready", START_TIMEOUT).await?;
        expect(&agent, &["point", &path], false, problem)?;
    }
    ensure!(fs::read_to_string(&path)? == original);
    Ok(())
}

#[tokio::test]
async fn point_says_what_it_has_not_tested() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    let agent = env.agent().endpoints(&[11, 12]).start_ready(&[11]).await?;
    let (path, _) = kubeconfig(&env, "a.conf", &env.ca.cert_file())?;
    let untested = format!("not tested: its credentials, {}", env.endpoint(12));
    expect(&agent, &["point", &path], true, &untested)
}

#[tokio::test]
async fn point_and_restore_keep_owner_mode_and_later_changes() -> Result<()> {
    let (env, _apiservers, mut agent) = TestEnv::start(&[11]).await?;
    let (path, original) = kubeconfig(&env, "a.conf", &env.ca.cert_file())?;
    let backup = format!("{path}.before-prismesh");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o640))?;
    if !Need::Root.is_missing() {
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
    let (path, text) = kubeconfig(&env, "a.conf", &env.ca.cert_file())?;
    expect(&agent, &["point", &path], false, "--control-plane")?;
    ensure!(with_input(&agent, "point", &config_map(&text))?.0);
    expect(
        &agent,
        &["point", "--control-plane", &path],
        true,
        "now uses",
    )
}
