//! Private network namespaces, in which programs and tests change the network without root.
//!
//! Such a program runs itself again under `unshare --user --map-root-user --net --mount`, with the
//! whole lab inside. No rule is ever set outside, and only the lab sees what it mounts over /etc.
//!
//! The root service needs a second user for the agent. Root keeps the machine's users for that.
//! Any other user maps the subordinate IDs of /etc/subuid, as rootless containers do.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, Result, ensure};
use rustix::mount::{MountFlags, mount, mount_bind_recursive};
use rustix::process::{Signal, geteuid, pivot_root, set_parent_process_death_signal};
use rustix::thread::move_into_link_name_space;

use crate::needs::Need;
use crate::network::blackhole::PREPARE;
use crate::own_process;
use crate::process::{command, output};

/// This variable is set for a process that runs inside a namespace of the lab. For a test, its
/// value is a file to which the test writes its name when it starts.
const INSIDE: &str = "PRISMESH_INSIDE_NETNS";

/// The users that exist in a namespace.
#[derive(Clone, Copy)]
pub(crate) enum Users {
    /// Only root.
    One,
    Several,
}

impl Users {
    fn need(self) -> Need {
        match self {
            Users::One => Need::Namespaces,
            Users::Several => Need::SeveralUsers,
        }
    }
}

/// Runs this program again with these arguments in a namespace, and returns its exit code. Returns
/// [`None`] if this process already runs in that namespace.
pub fn run_inside(args: impl IntoIterator<Item = OsString>) -> Result<Option<ExitCode>> {
    run_program(Users::One, args)
}

/// As [`run_inside`], but the namespace has other users besides root.
pub fn run_root_inside(args: impl IntoIterator<Item = OsString>) -> Result<Option<ExitCode>> {
    run_program(Users::Several, args)
}

fn run_program(users: Users, args: impl IntoIterator<Item = OsString>) -> Result<Option<ExitCode>> {
    if is_inside() {
        return prepare(users).map(|()| None);
    }
    users.need().check()?;
    let status = unshare(users, std::env::current_exe()?)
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
    run_test(Users::One, Stdio::piped, body)
}

/// As [`run_test_inside`], for a test that needs several users.
pub fn run_root_test_inside(body: impl FnOnce() -> Result<()>) -> Result<()> {
    run_test(Users::Several, Stdio::piped, body)
}

/// As [`run_root_test_inside`], for a test whose output is shown while it runs.
pub fn run_long_test_inside(body: impl FnOnce() -> Result<()>) -> Result<()> {
    run_test(Users::Several, Stdio::inherit, body)
}

fn run_test(users: Users, output: fn() -> Stdio, body: impl FnOnce() -> Result<()>) -> Result<()> {
    if !is_inside() && users.need().is_missing() {
        return Ok(());
    }
    own_process::run_test(
        INSIDE,
        |test| unshare(users, test),
        output,
        || {
            prepare(users)?;
            body()
        },
    )
}

pub fn is_inside() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// A command that runs as root in a new network and mount namespace.
pub(crate) fn unshare(users: Users, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("unshare");
    match users {
        Users::One => command.arg("--map-root-user"),
        Users::Several if geteuid().is_root() => &mut command,
        Users::Several => command.args(["--map-root-user", "--map-auto"]),
    };
    // On Debian, only root's path has `tc` and `nft`.
    let mut path = std::env::var_os("PATH").unwrap_or_default();
    path.push(":/usr/sbin:/sbin");
    command
        .args(["--net", "--mount", "--"])
        .arg(program)
        .env("PATH", path);
    command
}

fn prepare(users: Users) -> Result<()> {
    // If the process outside is killed, this one ends too.
    set_parent_process_death_signal(Some(Signal::TERM))?;
    if matches!(users, Users::Several) && fs::metadata("/")?.uid() != 0 {
        replace_root_directory().context("cannot replace the root directory")?;
    }
    PREPARE.into_iter().try_for_each(run)
}

/// In a user namespace, `/` belongs to an unknown user, so the root service would trust no file.
/// Replaces it with a directory of our own that has the same subdirectories.
fn replace_root_directory() -> Result<()> {
    // Mount the new root at `/tmp`. Any directory would do, because `pivot_root` then moves the
    // mount to `/`, which uncovers the old content.
    mount("none", "/tmp", "tmpfs", MountFlags::empty(), c"mode=755")?;
    fs::create_dir("/tmp/old-root")?;
    pivot_root("/tmp", "/tmp/old-root")?;
    for entry in fs::read_dir("/old-root")? {
        let entry = entry?;
        let (old, new) = (entry.path(), Path::new("/").join(entry.file_name()));
        if let Ok(target) = old.read_link() {
            symlink(target, new)?;
        } else if old.is_dir() {
            fs::create_dir(&new)?;
            mount_bind_recursive(old, new)?;
        }
    }
    Ok(())
}

/// Runs a command whose words contain no spaces.
pub fn run(command: &str) -> Result<()> {
    let mut words = command.split_ascii_whitespace();
    output(Command::new(words.next().unwrap_or_default()).args(words)).map(drop)
}

/// Flushes the conntrack table as `conntrack -F` does. Few machines have that program installed.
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

/// Calls a function in the network namespace of this file. Sockets that the function creates, and
/// processes that it starts, stay there.
pub fn enter<T>(network: &File, function: impl FnOnce() -> T) -> Result<T> {
    let own = File::open("/proc/thread-self/ns/net")?;
    move_into_link_name_space(network.as_fd(), None).context("setns")?;
    let result = function();
    move_into_link_name_space(own.as_fd(), None).context("setns")?;
    Ok(result)
}

/// A further network and mount namespace. It exists as long as this value, or a process or socket in it.
pub struct Namespace {
    network: File,
    mounts: File,
}

impl Namespace {
    pub(crate) fn create() -> Result<Namespace> {
        // A process creates the namespaces, and is needed until their files are open.
        let mut holder = Command::new("unshare")
            .args(["--net", "--mount", "--", "sh", "-c"])
            .arg("ip link set lo up && echo up && exec cat")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot run unshare")?;
        let mut line = String::new();
        BufReader::new(holder.stdout.take().context("its output")?).read_line(&mut line)?;
        let [network, mounts] =
            ["net", "mnt"].map(|kind| File::open(format!("/proc/{}/ns/{kind}", holder.id())));
        holder.kill()?;
        holder.wait()?;
        ensure!(line.trim() == "up", "cannot create a network namespace");
        Ok(Namespace {
            network: network?,
            mounts: mounts?,
        })
    }

    /// The network that `ip netns add` has created, with the mounts of this process.
    pub fn named(name: &str) -> Result<Namespace> {
        Ok(Namespace {
            network: File::open(format!("/run/netns/{name}"))?,
            mounts: File::open("/proc/self/ns/mnt")?,
        })
    }

    /// See [`enter`].
    pub fn enter<T>(&self, function: impl FnOnce() -> T) -> Result<T> {
        enter(&self.network, function)
    }

    /// Runs a script in this network, with the files of the test. Returns its standard output.
    #[expect(clippy::disallowed_methods, reason = "namespaces use real time")]
    pub async fn shell(&self, script: &str) -> Result<String> {
        let (network, script) = (self.network.try_clone()?, script.to_owned());
        tokio::task::spawn_blocking(move || enter(&network, || crate::process::shell(&script))?)
            .await?
    }

    /// A command that runs in this network namespace and its mount namespace.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = command("env");
        command.args(self.launcher().split(' ')).arg(program);
        command
    }

    /// An `nsenter` prefix that runs a command in this network namespace and its mount namespace.
    pub(crate) fn launcher(&self) -> String {
        format!(
            "nsenter --net={} --mount={}",
            self.network_path(),
            path_of(&self.mounts)
        )
    }

    pub(crate) fn network_path(&self) -> String {
        path_of(&self.network)
    }
}

fn path_of(file: &File) -> String {
    format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd())
}
