//! Commands that root runs, while another user or a compromised agent controls some of their input.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::{chown, lchown, symlink};
use std::path::Path;
use std::sync::mpsc;

use serde_json::{Value, json};

use crate::support::*;

/// No account has this number.
const OTHER: u32 = 64_991;

/// Imitates an agent's admin port at `addr`: answers every request with `status` as its JSON body.
fn impostor(addr: SocketAddr, status: &Value) -> Result<()> {
    let (body, (bound, is_bound)) = (status.to_string(), mpsc::channel());
    std::thread::spawn(move || -> Result<()> {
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

fn link_as_other(target: impl AsRef<Path>, link: &Path) -> Result<String> {
    symlink(target, link)?;
    lchown(link, Some(OTHER), Some(OTHER))?;
    Ok(link.display().to_string())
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
        impostor(admin, &status)?;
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
    // This link belongs to root, but lies in the user's directory. The user could have renamed it,
    // so it must not be trusted either.
    symlink(&of_root, home.join("renamed"))?;
    let renamed = home.join("renamed").display().to_string();
    for args in [
        &["key", "verify-only", &link][..],
        &["key", "verify-only", &renamed],
        &["key", "verify-only", &format!("{up}/keyring")],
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
