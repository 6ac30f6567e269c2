//! Commands that root runs, while another user or a compromised agent controls some of their input.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::{PermissionsExt as _, chown, lchown, symlink};
use std::path::Path;
use std::sync::mpsc;

use prismesh::internal::gossip::wire::{Item, SignedItem};
use rustix::fs::{XattrFlags, getxattr, setxattr};
use serde_json::{Value, json};

use super::doctor::{checks, expect as expect_check};
use crate::support::attacker::{CLUSTER, read_keyring};
use crate::support::gossip_cluster::GossipCluster;
use crate::support::*;
use crate::trust::file_permissions::SharedDir;

/// No account has this number.
const OTHER: u32 = 64_991;
/// The user of prismesh's DaemonSets.
const POD: u32 = 60_745;

/// Answers every request with this status, on sockets of this user. Returns the bodies of POSTs.
fn impostor(addr: SocketAddr, user: u32, status: &Value) -> Result<mpsc::Receiver<Vec<u8>>> {
    let (body, (posted, posts), (bound, is_bound)) =
        (status.to_string(), mpsc::channel(), mpsc::channel());
    std::thread::spawn(move || -> Result<()> {
        // Applies to this thread only, and decides who owns its new sockets.
        nix::unistd::setfsuid(user.into());
        let listener = TcpListener::bind(addr)?;
        bound.send(())?;
        for mut stream in listener.incoming().flatten() {
            let mut request = [0; 4096];
            let length = stream.read(&mut request).unwrap_or_default();
            let end = request.windows(4).position(|end| end == b"\r\n\r\n");
            if let Some(end) = end.filter(|_| request.starts_with(b"POST")) {
                posted.send(request[end + 4..length].to_vec())?;
            }
            let length = body.len();
            let _ = write!(
                stream,
                "HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{body}"
            );
        }
        Ok(())
    });
    is_bound.recv()?;
    Ok(posts)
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
    let posts = impostor(node.admin, OTHER, &status)?;
    let keyring = env.keyring().display().to_string();
    let config = env.write(
        "config.yaml",
        format!("cluster: {CLUSTER}\nkeyring: {keyring}"),
    )?;
    let config = config.display().to_string();
    let refusal = format!("belongs to user {OTHER}");
    let key = read_keyring(&env.keyring())?.key_ids()[0].to_string();
    for command in [
        &["forget", "first", "--force"][..],
        &["drain", "first"],
        &["undrain", "first"],
        &["key", "promote", &key, &keyring],
    ] {
        ask(
            node.admin,
            &[command, &["--config", &config]].concat(),
            false,
            &refusal,
        )?;
    }
    ensure!(posts.try_recv().is_err());
    let checks = checks(&[], &node)?;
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
    let _posts = impostor(admin, POD, &agent.status().await?)?;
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
async fn a_compromised_agent_chooses_nothing_that_is_signed() -> Result<()> {
    let cluster = GossipCluster::start().await?;
    let (env, status) = (&cluster.env, cluster.worker.status().await?);
    let mut hosts = 50..;
    let mut lying = |pointer: &str, lie: Value| {
        let (mut status, admin) = (
            status.clone(),
            env.subnet.addr(hosts.next().unwrap_or(0), 7446),
        );
        *status.pointer_mut(pointer).context("a field")? = lie;
        anyhow::Ok((
            admin,
            impostor(admin, rustix::process::geteuid().as_raw(), &status)?,
        ))
    };
    let keyring = env.keyring().display().to_string();
    let forget = |node| {
        [
            "forget",
            node,
            "--force",
            "--keyring",
            &keyring,
            "--cluster",
            CLUSTER,
        ]
    };
    for field in ["/peers/0/node", "/peers/0/name"] {
        let (admin, posts) = lying(field, json!("cp-old"))?;
        ask(admin, &forget("cp-old"), false, "record")?;
        ensure!(posts.try_recv().is_err());
    }
    let (admin, posts) = lying("/peers/0/generation", json!(1_u64 << 63))?;
    ask(admin, &forget("first"), true, "first is removed")?;
    let signed = SignedItem::verify(&posts.try_recv()?, &read_keyring(&env.keyring())?, CLUSTER)?;
    let generation = &status["peers"][0]["generation"];
    ensure!(matches!(signed.item, Item::Removal(removal) if *generation == removal.generation));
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
        let _posts = impostor(admin, rustix::process::geteuid().as_raw(), &status)?;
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
        &["key", "add", &format!("{up}/keyring")][..],
        &["key", "add", &link],
        &["key", "add", &renamed],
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
async fn a_replaced_file_keeps_its_acl_and_label_and_inherits_no_acl() -> Result<()> {
    if Need::Root.is_missing() {
        return Ok(());
    }
    const ACL: &str = "system.posix_acl_access";
    let env = TestEnv::new().await?;
    // The kernel's format of u::rw, u:USER:r, g::-, m::r, o::-.
    let acl = |user: u32| {
        let entries = [
            (1, 6, !0),
            (2, 4, user),
            (4, 0, !0),
            (16, 4, !0),
            (32, 0, !0),
        ];
        let words = entries
            .into_iter()
            .flat_map(|(tag, access, id)| [tag | access << 16, id]);
        [2].into_iter()
            .chain(words)
            .flat_map(u32::to_le_bytes)
            .collect::<Vec<u8>>()
    };
    let attribute = |path: &str, name: &str| {
        let mut value = [0; 256];
        getxattr(path, name, &mut value)
            .ok()
            .map(|length| value[..length].to_vec())
    };
    let [with, without] = ["with", "without"].map(|name| env.path(name).display().to_string());
    for path in [&with, &without] {
        ensure!(run_prismesh(&["key", "generate", path])?.0);
    }
    setxattr(&with, ACL, &acl(OTHER), XattrFlags::empty())?;
    setxattr(
        &with,
        "security.selinux",
        b"system_u:object_r:etc_t:s0\0",
        XattrFlags::empty(),
    )?;
    setxattr(
        env.dir(),
        "system.posix_acl_default",
        &acl(POD),
        XattrFlags::empty(),
    )?;
    let label = attribute(&with, "security.selinux");
    for path in [&with, &without] {
        ensure!(run_prismesh(&["key", "add", path])?.0);
    }
    ensure!(attribute(&with, ACL) == Some(acl(OTHER)));
    ensure!(attribute(&with, "security.selinux") == label);
    ensure!(attribute(&without, ACL).is_none());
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
