//! Commands that root runs, while another user or a compromised agent controls some of their input.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::{PermissionsExt as _, chown, lchown, symlink};
use std::path::Path;
use std::sync::mpsc;

use serde_json::{Value, json};

use super::doctor::{checks, expect as expect_check};
use crate::support::gossip_cluster::GossipCluster;
use crate::support::*;
use crate::trust::file_permissions::SharedDir;

/// No account has this number.
const OTHER: u32 = 64_991;
/// The user of prismesh's DaemonSets.
const POD: u32 = 60_745;

/// Answers every request with this status, on sockets of this user.
fn impostor(addr: SocketAddr, user: u32, status: &Value) -> Result<()> {
    let (body, (bound, is_bound)) = (status.to_string(), mpsc::channel());
    std::thread::spawn(move || -> Result<()> {
        // Applies to this thread only, and decides who owns its new sockets.
        nix::unistd::setfsuid(user.into());
        let listener = TcpListener::bind(addr)?;
        bound.send(())?;
        for mut stream in listener.incoming().flatten() {
            let _ = stream.read(&mut [0; 4096]);
            let length = body.len();
            let _ = write!(
                stream,
                "HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{body}"
            );
        }
        Ok(())
    });
    Ok(is_bound.recv()?)
}

fn ask(admin: SocketAddr, args: &[&str], succeeds: bool, output: &str) -> Result<()> {
    let (succeeded, text) = run_prismesh(&[args, &["--admin", &admin.to_string()]].concat())?;
    ensure!(
        succeeded == succeeds && text.contains(output),
        "{args:?}: {text}"
    );
    Ok(())
}

fn link_as_other(target: impl AsRef<Path>, link: &Path) -> Result<String> {
    symlink(target, link)?;
    lchown(link, Some(OTHER), Some(OTHER))?;
    Ok(link.display().to_string())
}

#[tokio::test]
async fn another_user_on_the_admin_port_is_not_believed() -> Result<()> {
    if Need::Root.is_missing() {
        return Ok(());
    }
    let cluster = GossipCluster::start().await?;
    let (env, status) = (&cluster.env, cluster.worker.status().await?);
    let node = env.agent().node("restarting", 50);
    impostor(node.admin, OTHER, &status)?;
    let refusal = format!("belongs to user {OTHER}");
    let checks = checks(&node)?;
    expect_check(&checks, "agent", "error", &refusal)?;
    expect_check(&checks, "ports", "error", &node.admin.to_string())
}

#[tokio::test]
async fn the_user_of_pods_is_believed_only_where_the_agent_is_a_pod() -> Result<()> {
    if Need::Root.is_missing() {
        return Ok(());
    }
    let (env, _apiservers, agent) = TestEnv::start(&[11]).await?;
    let (admin, state) = (env.subnet.addr(50, 7446), env.path("state"));
    impostor(admin, POD, &agent.status().await?)?;
    let config = env.write("config.yaml", format!("state-dir: {}", state.display()))?;
    let config = config.display().to_string();
    let bundle = ["bundle", "--output", "-", "--config", &config];
    let (status, refusal) = ("\"upstreams\"", format!("belongs to user {POD}"));
    // A DaemonSet has no state directory on the node.
    ask(admin, &bundle, true, status)?;
    fs::create_dir(&state)?;
    for (owner, output) in [(POD, status), (OTHER, &refusal), (0, &refusal)] {
        chown(&state, Some(owner), None)?;
        ask(admin, &bundle, true, output)?;
    }
    Ok(())
}

#[tokio::test]
async fn no_answer_of_the_agent_controls_the_terminal() -> Result<()> {
    let (env, _apiservers, agent) = TestEnv::start(&[11]).await?;
    let mut status = agent.status().await?;
    for (host, pointer, args) in [
        (50, "/node", &["status", "--json"][..]),
        (51, "/role", &["status"]),
    ] {
        *status.pointer_mut(pointer).context("a field")? = json!("\u{1b}[2J\u{9b}2J");
        let admin = env.subnet.addr(host, 7446);
        impostor(admin, rustix::process::geteuid().as_raw(), &status)?;
        let (_, text) = run_prismesh(&[args, &["--admin", &admin.to_string()]].concat())?;
        ensure!(
            text.contains("2J") && !text.contains(['\u{1b}', '\u{9b}']),
            "{text:?}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn no_command_follows_a_link_of_another_user() -> Result<()> {
    if Need::Root.is_missing() {
        return Ok(());
    }
    let env = TestEnv::new().await?;
    let (home, of_root) = (env.path("home"), env.keyring());
    fs::create_dir(&home)?;
    chown(&home, Some(OTHER), Some(OTHER))?;
    env.create_keyring()?;
    let keys = fs::read(env.keyring())?;
    let up = link_as_other(env.dir(), &home.join("up"))?;
    let link = link_as_other(&of_root, &home.join("link"))?;
    // The user can give a link of root any name.
    symlink(&of_root, home.join("renamed"))?;
    let renamed = home.join("renamed").display().to_string();
    for args in [
        &["key", "reader", &link][..],
        &["key", "reader", &renamed],
        &["key", "reader", &format!("{up}/keyring")],
        &["key", "generate", &format!("{up}/new/keyring")],
    ] {
        let (succeeded, text) = run_prismesh(args)?;
        ensure!(
            !succeeded && text.contains(&format!("user {OTHER}")),
            "{args:?}: {text}"
        );
    }
    ensure!(fs::read(env.keyring())? == keys);
    ensure!(!env.path("new").exists());
    Ok(())
}

#[tokio::test]
async fn without_root_doctor_skips_what_it_cannot_test() -> Result<()> {
    if Need::Root.is_missing() {
        return Ok(());
    }
    let (cluster, shared) = (GossipCluster::start().await?, SharedDir::create()?);
    let env = &cluster.env;
    fs::set_permissions(env.dir(), fs::Permissions::from_mode(0o755))?;
    fs::set_permissions(env.ca.cert_file(), fs::Permissions::from_mode(0o600))?;
    let settings = gossip_cluster::gossip_agent(env, "worker", gossip_cluster::WORKER).settings();
    let args = settings.iter().filter_map(|arg| arg.to_str());
    let args: Vec<&str> = ["doctor", "--all"].into_iter().chain(args).collect();
    let text = String::from_utf8(shared.run_as(OTHER, &args)?.stdout)?;
    ensure!(
        text.contains("Errors: 0.") && text.contains("ok    the agent answers"),
        "{text}"
    );
    ensure!(text.contains("Some checks need root"), "{text}");
    for check in ["keyring-file", "ca-file", "state-directory", "udp"] {
        let is_skipped = |line: &str| line.starts_with("skip") && line.contains(check);
        ensure!(text.lines().any(is_skipped), "{check}: {text}");
    }
    Ok(())
}
