//! The settings as a person wrote them, before their values are parsed.
//!
//! Each setting is declared once, in [`Settings`]: serde derives the YAML keys from it, and clap
//! the flags. Values stay strings until flags, file and defaults are merged, so that they are
//! validated in one place, and an overridden value cannot cause an error.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use clap::Args;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::error::{ConfigError, Origin};

pub(super) const LISTEN_PORT: u16 = 7445;
pub(super) const ADMIN_PORT: u16 = 7446;
pub(super) const GOSSIP_PORT: u16 = 7447;

const ENDPOINT: &str = "HOST:PORT[,server-name=NAME]";

/// Unparsed settings from flags, a file, the defaults, or a merge of these. The fields' doc
/// comments become `--help` text; `docs/reference/CONFIGURATION.md` describes all settings.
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
    /// Directory for persistent state, such as the addresses learnt by gossip. Default:
    /// /var/lib/prismesh.
    #[arg(long, value_name = "DIR")]
    pub state_dir: Option<String>,

    /// The UDP address to listen on for gossip. With `off`, the agent uses only the configured
    /// endpoints. Default: `[::]:7447`.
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

    /// Where other nodes reach this node's kube-apiserver; up to 8 addresses. Makes the node a
    /// control-plane node. Leave it out on workers.
    #[arg(long = "apiserver", value_name = "IP:PORT")]
    pub apiservers: Option<Vec<String>>,
    /// An external load balancer in front of the apiservers. Used while no apiserver is ready
    /// directly.
    #[arg(long = "load-balancer", value_name = ENDPOINT)]
    pub load_balancers: Option<Vec<String>>,
    /// A kube-apiserver that is used without having been discovered by gossip.
    #[arg(long = "static-endpoint", value_name = ENDPOINT)]
    pub static_endpoints: Option<Vec<String>>,

    /// The cluster's CA bundle, PEM. An endpoint gets no traffic unless this CA signed its
    /// certificate. Default: /etc/kubernetes/pki/ca.crt if that file exists.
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
    pub rebalance_after: Option<String>,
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

    // The contents of the files `ca`, `keyring` and `probe-token-file`. An empty string means that
    // there is no CA, keyring or token.
    #[arg(skip)]
    pub ca_data: Option<String>,
    #[arg(skip)]
    pub keyring_data: Option<String>,
    #[arg(skip)]
    pub probe_token_data: Option<String>,

    /// Where each setting came from (file, flag or default), by setting name. A setting without an
    /// entry was assigned by code, and counts as [`Origin::Found`].
    #[arg(skip)]
    #[serde(skip)]
    pub(crate) origins: BTreeMap<String, Origin>,
}

impl Settings {
    /// The defaults that depend on neither the machine nor other settings.
    pub(crate) fn fixed_defaults() -> Settings {
        Settings {
            listen: Some(vec![
                format!("127.0.0.1:{LISTEN_PORT}"),
                format!("[::1]:{LISTEN_PORT}"),
            ]),
            admin: Some(format!("127.0.0.1:{ADMIN_PORT}")),
            state_dir: Some("/var/lib/prismesh".into()),
            gossip_listen: Some(format!("[::]:{GOSSIP_PORT}")),
            evict: Some("true".into()),
            rebalance_after: Some("1h".into()),
            hosts_fallback: Some("true".into()),
            server_name: Some("kubernetes".into()),
            log_format: Some("human".into()),
            log_level: Some("info".into()),
            ..Settings::default()
        }
    }

    /// The default socket addresses of a setting such as `listen` or `admin`.
    pub(crate) fn default_addresses(key: &str) -> Vec<SocketAddr> {
        let values = Settings::fixed_defaults().values(key);
        values.iter().flat_map(|value| value.parse()).collect()
    }

    /// Merges two sets of settings; values in `higher` win. Lists are replaced, not concatenated.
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

    /// Records `origin(key)` as the source of each setting that has a value.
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

    /// Where the value of the setting `key` comes from, such as a flag or a line of the file. The
    /// result is meaningless for a setting that has no value.
    pub(crate) fn origin(&self, key: &str) -> &Origin {
        self.origins.get(key).unwrap_or(&Origin::Found)
    }

    /// Builds an error about the setting `key` that names the flag, or file and line, that set it.
    pub(crate) fn error(
        &self,
        key: &str,
        problem: impl Into<String>,
        fix: impl Into<String>,
    ) -> ConfigError {
        self.origin(key).error(key, problem, fix)
    }
}
