//! Private network namespaces, in which programs and tests change the network without root.
//!
//! Such a program runs itself again under `unshare --user --map-root-user --net --mount`, with the
//! whole lab inside. No rule is ever set outside, and only the lab sees what it mounts over /etc.

use std::ffi::{OsStr, OsString};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, Result};
use rustix::process::{Signal, set_parent_process_death_signal};

use crate::network::Direction;
use crate::network::blackhole::{PREPARE, filter};
use crate::own_process;
use crate::process::output;

/// With the value 1, a program fails if it cannot have a namespace, instead of leaving out what
/// needs one.
const DEMAND: &str = "PRISMESH_DEMAND_NETNS";
/// Set inside such a namespace. For tests its value is a file to which the test writes its name
/// when it starts.
const INSIDE: &str = "PRISMESH_INSIDE_NETNS";

/// Runs this program again with these arguments in a namespace, and returns its exit code. Returns
/// [`None`] inside.
pub fn run_inside(args: impl IntoIterator<Item = OsString>) -> Result<Option<ExitCode>> {
    if is_inside() {
        return prepare().map(|()| None);
    }
    check_available()?;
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
pub fn run_test_inside(body: impl FnOnce() -> Result<()>) -> Result<()> {
    run_test(unshare, Stdio::piped, body)
}

/// As [`run_test_inside`], for a test that needs several users. Only root can run it.
pub fn run_root_test_inside(body: impl FnOnce() -> Result<()>) -> Result<()> {
    let keeping_users = |program| {
        let mut command = Command::new("unshare");
        command.args(["--net", "--mount", "--"]).arg(program);
        command
    };
    run_test(keeping_users, Stdio::piped, body)
}

/// As [`run_test_inside`], for a test whose output is shown while it runs.
pub fn run_long_test_inside(body: impl FnOnce() -> Result<()>) -> Result<()> {
    run_test(unshare, Stdio::inherit, body)
}

fn run_test(
    unshare: fn(PathBuf) -> Command,
    output: fn() -> Stdio,
    body: impl FnOnce() -> Result<()>,
) -> Result<()> {
    own_process::run_test(INSIDE, unshare, output, || {
        prepare()?;
        body()
    })
}

pub fn is_inside() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// Whether a program must fail if it cannot have a namespace.
pub fn is_demanded() -> bool {
    std::env::var_os(DEMAND).is_some_and(|value| value == "1")
}

/// Tries everything that dropping packets needs, in a namespace that is removed at once.
pub fn check_available() -> Result<()> {
    let script = format!(
        "{} && {}",
        PREPARE.join(" && "),
        filter(Ipv4Addr::LOCALHOST.into(), Direction::To, 1)
    );
    output(unshare("sh").args(["-c", &script]))
        .map(drop)
        .context("this machine does not allow network namespaces")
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
