//! `prismesh manifest`: the files of `docs/deploy`, which the packages install too.

use clap::{Args, Subcommand, ValueEnum};

use super::output::{Failure, print};

/// The image as the files name it.
const IMAGE: &str = concat!("localhost/prismesh:", env!("CARGO_PKG_VERSION"));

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
    /// /etc/systemd/system/prismesh.service
    Service,
    /// /etc/systemd/system/prismesh.socket
    Socket,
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
            Manifest::Systemd {
                file: SystemdFile::Service,
            } => include_str!("../../docs/deploy/systemd/prismesh.service"),
            Manifest::Systemd {
                file: SystemdFile::Socket,
            } => include_str!("../../docs/deploy/systemd/prismesh.socket"),
            Manifest::Systemd {
                file: SystemdFile::Sysusers,
            } => include_str!("../../docs/deploy/systemd/sysusers.conf"),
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
