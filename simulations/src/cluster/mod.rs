//! The test bed with real Kubernetes: machines with systemd in namespaces, on which kubeadm creates
//! clusters.
//!
//! Its tests are shell scripts, because they run the commands of the guides. This module builds
//! Kubernetes, provides the namespaces and the network, and runs one script.
//! `tests/cluster/README.md` describes the rest.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use lab::network::{Link, Network, host_ip};
use lab::programs::{PRISMESH_BINARY, prismesh};
use lab::{netns, process};

const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/cluster");
/// A named pipe. Each line that a script writes to it changes a link: see [`change_link`].
const LINKS: &str = "/run/links";
/// Maximum number of workers.
pub const MAX_WORKERS: u8 = 16;

/// Command line of `simulations cluster`.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Name of a script in tests/cluster/tests, such as `redirect`
    pub script: String,
    /// Arguments of the script
    pub arguments: Vec<String>,
    /// Version of Kubernetes, such as 1.35.4 [default: that of tests/cluster/go.mod]
    #[arg(long, value_name = "VERSION")]
    pub kubernetes: Option<String>,
}

/// Runs a script. Exit codes: 0 it succeeded; 1 it failed; 2 it could not start.
#[expect(clippy::print_stderr, reason = "the output of the command")]
pub fn main(options: &Options) -> ExitCode {
    let is_isolated = std::env::var_os("TEST_BED").is_some() && std::process::id() == 1;
    match if is_isolated {
        run_script(options)
    } else {
        run_isolated(options)
    } {
        Ok(succeeded) => ExitCode::from(u8::from(!succeeded)),
        Err(error) => {
            eprintln!("The cluster cannot start: {error:#}");
            ExitCode::from(2)
        }
    }
}

impl Options {
    fn script_file(&self) -> PathBuf {
        Path::new(SOURCE)
            .join("tests")
            .join(&self.script)
            .with_extension("sh")
    }
}

/// Builds Kubernetes, and runs this program again in new namespaces.
fn run_isolated(options: &Options) -> Result<bool> {
    ensure!(
        options.script_file().exists(),
        "there is no script {}",
        options.script_file().display()
    );
    ensure!(
        rustix::process::geteuid().is_root(),
        "its machines need root"
    );
    let prismesh = prismesh()?;
    let build = Command::new(format!("{SOURCE}/build"))
        .args(&options.kubernetes)
        .env("SCRIPT", options.script_file())
        .stderr(Stdio::inherit())
        .output()?;
    ensure!(build.status.success(), "the reason is above");
    let mut child = Command::new(format!("{SOURCE}/isolate"))
        .arg(std::env::current_exe()?)
        .args(["cluster", &options.script, "--"])
        .args(&options.arguments)
        .env(PRISMESH_BINARY, prismesh)
        .env("PROGRAMS", String::from_utf8(build.stdout)?.trim())
        .stdin(Stdio::piped())
        // Ctrl-C ends only this process. The child then sees its input close, and cleans up.
        .process_group(0)
        .spawn()?;
    let _input = child.stdin.take();
    Ok(child.wait()?.success())
}

/// The name and the host number of each machine that a script may start.
fn machines() -> impl Iterator<Item = (String, u8)> {
    let control_planes = (1..=6).map(|number| (format!("cp-{number}"), 10 + number));
    let workers = (1..=MAX_WORKERS).map(|number| (format!("worker-{number}"), 20 + number));
    [("lb".to_owned(), 10)]
        .into_iter()
        .chain(control_planes)
        .chain(workers)
}

fn run_script(options: &Options) -> Result<bool> {
    process::exit_with_stdin();
    let network = Network::new(&machines().map(|(_, number)| number).collect::<Vec<_>>())?;
    let mut hosts = "127.0.0.1 localhost\n::1 localhost\n".to_owned();
    fs::create_dir("/run/netns")?;
    for (name, number) in machines() {
        let path = format!("/run/netns/{name}");
        File::create(&path)?;
        network
            .host(number)?
            .run(|| rustix::mount::mount_bind("/proc/thread-self/ns/net", &path))??;
        hosts += &format!("{} {name}\n", host_ip(number));
    }
    fs::write("/run/hosts", hosts)?;
    netns::run(&format!("mkfifo {LINKS}"))?;
    // Open the FIFO for writing too. Otherwise reading would reach its end as soon as a writer
    // closes it.
    let links = BufReader::new(File::options().read(true).write(true).open(LINKS)?);
    // An invalid line panics this thread, which drops the network and so makes the script fail.
    std::thread::spawn(move || {
        links
            .lines()
            .try_for_each(|line| change_link(&network, &line?))
            .expect("a valid link");
    });
    let status = Command::new("bash")
        .arg(options.script_file())
        .args(&options.arguments)
        .stdin(Stdio::null())
        .status()?;
    Ok(status.success())
}

/// Applies a line such as `worker-1 cp-1 delay=10 jitter=0.1 loss=0.01 rate=1000000 mtu=1280 down`
/// to one direction. The machine `all` stands for every machine. The delay is in milliseconds;
/// [`Link`] has the other units.
fn change_link(network: &Network, line: &str) -> Result<()> {
    let mut words = line.split_whitespace();
    let mut hosts = || {
        let word = words.next()?;
        let named: Vec<u8> = machines()
            .filter(|(name, _)| word == "all" || name == word)
            .map(|(_, number)| number)
            .collect();
        (!named.is_empty()).then_some(named)
    };
    let (sources, destinations) = hosts()
        .zip(hosts())
        .with_context(|| format!("{line}: name two machines"))?;
    let mut link = Link::default();
    for word in words {
        match word.split_once('=').unwrap_or((word, "")) {
            ("delay", value) => {
                link.delay = Duration::try_from_secs_f64(value.parse::<f64>()? / 1e3)?;
            }
            ("jitter", value) => link.jitter = value.parse()?,
            ("loss", value) => link.loss = value.parse()?,
            ("rate", value) => link.rate = Some(value.parse()?),
            ("mtu", value) => link.mtu = Some(value.parse()?),
            ("down", "") => link.down = true,
            _ => bail!("{word} is not a property of a link"),
        }
    }
    for from in sources {
        destinations
            .iter()
            .for_each(|to| network.set_link(from, *to, link));
    }
    Ok(())
}
