//! The settings as a person wrote them, before their values are parsed.
//!
//! [`Settings`] is the only declaration: serde derives the keys of the file from it, and clap the
//! flags of the common settings.
//! The values stay text, so that one validation serves all sources, and a value that a higher
//! source overrides cannot cause an error.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use clap::Args;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::error::{ConfigError, Origin};

const ENDPOINT: &str = "HOST:PORT[,server-name=NAME]";

/// The settings of one source, or of several merged sources. The comment of a flag is its help;
/// `docs/reference/CONFIGURATION.md` describes all settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Settings {
    /// The cluster's ID, 1 to 64 bytes, the same on every node. Required. Gossip of other clusters
    /// is ignored.
    #[arg(long, value_name = "ID")]
    pub cluster: Option<String>,
    /// This node's name, unique in the cluster, 1 to 253 characters. Default: the hostname.
    #[arg(long, value_name = "NAME")]
    pub node: Option<String>,
    /// Where clients of the Kubernetes API connect; repeatable. Default: 127.0.0.1:7445 and
    /// `[::1]:7445`.
    #[arg(long, value_name = "IP:PORT")]
    pub listen: Option<Vec<String>>,
    /// Where health, metrics and status are served over plain HTTP. Default: 127.0.0.1:7446.
    #[arg(long, value_name = "IP:PORT")]
    pub admin: Option<String>,
    /// Directory for what must survive a restart, such as the addresses that gossip has taught.
    /// Default: /var/lib/prismesh.
    #[arg(long, value_name = "DIR")]
    pub state_dir: Option<String>,

    /// Where gossip is received, UDP. `off` turns gossip off: only configured endpoints are used
    /// then. Default: `[::]:7447`.
    #[arg(long, value_name = "IP:PORT|off")]
    pub gossip_listen: Option<String>,
    /// A node to join the cluster through. Repeat it for two or three control-plane nodes, the same on every
    /// node.
    #[arg(long = "seed", value_name = "HOST:PORT")]
    pub seeds: Option<Vec<String>>,
    /// The keys that protect gossip, mode 0600, made by `prismesh key generate`. Required unless
    /// gossip is off.
    #[arg(long, value_name = "FILE")]
    pub keyring: Option<String>,

    /// Where other nodes reach this node's kube-apiserver, at most 8. Makes the node a
    /// control-plane node. Default: none: a worker.
    #[arg(long = "apiserver", value_name = "IP:PORT")]
    pub apiservers: Option<Vec<String>>,
    /// An external load balancer in front of the apiservers. Used while no apiserver is ready
    /// directly.
    #[arg(long = "load-balancer", value_name = ENDPOINT)]
    pub load_balancers: Option<Vec<String>>,
    /// A kube-apiserver that is used without having been discovered by gossip.
    #[arg(long = "static-endpoint", value_name = ENDPOINT)]
    pub static_endpoints: Option<Vec<String>>,

    /// The cluster's CA certificates, PEM. An endpoint with a certificate that they did not sign
    /// gets no traffic. Default: /etc/kubernetes/pki/ca.crt if that file exists.
    #[arg(long, value_name = "FILE")]
    pub ca: Option<String>,

    /// The format of the log, which goes to standard error. Default: human.
    #[arg(long, value_name = "human|json")]
    pub log_format: Option<String>,
    /// What is logged: error, warn, info, debug, trace, or a filter such as
    /// info,prismesh::gossip=debug. Default: info.
    #[arg(long, value_name = "FILTER")]
    pub log_level: Option<String>,

    #[arg(skip)]
    pub max_connections: Option<String>,
    #[arg(skip)]
    pub gossip_advertise: Option<String>,
    #[arg(skip)]
    pub allow_cidrs: Option<Vec<String>>,
    #[arg(skip)]
    pub local_apiserver: Option<String>,
    #[arg(skip)]
    pub service_endpoints: Option<Vec<String>>,
    #[arg(skip)]
    pub former_service_endpoints: Option<Vec<String>>,
    #[arg(skip)]
    pub evict: Option<String>,
    #[arg(skip)]
    pub redirect: Option<String>,
    #[arg(skip)]
    pub steer_pods: Option<String>,
    #[arg(skip)]
    pub hosts_fallback: Option<String>,
    #[arg(skip)]
    pub server_name: Option<String>,
    #[arg(skip)]
    pub probe_token_file: Option<String>,

    // The content of `ca`, `keyring` and `probe-token-file`. An empty text means that there is none.
    #[arg(skip)]
    pub ca_data: Option<String>,
    #[arg(skip)]
    pub keyring_data: Option<String>,
    #[arg(skip)]
    pub probe_token_data: Option<String>,

    /// By key. A setting that a program has assigned needs no entry, and counts as [`Origin::Found`].
    #[arg(skip)]
    #[serde(skip)]
    pub(crate) origins: BTreeMap<String, Origin>,
}

impl Settings {
    /// The defaults that depend on nothing else.
    pub(crate) fn fixed_defaults() -> Settings {
        Settings {
            listen: Some(vec!["127.0.0.1:7445".into(), "[::1]:7445".into()]),
            admin: Some("127.0.0.1:7446".into()),
            state_dir: Some("/var/lib/prismesh".into()),
            gossip_listen: Some("[::]:7447".into()),
            evict: Some("true".into()),
            hosts_fallback: Some("true".into()),
            server_name: Some("kubernetes".into()),
            log_format: Some("human".into()),
            log_level: Some("info".into()),
            ..Settings::default()
        }
    }

    /// The addresses among the fixed defaults of the setting with this key.
    pub(crate) fn default_addresses(key: &str) -> Vec<SocketAddr> {
        let values = Settings::fixed_defaults().values(key);
        values.iter().flat_map(|value| value.parse()).collect()
    }

    /// These settings with `higher` on top. A list is replaced as a whole.
    #[must_use]
    pub fn overlay(mut self, higher: &Settings) -> Settings {
        let mut values = self.to_map();
        for (key, value) in higher.to_map() {
            self.origins
                .insert(key.clone(), higher.origin(&key).clone());
            values.insert(key, value);
        }
        Settings {
            origins: self.origins,
            ..Settings::from_map(values)
        }
    }

    /// The settings that are set, by key. Each value is a string or an array of strings.
    pub fn to_map(&self) -> Map<String, Value> {
        let Value::Object(mut values) = json!(self) else {
            unreachable!("a struct becomes an object")
        };
        values.retain(|_, value| !value.is_null());
        values
    }

    /// The inverse of [`Settings::to_map`].
    fn from_map(values: Map<String, Value>) -> Settings {
        serde_json::from_value(values.into()).expect("keys and types are those of the fields")
    }

    /// The values of the setting with this key; none if it is not set.
    pub fn values(&self, key: &str) -> Vec<String> {
        match self.to_map().remove(key) {
            Some(Value::String(text)) => vec![text],
            Some(list) => serde_json::from_value(list).unwrap_or_default(),
            None => Vec::new(),
        }
    }

    /// Records where these settings come from. `origin` gets a key.
    pub(super) fn with_origin(mut self, origin: impl Fn(&str) -> Origin) -> Settings {
        for (key, _) in self.to_map() {
            self.origins.insert(key.clone(), origin(&key));
        }
        self
    }

    /// The keys of all settings.
    pub fn keys() -> Vec<String> {
        let all = json!(Settings::default());
        all.as_object()
            .into_iter()
            .flat_map(Map::keys)
            .cloned()
            .collect()
    }

    /// The keys whose values differ.
    pub(crate) fn changed_keys(&self, other: &Settings) -> Vec<String> {
        let (old, new) = (self.to_map(), other.to_map());
        let mut keys = Settings::keys();
        keys.retain(|key| old.get(key) != new.get(key));
        keys
    }

    /// Where the value of a setting comes from, if it has a value.
    pub(crate) fn origin(&self, key: &str) -> &Origin {
        self.origins.get(key).unwrap_or(&Origin::Found)
    }

    /// An error in the value of a setting, at the place where it was set.
    pub(crate) fn error(
        &self,
        key: &str,
        problem: impl Into<String>,
        fix: impl Into<String>,
    ) -> ConfigError {
        self.origin(key).error(key, problem, fix)
    }
}
