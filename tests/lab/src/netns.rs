//! Private network namespaces, in which programs and tests drop packets without root.
//!
//! A program that drops packets runs itself again under `unshare --user --map-root-user --net --mount`, with the whole lab
//! inside. No rule is ever set outside, and only the lab sees what it mounts over /etc. Packets of an address are dropped by
//! redirecting them, resets included, from the loopback device into a virtual Ethernet pair whose other end discards them.
//! That needs `tc`, which comes with `ip`, and no firewall in the kernel.

use std::ffi::OsString;
use std::net::IpAddr;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Signal, set_parent_process_death_signal};

/// With the value 1, a program fails if it cannot have a namespace, instead of leaving out what needs one.
const DEMAND: &str = "PRISMESH_DEMAND_NETNS";
/// Set inside such a namespace. For tests its value is a file to which the test writes its name when it starts.
const INSIDE: &str = "PRISMESH_INSIDE_NETNS";

/// Where a program that needs a namespace runs.
#[derive(Debug)]
pub enum Namespace {
    /// Inside a namespace that is ready for use.
    Inside,
    /// Outside; the program has run inside and exited with this code.
    Exited(ExitCode),
    /// Outside, because this machine does not allow namespaces. The text says why.
    Unavailable(String),
}

/// Runs this program again with these arguments in a namespace, unless it already is in one.
pub fn run_inside(args: Vec<OsString>) -> Result<Namespace> {
    if is_inside() {
        prepare()?;
        return Ok(Namespace::Inside);
    }
    if let Some(reason) = unavailable()? {
        return Ok(Namespace::Unavailable(reason));
    }
    let status = unshare(&std::env::current_exe()?).args(args).env(INSIDE, "").status().context("cannot run unshare")?;
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    Ok(Namespace::Exited(ExitCode::from(code.unwrap_or(1))))
}

/// The reason why this machine does not allow namespaces, if it does not. With [`DEMAND`] that is an error.
pub fn unavailable() -> Result<Option<String>> {
    let Some(error) = (!is_inside()).then(check_available).and_then(Result::err) else { return Ok(None) };
    ensure!(std::env::var_os(DEMAND).is_none_or(|value| value != "1"), "{DEMAND}=1, but {error:#}");
    Ok(Some(format!("{error:#}")))
}

/// Whether this process runs in a namespace that [`run_inside`] or [`run_test_inside`] made.
pub fn is_inside() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// Runs a test in a namespace. To be called first in the test, with the test function itself as the argument.
///
/// Returns true inside the namespace, where the test must go on. Returns false outside, where the test is over: it has
/// passed inside.
pub fn run_test_inside<T: Copy>(_test: T) -> Result<bool> {
    run_test::<T>(Stdio::piped)
}

/// As [`run_test_inside`], for a test whose output is shown while it runs.
pub fn run_long_test_inside<T: Copy>(_test: T) -> Result<bool> {
    run_test::<T>(Stdio::inherit)
}

#[expect(clippy::print_stderr, reason = "the harness captures what the print macros print")]
fn run_test<T>(output: fn() -> Stdio) -> Result<bool> {
    // The test harness names tests by their path without the crate.
    let path = std::any::type_name::<T>();
    let test = path.split_once("::").map_or(path, |(_crate, test)| test);
    if let Some(started) = std::env::var_os(INSIDE) {
        // If the process outside is killed, this one ends too.
        set_parent_process_death_signal(Some(Signal::TERM))?;
        prepare()?;
        std::fs::write(started, test).context("cannot record that the test has started")?;
        return Ok(true);
    }
    // The harness succeeds without running anything if no test has this name, so the test has to record its start.
    let started = tempfile::NamedTempFile::new()?;
    let output = unshare(&std::env::current_exe()?)
        .args([test, "--exact", "--include-ignored", "--nocapture", "--quiet", "--test-threads=1"])
        .env(INSIDE, started.path())
        .stdout(output())
        .stderr(output())
        .output()
        .context("cannot run unshare")?;
    eprint!("{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
    ensure!(output.status.success(), "{test} failed in its network namespace ({})", output.status);
    ensure!(std::fs::read_to_string(started.path())? == test, "there is no test named {test}");
    Ok(false)
}

fn unshare(program: &Path) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--user", "--map-root-user", "--net", "--mount", "--"]).arg(program);
    command
}

/// Tries everything that dropping packets needs, in a namespace that is removed at once.
fn check_available() -> Result<()> {
    let script = format!("{} && {}", PREPARE.join(" && "), redirect("127.0.0.2", "dst", FIRST_PREFERENCE));
    let output = unshare("sh".as_ref()).args(["-c", &script]).output().context("cannot run unshare")?;
    if !output.status.success() {
        bail!("this machine does not allow network namespaces: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

/// Brings loopback up, and makes the pair of devices that discards packets.
const PREPARE: [&str; 5] = [
    "ip link set lo up",
    "ip link add blackhole type veth peer name discard",
    "ip link set blackhole up",
    "ip link set discard up",
    "tc qdisc add dev lo clsact",
];

/// Each filter has a preference of its own, by which it is removed.
static NEXT_PREFERENCE: AtomicU32 = AtomicU32::new(0);
const FIRST_PREFERENCE: u32 = 10;
/// The kernel assigns higher preferences itself.
const PREFERENCES: u32 = 40_000;

fn prepare() -> Result<()> {
    PREPARE.iter().try_for_each(|command| run(command))
}

fn redirect(addr: &str, field: &str, preference: u32) -> String {
    format!(
        "tc filter add dev lo egress pref {preference} protocol ip u32 match ip {field} {addr}/32 \
         action mirred egress redirect dev blackhole"
    )
}

/// Runs a command whose words contain no spaces.
pub fn run(command: &str) -> Result<()> {
    let mut words = command.split_ascii_whitespace();
    let output = Command::new(words.next().unwrap_or_default()).args(words).output().with_context(|| command.to_owned())?;
    ensure!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

/// Which packets of an address are dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Direction {
    /// Those that are sent to it.
    To,
    /// Those that it sends.
    From,
}

/// Drops the packets of an IPv4 address in one direction until this value is dropped.
#[derive(Debug)]
#[must_use = "packets pass again when this is dropped"]
pub struct PacketLoss {
    preference: u32,
}

impl PacketLoss {
    /// Starts dropping packets.
    pub fn start(addr: IpAddr, direction: Direction) -> Result<PacketLoss> {
        let IpAddr::V4(v4) = addr else { bail!("{addr}: only packets of IPv4 addresses can be dropped") };
        let preference = FIRST_PREFERENCE + NEXT_PREFERENCE.fetch_add(1, Ordering::Relaxed) % PREFERENCES;
        let field = match direction {
            Direction::To => "dst",
            Direction::From => "src",
        };
        run(&redirect(&v4.to_string(), field, preference))?;
        Ok(PacketLoss { preference })
    }
}

impl Drop for PacketLoss {
    fn drop(&mut self) {
        let _ = run(&format!("tc filter del dev lo egress pref {}", self.preference));
    }
}

/// Drops all packets to and from an IPv4 address until this value is dropped.
#[derive(Debug)]
#[must_use = "packets pass again when this is dropped"]
pub struct Blackhole {
    _both: [PacketLoss; 2],
}

impl Blackhole {
    /// Starts dropping packets.
    pub fn start(addr: IpAddr) -> Result<Blackhole> {
        Ok(Blackhole { _both: [PacketLoss::start(addr, Direction::To)?, PacketLoss::start(addr, Direction::From)?] })
    }
}
