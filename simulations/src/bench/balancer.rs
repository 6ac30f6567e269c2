//! The balancers that are compared: where they are installed, and how they are configured.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use lab::Lab;
use lab::cluster::Cluster;
use lab::fault::Target;
use lab::kubernetes::build_go;

use super::{Options, Suite};

const PEERS: [(&str, Kind); 10] = [
    ("prismesh on top of nginx", Kind::PrismeshOnNginx),
    ("prismesh on its own port", Kind::PrismeshOnItsPort),
    ("prismesh's checks alone", Kind::PrismeshBypassed),
    ("KubePrism", Kind::KubePrism),
    ("nginx", Kind::Nginx),
    ("HAProxy", Kind::Haproxy),
    ("tuned HAProxy", Kind::TunedHaproxy),
    ("HAProxy with fall 8", Kind::PatientHaproxy),
    ("tuned central HAProxy", Kind::CentralHaproxy),
    ("no balancer on the node", Kind::Nothing),
];

/// A program that is measured.
#[derive(Clone, Debug)]
pub(super) struct Balancer {
    pub(super) name: String,
    pub(super) version: String,
    pub(super) program: PathBuf,
    pub(super) kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Prismesh,
    /// Without the redirect, which the other balancers lack too.
    PrismeshOnItsPort,
    /// The agents run, but the clients connect to the load balancer. This separates the cost of the
    /// checks from the effect of the decisions.
    PrismeshBypassed,
    /// As with kubespray: the clients dial nginx on loopback, and are redirected.
    PrismeshOnNginx,
    KubePrism,
    Nginx,
    /// HAProxy with a health check every 15 s. It keeps the connections to a failed apiserver open.
    Haproxy,
    /// Ends an apiserver's connections after two failed checks.
    TunedHaproxy,
    /// As `TunedHaproxy`, but ends connections only after eight failed checks, which takes about as
    /// long as prismesh waits.
    PatientHaproxy,
    /// One tuned HAProxy for all nodes, in the place of the load balancer.
    CentralHaproxy,
    /// No program: clients connect to the cluster's load balancer, or to an apiserver if there is
    /// none.
    Nothing,
}

impl Kind {
    pub(super) fn is_prismesh(self) -> bool {
        matches!(
            self,
            Kind::Prismesh
                | Kind::PrismeshOnItsPort
                | Kind::PrismeshBypassed
                | Kind::PrismeshOnNginx
        )
    }
}

/// Finds the balancers to compare: the builds of prismesh, and then the selected peers.
pub(super) async fn find_all(prismesh: &Path, options: &Options) -> Result<Vec<Balancer>> {
    let mut found = vec![Balancer::new("prismesh", Kind::Prismesh, prismesh)?];
    for program in &options.compare {
        let name = program.display().to_string();
        found.push(Balancer::new(&name, Kind::Prismesh, program)?);
    }
    for (name, kind) in selected_peers(&options.peer) {
        let program = match kind {
            kind if kind.is_prismesh() || kind == Kind::Nothing => prismesh.to_owned(),
            Kind::KubePrism => {
                let source = concat!(env!("CARGO_MANIFEST_DIR"), "/kubeprism");
                build_go(source, &["-ldflags=-s -w"]).await?
            }
            Kind::Nginx => installed("nginx")?,
            _ => installed("haproxy")?,
        };
        found.push(Balancer::new(name, kind, &program)?);
    }
    Ok(found)
}

/// The peers that these values of `--peer` select: all, if there is none.
fn selected_peers(texts: &[String]) -> impl Iterator<Item = (&'static str, Kind)> {
    let selects = |text: &str, name: &str| {
        let is_whole_name = PEERS.iter().any(|(peer, _)| *peer == text);
        name == text || (!is_whole_name && name.contains(text))
    };
    PEERS
        .into_iter()
        .filter(move |(name, _)| texts.is_empty() || texts.iter().any(|text| selects(text, name)))
}

pub(super) fn installed(name: &str) -> Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut candidates = std::env::split_paths(&path)
        .chain(["/usr/sbin".into()])
        .map(|dir| dir.join(name));
    candidates
        .find(|program| program.is_file())
        .with_context(|| {
            format!("install {name}, or choose other suites, or other balancers with --peer")
        })
}

/// What a program prints to either stream.
fn output(program: &Path, flag: &str) -> Result<String> {
    let output = Command::new(program).arg(flag).output();
    let output = output.with_context(|| format!("cannot run {}", program.display()))?;
    Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

impl Balancer {
    fn new(name: &str, kind: Kind, program: &Path) -> Result<Balancer> {
        let program = std::path::absolute(program)?;
        let text = match kind {
            kind if kind.is_prismesh() => output(&program, "--version")?,
            Kind::Nothing => String::new(),
            Kind::KubePrism => {
                let module = include_str!("../../kubeprism/go.mod").split_once("go-loadbalancer v");
                module.unwrap_or_default().1.to_owned()
            }
            _ => output(&program, "-v")?,
        };
        let version = text
            .split([' ', '/', '\n'])
            .find(|word| word.starts_with(|first: char| first.is_ascii_digit()));
        Ok(Balancer {
            name: name.to_owned(),
            version: version.unwrap_or_default().to_owned(),
            program,
            kind,
        })
    }

    pub(super) fn takes_part_in(&self, suite: Suite) -> bool {
        match self.kind {
            Kind::PrismeshBypassed => suite == Suite::Overload,
            Kind::PrismeshOnNginx => suite == Suite::Failover,
            // In these two suites, each balancer adds to the machine's load or to the duration.
            kind if suite == Suite::Overload => {
                matches!(kind, Kind::Prismesh | Kind::PatientHaproxy | Kind::Nothing)
            }
            kind if suite == Suite::Burst => matches!(kind, Kind::Prismesh | Kind::TunedHaproxy),
            // `Suite::Cost` saturates the cores. The frequent health checks of the tuned HAProxies
            // would then fail, and reset the measured connections.
            Kind::Haproxy | Kind::PrismeshOnItsPort => suite == Suite::Cost,
            Kind::TunedHaproxy => suite != Suite::Cost,
            Kind::PatientHaproxy | Kind::CentralHaproxy => {
                matches!(suite, Suite::Failover | Suite::Shares)
            }
            // Without traffic, nginx does nothing.
            Kind::Nginx => suite != Suite::Idle,
            _ => true,
        }
    }

    /// Writes the configuration of a balancer other than prismesh, and returns the arguments of its
    /// program.
    pub(super) fn configure(
        &self,
        lab: &Lab,
        listen: SocketAddr,
        cluster: &Cluster,
    ) -> Result<Vec<String>> {
        let apiservers = &cluster.apiserver_addrs();
        let (flags, config) = match self.kind {
            Kind::Nginx | Kind::PrismeshOnNginx => {
                ("-e stderr -c", nginx_config(lab, listen, apiservers)?)
            }
            kind if kind.is_prismesh() || kind == Kind::Nothing => return Ok(Vec::new()),
            Kind::KubePrism => {
                let mut addrs = vec![listen];
                if cluster.has_load_balancer() {
                    addrs.push(cluster.addr(Target::LoadBalancer));
                }
                addrs.extend(apiservers);
                return Ok(addrs.iter().map(ToString::to_string).collect());
            }
            // `-W` starts HAProxy's master process, which a reload needs.
            _ => ("-W -db -f", haproxy_config(self.kind, listen, apiservers)),
        };
        let file = lab.write("balancer.conf", config)?.display().to_string();
        Ok(flags.split(' ').map(str::to_owned).chain([file]).collect())
    }
}

/// The values of kubespray's nginx-proxy, which has no health checks.
fn nginx_config(lab: &Lab, listen: SocketAddr, apiservers: &[SocketAddr]) -> Result<String> {
    let mut module = String::new();
    let build = output(&installed("nginx")?, "-V")?;
    if build.contains("--with-stream=dynamic") {
        let mut options = build.split_whitespace();
        let dir = options.find_map(|option| option.strip_prefix("--modules-path="));
        let file = Path::new(dir.unwrap_or_default()).join("ngx_stream_module.so");
        ensure!(file.exists(), "install the stream module of nginx");
        module = format!("load_module {};", file.display());
    }
    let servers: String = apiservers
        .iter()
        .map(|addr| format!("server {addr};"))
        .collect();
    Ok(format!(
            "{module}
        daemon off; user root; pid {}; error_log stderr notice;
        worker_processes 2;
        events {{ worker_connections 16384; multi_accept on; }}
        stream {{
            upstream apiservers {{ least_conn; {servers} }}
            server {{ listen {listen}; proxy_pass apiservers; proxy_connect_timeout 1s; proxy_timeout 10m; }}
        }}",
        lab.path("nginx.pid").display()
        ))
}

/// HAProxy's configuration. Each apiserver is also listed as a backup without health checks, so
/// that HAProxy keeps dialling while all checks fail. Its 40 retries of 250 ms fill the 10 s for
/// which client-go waits for a TLS handshake.
fn haproxy_config(kind: Kind, listen: SocketAddr, apiservers: &[SocketAddr]) -> String {
    let checks = match kind {
        Kind::Haproxy => "inter 15s fall 2",
        Kind::PatientHaproxy => "inter 1s fastinter 250ms fall 8 on-marked-down shutdown-sessions",
        _ => "inter 1s fastinter 250ms fall 2 on-marked-down shutdown-sessions",
    };
    let server = |addr: &SocketAddr| {
        format!(
            "server {addr} {addr} check check-ssl verify none rise 2 {checks}
            server unchecked-{addr} {addr} backup\n"
        )
    };
    let servers: String = apiservers.iter().map(server).collect();
    format!(
        "global
            maxconn 4000
        listen apiservers
            bind {listen}
            mode tcp
            balance leastconn
            retries 40
            option redispatch 1
            option allbackups
            option httpchk GET /readyz
            timeout connect 250ms
            timeout check 1s
            timeout client 1h
            timeout server 1h
            {servers}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_whole_name_selects_one_column_and_a_part_each_that_has_it() {
        let names = |text: &str| -> Vec<_> {
            let texts = [text.to_owned()];
            selected_peers(&texts).map(|(name, _)| name).collect()
        };
        for (name, _) in PEERS {
            assert_eq!(names(name), [name]);
        }
        assert_eq!(names("tuned"), ["tuned HAProxy", "tuned central HAProxy"]);
        assert_eq!(selected_peers(&[]).count(), PEERS.len());
    }
}
