//! The settings as a person wrote them, before their values are parsed.
//!
//! [`Settings`] is the only declaration: clap derives the flags from it, and serde the keys of the
//! file. The values stay text, so that one validation serves all sources, and a value that a higher
//! source overrides cannot cause an error.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::LazyLock;

use clap::{Arg, ArgAction, Args, Command};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::error::{ConfigError, Origin};

const ENDPOINT: &str = "HOST:PORT[,server-name=NAME]";

/// The settings of one source, or of several merged sources. The comment of a field is its help.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Settings {
    /// The cluster's ID, 1 to 64 bytes, the same on every node. Required. Gossip of other clusters
    /// is ignored.
    #[arg(long, value_name = "ID", help_heading = "This node")]
    pub cluster: Option<String>,
    /// This node's name, unique in the cluster, 1 to 253 characters. Default: the hostname.
    #[arg(long, value_name = "NAME", help_heading = "This node")]
    pub node: Option<String>,
    /// Where clients of the Kubernetes API connect. Port 0 takes a free port.
    #[arg(long, value_name = "IP:PORT", help_heading = "This node")]
    pub listen: Option<Vec<String>>,
    /// Where health, metrics and status are served over plain HTTP. Port 0 takes a free port.
    #[arg(long, value_name = "IP:PORT", help_heading = "This node")]
    pub admin: Option<String>,
    /// Maximum number of client connections, 1 or more. Default: 20000, or as many as the limit of
    /// file descriptors allows.
    #[arg(long, value_name = "N", help_heading = "This node")]
    pub max_connections: Option<String>,
    /// Directory for what must survive a restart, such as the addresses that gossip has taught.
    #[arg(long, value_name = "DIR", help_heading = "This node")]
    pub state_dir: Option<String>,

    /// Where gossip is received, UDP. `off` turns gossip off: only configured endpoints are used
    /// then.
    #[arg(long, value_name = "IP:PORT|off", help_heading = "Gossip")]
    pub gossip_listen: Option<String>,
    /// Where other nodes send gossip to this control-plane node. For machines with several networks. Default:
    /// determined from the routes.
    #[arg(long, value_name = "IP:PORT", help_heading = "Gossip")]
    pub gossip_advertise: Option<String>,
    /// A node to join the cluster through. Name two or three control-plane nodes, the same on every
    /// node.
    #[arg(long = "seed", value_name = "HOST:PORT", help_heading = "Gossip")]
    pub seeds: Option<Vec<String>>,
    /// The keys that protect gossip, mode 0600, made by `prismesh key generate`. Required unless
    /// gossip is off.
    #[arg(long, value_name = "FILE", help_heading = "Gossip")]
    pub keyring: Option<String>,
    /// Networks that endpoints from gossip or the Service must be in. Default: any address that a
    /// node may announce.
    #[arg(long = "allow-cidr", value_name = "CIDR", help_heading = "Gossip")]
    pub allow_cidrs: Option<Vec<String>>,

    /// Where other nodes reach this node's kube-apiserver, at most 8. Makes the node a
    /// control-plane node. Default: none: a worker.
    #[arg(
        long = "apiserver",
        value_name = "IP:PORT",
        help_heading = "API servers"
    )]
    pub apiservers: Option<Vec<String>>,
    /// Where this node reaches its own kube-apiserver. Not announced to other nodes. Default: the
    /// first --apiserver.
    #[arg(long, value_name = "IP:PORT", help_heading = "API servers")]
    pub local_apiserver: Option<String>,
    /// An external load balancer in front of the apiservers. Used while no apiserver is ready
    /// directly.
    #[arg(long = "load-balancer", value_name = ENDPOINT, help_heading = "API servers")]
    pub load_balancers: Option<Vec<String>>,
    /// A kube-apiserver that is used without having been discovered by gossip.
    #[arg(long = "static-endpoint", value_name = ENDPOINT, help_heading = "API servers")]
    pub static_endpoints: Option<Vec<String>>,
    /// An address that the Service `kubernetes` lists, at most 32. The root service sets these.
    /// Addresses that only gossip names are then a last resort.
    #[arg(
        long = "service-endpoint",
        value_name = "IP:PORT",
        help_heading = "API servers"
    )]
    pub service_endpoints: Option<Vec<String>>,
    /// An address that the Service `kubernetes` no longer lists, at most 32. It is a last resort.
    /// The root service sets these.
    #[arg(
        long = "former-service-endpoint",
        value_name = "IP:PORT",
        help_heading = "API servers"
    )]
    pub former_service_endpoints: Option<Vec<String>>,
    /// Whether established connections to a failed apiserver are reset. If false, the log says when
    /// they would be.
    #[arg(long, value_name = "true|false", help_heading = "API servers")]
    pub evict: Option<String>,

    /// The cluster's endpoint, as kubeconfigs name it. Connections to it from this node's network
    /// go to the agent while the agent works. Also the default of load-balancers and server-name.
    #[arg(long, value_name = "HOST:PORT", help_heading = "Redirect")]
    pub redirect: Option<String>,
    /// The ClusterIP and port of the Service `kubernetes`. During a fault, the root service steers
    /// this node's pods to a ready apiserver of --service-endpoint.
    #[arg(long, value_name = "IP:PORT", help_heading = "Redirect")]
    pub steer_pods: Option<String>,
    /// While the name in --redirect does not resolve, the root service keeps its last addresses in
    /// /etc/hosts.
    #[arg(long, value_name = "true|false", help_heading = "Redirect")]
    pub hosts_fallback: Option<String>,

    /// The cluster's CA certificates, PEM. An endpoint with a certificate that they did not sign
    /// gets no traffic. Default: /etc/kubernetes/pki/ca.crt if that file exists.
    #[arg(long, value_name = "FILE", help_heading = "TLS and probes")]
    pub ca: Option<String>,
    /// The name that the certificates of apiservers must cover.
    #[arg(long, value_name = "NAME", help_heading = "TLS and probes")]
    pub server_name: Option<String>,
    /// A file with a bearer token for probes, where anonymous access to /readyz is off. Needs a CA.
    #[arg(long, value_name = "FILE", help_heading = "TLS and probes")]
    pub probe_token_file: Option<String>,

    /// The format of the log, which goes to standard error.
    #[arg(long, value_name = "human|json", help_heading = "Logs")]
    pub log_format: Option<String>,
    /// What is logged: error, warn, info, debug, trace, or a filter such as
    /// info,prismesh::gossip=debug.
    #[arg(long, value_name = "FILTER", help_heading = "Logs")]
    pub log_level: Option<String>,

    /// By key. A setting that a program has assigned needs no entry, and counts as [`Origin::Found`].
    #[arg(skip)]
    #[serde(skip)]
    pub(crate) origins: BTreeMap<String, Origin>,
}

/// The settings whose change a running agent applies.
const RELOADABLE: &[&str] = &[
    "seeds",
    "keyring",
    "allow-cidrs",
    "load-balancers",
    "static-endpoints",
    "service-endpoints",
    "former-service-endpoints",
    "evict",
    "redirect",
    "steer-pods",
    "hosts-fallback",
    "ca",
    "server-name",
    "probe-token-file",
];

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
    pub(super) fn from_map(values: Map<String, Value>) -> Settings {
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

    /// Records where these settings come from.
    pub(super) fn with_origin(mut self, origin: impl Fn(&Setting) -> Origin) -> Settings {
        for setting in Setting::all() {
            self.origins.insert(setting.key.clone(), origin(setting));
        }
        self
    }

    /// Where the value of a setting comes from, if it has a value.
    pub(crate) fn origin(&self, key: &str) -> &Origin {
        debug_assert!(Setting::named(key).is_some(), "no setting {key}");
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

/// Describes a field of [`Settings`], for messages and manuals.
#[derive(Debug)]
pub struct Setting {
    /// The key in the configuration file.
    pub key: String,
    /// The flag without its dashes.
    pub flag: String,
    /// The environment variable.
    pub variable: String,
    /// The placeholder for the value.
    pub value: String,
    /// The help without the default and the final full stop.
    pub help: String,
    /// The default, in words.
    pub default: String,
    pub is_list: bool,
    pub is_reloadable: bool,
}

impl Setting {
    /// All settings, in the order of the fields.
    pub fn all() -> &'static [Setting] {
        static ALL: LazyLock<Vec<Setting>> = LazyLock::new(|| {
            let command = Settings::augment_args(Command::default());
            command.get_arguments().map(Setting::of).collect()
        });
        &ALL
    }

    pub(super) fn named(key: &str) -> Option<&'static Setting> {
        Setting::all().iter().find(|setting| setting.key == key)
    }

    /// The setting that an unknown key most likely means.
    pub(super) fn closest(key: &str) -> Option<&'static Setting> {
        const MAX_EDITS: usize = 2;
        const MAX_LENGTH: usize = 40;
        if key.len() > MAX_LENGTH {
            return None;
        }
        let key = key.to_ascii_lowercase().replace('_', "-");
        let edits = |setting: &&Setting| strsim::levenshtein(&key, &setting.key);
        Setting::all()
            .iter()
            .min_by_key(edits)
            .filter(|setting| edits(setting) <= MAX_EDITS.min(setting.key.len() / 2))
    }

    fn of(flag: &Arg) -> Setting {
        let field = flag.get_id().as_str();
        let key = field.replace('_', "-");
        let help = flag.get_help().map(ToString::to_string).unwrap_or_default();
        let (help, described) = help.split_once(". Default: ").unwrap_or((&help, "none"));
        let fixed = Settings::fixed_defaults().values(&key);
        Setting {
            flag: flag.get_long().unwrap_or_default().to_owned(),
            variable: format!("PRISMESH_{}", field.to_ascii_uppercase()),
            value: flag.get_value_names().unwrap_or_default().concat(),
            help: help.to_owned(),
            default: if fixed.is_empty() {
                described.to_owned()
            } else {
                fixed.join(" and ")
            },
            is_list: matches!(flag.get_action(), ArgAction::Append),
            is_reloadable: RELOADABLE.contains(&key.as_str()),
            key,
        }
    }
}
