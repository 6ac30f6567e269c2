//! Loads what is needed to call the API: the server's address, its CA and the client's credentials.
//! They come from a kubeconfig file or from a pod's service account.

use std::env;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use kube::Config;
use kube::config::AuthInfo;
use rustls::pki_types::CertificateDer;

use super::credentials::{Credentials, Source};
use super::identity::Identity;
use super::plugin::Plugin;
use crate::config::{Host, HostPort, MAX_FILE_BYTES, ca, to_pem};
use crate::root::node::installers::{ADMIN_KUBECONFIGS, first_existing};
use crate::root::node::kubeconfig_file::KubeconfigFile;
use crate::root::node::state::ApiAccess;
use crate::world::real::read_file;

/// A name that an apiserver's usual certificate covers, and no other of the cluster.
pub(crate) const APISERVER_NAME: &str = "kubernetes.default.svc";
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

#[derive(Clone)]
pub(crate) struct Kubeconfig {
    pub(crate) server: HostPort,
    /// The CA certificates as PEM, without the private key that some installers keep in the same
    /// file.
    pub(crate) ca: Vec<u8>,
    /// [`None`] if the CA is embedded.
    pub(crate) ca_file: Option<PathBuf>,
    pub(crate) has_proxy_url: bool,
    /// The certificate of `server` must cover one of these names.
    pub(super) server_names: Vec<String>,
    /// The same for an apiserver that is dialled by its own address.
    pub(crate) apiserver_names: Vec<String>,
    pub(super) identity: Option<Identity>,
    pub(super) plugin: Option<Plugin>,
    pub(super) config: Config,
}

impl Kubeconfig {
    /// Without a CA and without credentials.
    pub(super) fn new(
        server: HostPort,
        path: &str,
        tls_server_name: Option<String>,
    ) -> Result<Kubeconfig> {
        let mut config = Config::new(format!("https://{server}{path}").parse()?);
        let name = tls_server_name.clone().unwrap_or(server.host.to_string());
        config.tls_server_name = tls_server_name;
        Ok(Kubeconfig {
            server,
            ca: Vec::new(),
            ca_file: None,
            has_proxy_url: false,
            server_names: vec![name.clone()],
            apiserver_names: vec![APISERVER_NAME.to_owned(), name],
            identity: None,
            plugin: None,
            config,
        })
    }

    pub(super) fn set_ca(&mut self, certificates: &[CertificateDer<'_>]) {
        self.ca = to_pem(certificates).into();
        self.config.root_cert = Some(certificates.iter().map(|der| der.to_vec()).collect());
    }

    /// The node's own credentials. They are read anew, because certificates and tokens are renewed.
    pub(crate) fn of(access: &ApiAccess) -> Result<Kubeconfig> {
        match access {
            ApiAccess::Pod { .. } => Kubeconfig::of_pod().context("the pod's service account"),
            ApiAccess::Machine { kubeconfig } => Kubeconfig::read(kubeconfig),
        }
    }

    fn of_pod() -> Result<Kubeconfig> {
        let variable = |name| env::var(name).with_context(|| format!("{name} is not set"));
        let (host, port) = (
            variable("KUBERNETES_SERVICE_HOST")?,
            variable("KUBERNETES_SERVICE_PORT")?,
        );
        let server = match host.parse::<IpAddr>() {
            Ok(ip) => SocketAddr::new(ip, port.parse()?).to_string(),
            Err(_) => format!("{host}:{port}"),
        };
        let read = |name: &'static str| {
            read_file(&Path::new(SERVICE_ACCOUNT).join(name), MAX_FILE_BYTES).context(name)
        };
        let mut kubeconfig = Kubeconfig::new(server.parse()?, "", None)?;
        kubeconfig.set_ca(&ca::parse(&read("ca.crt")?)?);
        kubeconfig.config.default_namespace = String::from_utf8(read("namespace")?)?;
        // kubelet renews this file, and `kube` reads it again each minute.
        kubeconfig.config.auth_info.token_file = Some(format!("{SERVICE_ACCOUNT}/token"));
        Ok(kubeconfig)
    }

    /// Reads a kubeconfig and trusts its `exec` plugin. That adds no risk: a user who can change
    /// kubelet's kubeconfig can already make kubelet run any program as root.
    pub(crate) fn read(path: &Path) -> Result<Kubeconfig> {
        let read = || {
            let source = Source {
                directory: path.parent().unwrap_or(path),
                read: &|path| read_file(path, MAX_FILE_BYTES),
            };
            Kubeconfig::parse(&read_file(path, MAX_FILE_BYTES)?, &source)
        };
        read().with_context(|| path.display().to_string())
    }

    /// Lets an `exec` plugin prompt the operator to log in.
    pub(super) fn read_attended(path: &Path) -> Result<Kubeconfig> {
        let mut kubeconfig = Kubeconfig::read(path)?;
        if let Some(plugin) = &mut kubeconfig.plugin {
            plugin.is_attended = true;
        }
        Ok(kubeconfig)
    }

    pub(super) fn parse(file: &[u8], source: &Source<'_>) -> Result<Kubeconfig> {
        let (cluster, user) = KubeconfigFile::parse(file)?.current()?;
        let (server, path) = cluster.address_and_path()?;
        let mut kubeconfig = Kubeconfig::new(server, &path, cluster.tls_server_name.to_option())?;
        kubeconfig.has_proxy_url = cluster.proxy_url.get().is_some();

        let (data, file) = (
            &cluster.certificate_authority_data,
            &cluster.certificate_authority,
        );
        // kubelet would do without, but the agent could then not tell an apiserver from any other server.
        let authority = source.embedded_or_file(data, file)?;
        let Some((field, pem)) =
            authority.filter(|_| cluster.insecure_skip_tls_verify != Some(true))
        else {
            let cause = "prismesh verifies this server, so give it a certificate-authority, and no insecure-skip-tls-verify";
            return Err(cluster.server.invalid(cause).into());
        };
        kubeconfig.set_ca(&ca::parse(&pem).map_err(|error| field.invalid(error.to_string()))?);
        if data.get().is_none() {
            kubeconfig.ca_file = source.path(file);
        }

        let Credentials {
            identity,
            plugin,
            auth_info,
        } = source.credentials(&user, &cluster, pem)?;
        kubeconfig.identity = identity;
        kubeconfig.plugin = plugin;
        kubeconfig.config.auth_info = auth_info;
        Ok(kubeconfig)
    }

    /// Loads an admin kubeconfig of the same cluster from `given`, or else from an installer's
    /// default path. Falls back to `self`, which may have admin permissions.
    pub(crate) fn administrator(&self, given: Option<&Path>) -> Result<Kubeconfig> {
        if let Some(path) = given {
            let admin = Kubeconfig::read_attended(path)?;
            ensure!(
                admin.shares_a_ca_with(self),
                "{} has another CA than this node's cluster",
                path.display()
            );
            return Ok(admin);
        }
        if let Some(path) = first_existing(ADMIN_KUBECONFIGS)?
            && let Ok(admin) = Kubeconfig::read(path)
            && admin.shares_a_ca_with(self)
        {
            return Ok(admin);
        }
        Ok(self.clone())
    }

    /// The kubeconfig's `tls-server-name`: the name to verify in the server's certificate.
    pub(crate) fn tls_server_name(&self) -> Option<String> {
        self.config.tls_server_name.clone()
    }

    /// The bearer token, which changes with a `tokenFile`.
    pub(crate) fn token(&self) -> Option<Vec<u8>> {
        let token = self.config.auth_info.token.as_ref()?;
        Some(secrecy::ExposeSecret::expose_secret(token).into())
    }

    /// Replaces all credentials with this bearer token.
    pub(super) fn with_token(mut self, token: &str) -> Kubeconfig {
        self.identity = None;
        self.plugin = None;
        self.config.auth_info = AuthInfo {
            token: Some(token.into()),
            ..AuthInfo::default()
        };
        self
    }

    /// Replaces the server with `apiserver`, if given, and keeps the credentials.
    pub(crate) fn via(mut self, apiserver: Option<SocketAddr>) -> Kubeconfig {
        if let Some(address) = apiserver {
            self.server = HostPort::from(address);
            self.server_names.clone_from(&self.apiserver_names);
        }
        self
    }

    /// Replaces the server with one whose certificate covers `host`, unless a `tls-server-name` says
    /// otherwise. `server` may be an address of that host.
    pub(crate) fn with_server(mut self, server: HostPort, host: &Host) -> Kubeconfig {
        self.server = server;
        self.server_names = vec![self.tls_server_name().unwrap_or(host.to_string())];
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
}

/// For fuzzing: loads a kubeconfig as if each file that it names had the same content. Returns the error.
pub fn fuzz(file: &[u8]) -> Option<String> {
    let source = Source {
        directory: "/".as_ref(),
        read: &|_| Ok(file.to_vec()),
    };
    let error = Kubeconfig::parse(file, &source).err()?;
    Some(format!("{error:#}"))
}
