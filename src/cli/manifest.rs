//! `prismesh manifest`: the files of `docs/deploy`, which the packages install too.

use anyhow::Context as _;
use clap::{Args, Subcommand, ValueEnum};

use crate::report::output::{Failure, print};

/// The image as the files name it.
const IMAGE: &str = concat!("localhost/prismesh:", env!("CARGO_PKG_VERSION"));

/// The program as the unit names it.
const PROGRAM: &str = "/usr/bin/prismesh";

#[derive(Debug, Subcommand)]
pub(super) enum Manifest {
    /// A file for systemd
    Systemd {
        /// Which file
        #[arg(default_value = "service")]
        file: SystemdFile,
    },
    /// An example of /etc/prismesh/config.yaml
    Config,
    /// A static pod, for /etc/kubernetes/manifests
    StaticPod(Image),
    /// Two DaemonSets, one for control-plane nodes and one for workers, and their ConfigMap
    Daemonset(Image),
    /// Alert rules for Prometheus
    Rules,
    /// A dashboard for Grafana
    Dashboard,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum SystemdFile {
    /// /etc/systemd/system/prismesh.service, which starts this program from its present path
    Service,
    /// /etc/systemd/system/prismesh.socket
    Socket,
    /// /etc/systemd/system/prismesh-ca.service
    CaService,
    /// /etc/systemd/system/prismesh-ca.path
    CaPath,
    /// /etc/systemd/system/prismesh-redirect.service, which starts this program from its present path
    RedirectService,
    /// /etc/systemd/system/prismesh-redirect.path
    RedirectPath,
    /// /etc/systemd/system/prismesh-sync.service, which starts this program from its present path
    SyncService,
    /// /etc/sysusers.d/prismesh.conf
    Sysusers,
}

#[derive(Debug, Args)]
pub(super) struct Image {
    /// The image in your registry
    #[arg(long, value_name = "NAME:TAG", default_value = IMAGE)]
    image: String,
}

impl Manifest {
    pub(super) fn execute(self) -> Result<(), Failure> {
        let text = match self {
            Manifest::Systemd { file } => &file.text().replace(PROGRAM, &own_path()?),
            Manifest::Config => include_str!("../../docs/deploy/config.yaml"),
            Manifest::StaticPod(Image { image }) => {
                &include_str!("../../docs/deploy/static-pod.yaml").replace(IMAGE, &image)
            }
            Manifest::Daemonset(Image { image }) => {
                &include_str!("../../docs/deploy/daemonset.yaml").replace(IMAGE, &image)
            }
            Manifest::Rules => include_str!("../../docs/deploy/chart/files/rules.yaml"),
            Manifest::Dashboard => include_str!("../../docs/deploy/chart/files/dashboard.json"),
        };
        print(text)
    }
}

impl SystemdFile {
    fn text(self) -> &'static str {
        match self {
            SystemdFile::Service => include_str!("../../docs/deploy/systemd/prismesh.service"),
            SystemdFile::Socket => include_str!("../../docs/deploy/systemd/prismesh.socket"),
            SystemdFile::CaService => include_str!("../../docs/deploy/systemd/prismesh-ca.service"),
            SystemdFile::CaPath => include_str!("../../docs/deploy/systemd/prismesh-ca.path"),
            SystemdFile::RedirectService => {
                include_str!("../../docs/deploy/systemd/prismesh-redirect.service")
            }
            SystemdFile::RedirectPath => {
                include_str!("../../docs/deploy/systemd/prismesh-redirect.path")
            }
            SystemdFile::SyncService => {
                include_str!("../../docs/deploy/systemd/prismesh-sync.service")
            }
            SystemdFile::Sysusers => include_str!("../../docs/deploy/systemd/sysusers.conf"),
        }
    }
}

/// The path of this program, as one word of a unit's command line.
fn own_path() -> anyhow::Result<String> {
    let path = std::env::current_exe().context("cannot find the path of this program")?;
    let path = path.display().to_string().replace('%', "%%");
    Ok(if path.contains(' ') {
        format!("\"{path}\"")
    } else {
        path
    })
}
