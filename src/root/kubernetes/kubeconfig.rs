//! Loads what is needed to call the API: the server's address, its CA and the client's credentials.
//! They come from a kubeconfig file or from a pod's service account.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use hyper::Uri;
use kube::Config;
use kube::config::{Cluster, ExecInteractiveMode, KubeconfigError};

use super::transport::APISERVER_NAME;
use crate::config::{Host, HostPort, to_pem};
use crate::root::node::installers::{ADMIN_KUBECONFIGS, first_existing};
use crate::root::node::state::ApiAccess;

#[derive(Clone)]
pub(crate) struct Kubeconfig {
    pub(crate) server: HostPort,
    /// The CA certificates as PEM, without the private key that some installers keep in the same
    /// file.
    pub(crate) ca: Vec<u8>,
    /// [`None`] if the CA is embedded.
    pub(crate) ca_file: Option<PathBuf>,
    pub(crate) has_proxy_url: bool,
    pub(super) config: Config,
}

impl Kubeconfig {
    pub(super) fn new(config: Config) -> Result<Kubeconfig> {
        Ok(Kubeconfig {
            server: host_port(&config.cluster_url).context("its server is invalid")?,
            ca: to_pem(config.root_cert.iter().flatten()).into(),
            ca_file: None,
            has_proxy_url: false,
            config,
        })
    }

    /// The node's own credentials. They are read anew, because certificates and tokens are renewed.
    pub(crate) fn of(access: &ApiAccess) -> Result<Kubeconfig> {
        match access {
            ApiAccess::Pod { .. } => Kubeconfig::new(Config::incluster()?),
            ApiAccess::Machine { kubeconfig } => Kubeconfig::read(kubeconfig),
        }
    }

    /// Reads a kubeconfig and trusts its `exec` plugin. That adds no risk: a user who can change
    /// kubelet's kubeconfig can already make kubelet run any program as root.
    pub(crate) fn read(path: &Path) -> Result<Kubeconfig> {
        let mut kubeconfig = Kubeconfig::parse(path).with_context(|| path.display().to_string())?;
        // Run the `exec` plugin non-interactively, or it would inherit stderr and write to the
        // service's log.
        if let Some(exec) = &mut kubeconfig.config.auth_info.exec {
            exec.interactive_mode = Some(ExecInteractiveMode::Never);
        }
        Ok(kubeconfig)
    }

    /// Loads an admin kubeconfig of the same cluster from `given`, or else from an installer's
    /// default path. Falls back to `self`, which may have admin permissions.
    pub(crate) fn administrator(&self, given: Option<&Path>) -> Result<Kubeconfig> {
        // Do not use `Kubeconfig::read` here: it makes an `exec` plugin non-interactive, and the
        // plugin may need to prompt the operator to log in.
        if let Some(path) = given {
            let admin = Kubeconfig::parse(path).with_context(|| path.display().to_string())?;
            ensure!(
                admin.shares_a_ca_with(self),
                "{} has another CA than this node's cluster",
                path.display()
            );
            return Ok(admin);
        }
        if let Some(path) = first_existing(ADMIN_KUBECONFIGS)
            && let Ok(admin) = Kubeconfig::read(path)
            && admin.shares_a_ca_with(self)
        {
            return Ok(admin);
        }
        Ok(self.clone())
    }

    /// The kubeconfig's `tls-server-name`: the name to verify in the server's certificate.
    pub(crate) fn tls_server_name(&self) -> Option<String> {
        self.config
            .tls_server_name
            .clone()
            .filter(|name| !name.is_empty())
    }

    /// Replaces the server with `apiserver`, if given, and keeps the credentials.
    pub(crate) fn via(mut self, apiserver: Option<SocketAddr>) -> Kubeconfig {
        if let Some(address) = apiserver {
            self.server = HostPort {
                host: Host::Ip(address.ip()),
                port: address.port(),
            };
            self.config.tls_server_name = Some(APISERVER_NAME.into());
        }
        self
    }

    fn shares_a_ca_with(&self, other: &Kubeconfig) -> bool {
        let others = other.config.root_cert.as_deref().unwrap_or_default();
        self.config
            .root_cert
            .iter()
            .flatten()
            .any(|ca| others.contains(ca))
    }

    fn parse(path: &Path) -> Result<Kubeconfig> {
        let file = match kube::config::Kubeconfig::read_from(path) {
            // Hide the parser's message: it quotes the file, which may hold a private key.
            Err(KubeconfigError::Parse(_)) => bail!("it is not a kubeconfig"),
            read => read?,
        };
        let cluster = current_cluster(&file).unwrap_or_default();
        let kubeconfig = Kubeconfig::new(Config::try_from(file)?)?;
        ensure!(
            !kubeconfig.ca.is_empty(),
            "it names no certificate-authority"
        );
        Ok(Kubeconfig {
            ca_file: cluster.certificate_authority.map(PathBuf::from),
            has_proxy_url: cluster.proxy_url.is_some_and(|url| !url.is_empty()),
            ..kubeconfig
        })
    }
}

fn current_cluster(file: &kube::config::Kubeconfig) -> Option<Cluster> {
    let current = file.current_context.as_ref()?;
    let context = file.contexts.iter().find(|named| named.name == *current)?;
    let name = &context.context.as_ref()?.cluster;
    let cluster = file.clusters.iter().find(|named| named.name == *name)?;
    cluster.cluster.clone()
}

pub(super) fn host_port(url: &Uri) -> Option<HostPort> {
    let port = url.port_u16().unwrap_or(443);
    format!("{}:{port}", url.host()?).parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_without_a_port_or_with_ipv6_is_understood() {
        for (server, expected) in [
            ("https://api.example", "api.example:443"),
            ("https://[fd00::1]:6443/", "[fd00::1]:6443"),
        ] {
            assert_eq!(host_port(&server.parse().unwrap()), expected.parse().ok());
        }
    }
}
