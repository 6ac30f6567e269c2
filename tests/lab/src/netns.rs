//! Private network namespaces, in which programs and tests change the network without root.
//!
//! Such a program runs itself again under `unshare --user --map-root-user --net --mount`, with the
//! whole lab inside. No rule is ever set outside, and only the lab sees what it mounts over /etc.

use std::ffi::{OsStr, OsString};
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Result, ensure};
use rustix::process::{Signal, set_parent_process_death_signal};

use crate::needs::Need;
use crate::network::blackhole::PREPARE;
use crate::own_process;
use crate::process::output;

/// Set inside such a namespace. For tests its value is a file to which the test writes its name
/// when it starts.
const INSIDE: &str = "PRISMESH_INSIDE_NETNS";

/// Runs this program again with these arguments in a namespace, and returns its exit code. Returns
/// [`None`] inside.
pub fn run_inside(args: impl IntoIterator<Item = OsString>) -> Result<Option<ExitCode>> {
    if is_inside() {
        return prepare().map(|()| None);
    }
    Need::Namespaces.check()?;
    let status = unshare(std::env::current_exe()?)
        .args(args)
        .env(INSIDE, "")
        .status()?;
    Ok(Some(
        status
            .code()
            .and_then(|code| u8::try_from(code).ok())
            .unwrap_or(1)
            .into(),
    ))
}

/// Runs the current test again in a namespace. Calls `body` there, and fails outside if it fails.
/// Skips the test on a machine without namespaces.
pub fn run_test_inside(body: impl FnOnce() -> Result<()>) -> Result<()> {
    run_test(Need::Namespaces, unshare, Stdio::piped, body)
}

/// As [`run_test_inside`], for a test that needs several users. Only root can run it.
pub fn run_root_test_inside(body: impl FnOnce() -> Result<()>) -> Result<()> {
    let keeping_users = |program| {
        let mut command = Command::new("unshare");
        command.args(["--net", "--mount", "--"]).arg(program);
        command
    };
    run_test(Need::RootNamespaces, keeping_users, Stdio::piped, body)
}

/// As [`run_test_inside`], for a test whose output is shown while it runs.
pub fn run_long_test_inside(body: impl FnOnce() -> Result<()>) -> Result<()> {
    run_test(Need::Namespaces, unshare, Stdio::inherit, body)
}

fn run_test(
    need: Need,
    unshare: fn(PathBuf) -> Command,
    output: fn() -> Stdio,
    body: impl FnOnce() -> Result<()>,
) -> Result<()> {
    if !is_inside() && need.is_missing() {
        return Ok(());
    }
    own_process::run_test(INSIDE, unshare, output, || {
        prepare()?;
        body()
    })
}

pub fn is_inside() -> bool {
    std::env::var_os(INSIDE).is_some()
}

fn unshare(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("unshare");
    command
        .args(["--user", "--map-root-user", "--net", "--mount", "--"])
        .arg(program);
    command
}

fn prepare() -> Result<()> {
    // If the process outside is killed, this one ends too.
    set_parent_process_death_signal(Some(Signal::TERM))?;
    PREPARE.into_iter().try_for_each(run)
}

/// Runs a command whose words contain no spaces.
pub fn run(command: &str) -> Result<()> {
    let mut words = command.split_ascii_whitespace();
    output(Command::new(words.next().unwrap_or_default()).args(words)).map(drop)
}

/// As `conntrack -F`, which few machines have.
pub fn flush_conntrack() -> Result<()> {
    use rustix::net::{AddressFamily, SocketType, netlink, socket};
    const IPCTNL_MSG_CT_DELETE: u16 = 0x0102;
    const REQUEST_WITH_ACK: u16 = 5;
    ensure!(is_inside(), "this is not the test's own namespace");
    let socket = socket(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        Some(netlink::NETFILTER),
    )?;
    // The headers of netlink and netfilter. Without a family and a tuple, all entries match.
    let mut message = 20_u32.to_ne_bytes().to_vec();
    message.extend(IPCTNL_MSG_CT_DELETE.to_ne_bytes());
    message.extend(REQUEST_WITH_ACK.to_ne_bytes());
    message.resize(20, 0);
    rustix::io::write(&socket, &message)?;
    rustix::io::read(&socket, &mut message[..])?;
    ensure!(
        message[16..] == [0; 4],
        "cannot flush conntrack: {message:?}"
    );
    Ok(())
}
