//! The table of all settings.
//!
//! Flags, environment variables, keys of the configuration file, `config check` and the test that
//! keeps `docs/reference/CONFIGURATION.md` complete are all derived from this table. A new setting needs an
//! entry here and a field in [`Config`](super::Config).

use std::fmt;
use std::net::SocketAddr;

/// What the rest of the program needs to know about a setting.
#[derive(Clone, Copy, Debug)]
pub struct About {
    /// The key in the configuration file.
    pub key: &'static str,
    /// The flag without its dashes. The flag of a list is singular, because the flag is repeated
    /// for each item.
    pub flag: &'static str,
    /// The placeholder for the value in help texts.
    pub value: &'static str,
    /// The setting has any number of values.
    pub is_list: bool,
    /// The help text, which is the doc comment of the [`Setting`].
    pub help: &'static str,
    /// The heading of the section in help texts.
    pub section: &'static str,
    /// What applies when no source gives a value.
    pub default: DefaultValue,
    /// A running agent applies a change of this setting. Otherwise a change needs a restart.
    pub is_reloadable: bool,
}

/// What applies when no source sets a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DefaultValue {
    /// The setting stays unset.
    None,
    /// These values, one unless the setting is a list.
    Fixed(&'static [&'static str]),
    /// Something that is determined at runtime, as described here.
    Described(&'static str),
}

impl fmt::Display for DefaultValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DefaultValue::None => f.write_str("none"),
            DefaultValue::Fixed(values) => f.write_str(&values.join(" and ")),
            DefaultValue::Described(text) => f.write_str(text),
        }
    }
}

const fn one(key: &'static str, value: &'static str) -> About {
    About {
        key,
        flag: key,
        value,
        is_list: false,
        help: "",
        section: "",
        default: DefaultValue::None,
        is_reloadable: false,
    }
}

const fn list(key: &'static str, flag: &'static str, value: &'static str) -> About {
    About {
        flag,
        is_list: true,
        ..one(key, value)
    }
}

impl About {
    const fn default(self, values: &'static [&'static str]) -> About {
        About {
            default: DefaultValue::Fixed(values),
            ..self
        }
    }

    const fn default_is(self, description: &'static str) -> About {
        About {
            default: DefaultValue::Described(description),
            ..self
        }
    }

    const fn reloadable(self) -> About {
        About {
            is_reloadable: true,
            ..self
        }
    }
}

/// Declares [`Setting`]. The doc comment of a setting is its help text.
macro_rules! settings {
    ($($section:literal { $($(#[doc = $help:literal])+ $setting:ident = $about:expr;)+ })+) => {
        /// A setting. The order is the one in which help texts and `config check` list them.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Setting {
            $($($(#[doc = $help])+ $setting,)+)+
        }

        const COUNT: usize = [$($(Setting::$setting,)+)+].len();

        impl Setting {
            pub const ALL: [Setting; COUNT] = [$($(Setting::$setting,)+)+];

            pub const fn about(self) -> About {
                match self {
                    $($(Setting::$setting => {
                        About { section: $section, help: concat!($($help),+).trim_ascii(), ..$about }
                    })+)+
                }
            }
        }
    };
}

settings! {
    "This node" {
        /// The cluster's ID, 1 to 64 bytes, the same on every node. Required. Gossip of other
        /// clusters is ignored.
        Cluster = one("cluster", "ID");
        /// This node's name, unique in the cluster, 1 to 253 characters.
        Node = one("node", "NAME").default_is("the hostname");
        /// Where clients of the Kubernetes API connect. Port 0 takes a free port.
        Listen = list("listen", "listen", "IP:PORT").default(&["127.0.0.1:7445", "[::1]:7445"]);
        /// Where health, metrics and status are served over plain HTTP. Port 0 takes a free port.
        Admin = one("admin", "IP:PORT").default(&["127.0.0.1:7446"]);
        /// Maximum number of client connections, 1 or more.
        MaxConnections = one("max-connections", "N").default_is("20000, or as many as the limit of file descriptors allows");
        /// Directory for what must survive a restart: the peer cache and the generation.
        StateDir = one("state-dir", "DIR").default(&["/var/lib/prismesh"]);
    }
    "Gossip" {
        /// Where gossip is received, UDP. `off` turns gossip off: only configured endpoints are
        /// used then.
        GossipListen = one("gossip-listen", "IP:PORT|off").default(&["[::]:7447"]);
        /// Where other nodes send gossip to this node. For machines with several networks.
        GossipAdvertise = one("gossip-advertise", "IP:PORT").default_is("determined from the routes");
        /// A node to join the cluster through. Name two or three control-plane nodes, the same on
        /// every node.
        Seeds = list("seeds", "seed", "HOST:PORT").reloadable();
        /// The keys that protect gossip, mode 0600, made by `prismesh key generate`. Required unless
        /// gossip is off.
        Keyring = one("keyring", "FILE").reloadable();
        /// Be a core member of gossip without an apiserver. For clusters whose control-plane nodes
        /// cannot run the agent.
        GossipCore = one("gossip-core", "true|false").default_is("true on control-plane nodes, else false");
        /// Networks of the nodes. Reports from elsewhere are answered but do not count. For core
        /// members.
        GossipAllowCidrs = list("gossip-allow-cidrs", "gossip-allow-cidr", "CIDR").default_is("any");
        /// Nodes behind one address that count towards the cluster's size. Raise it where many
        /// share a NAT. For core members.
        GossipNamesPerAddress = one("gossip-names-per-address", "N").default_is("4");
        /// Networks that endpoints discovered by gossip must be in.
        AllowCidrs = list("allow-cidrs", "allow-cidr", "CIDR").default_is("any address that a node may announce").reloadable();
    }
    "API servers" {
        /// Where other nodes reach this node's kube-apiserver, at most 8. Makes the node a
        /// control-plane node.
        Apiservers = list("apiservers", "apiserver", "IP:PORT").default_is("none: a worker");
        /// Where this node reaches its own kube-apiserver. Not announced to other nodes.
        LocalApiserver = one("local-apiserver", "IP:PORT").default_is("the first --apiserver");
        /// An external load balancer in front of the apiservers. Used while no apiserver is ready
        /// directly.
        LoadBalancers = list("load-balancers", "load-balancer", "HOST:PORT[,server-name=NAME]").reloadable();
        /// A kube-apiserver that is used without having been discovered by gossip.
        StaticEndpoints = list("static-endpoints", "static-endpoint", "HOST:PORT[,server-name=NAME]").reloadable();
        /// Move established HTTP/2 connections when an apiserver returns. A write that is under
        /// way can fail once.
        Rebalance = one("rebalance", "true|false").default(&["false"]).reloadable();
    }
    "Redirect" {
        /// The cluster's endpoint, as kubeconfigs name it. Connections to it from this node's network
        /// go to the agent while the agent works. Also the default of load-balancers and server-name.
        Redirect = one("redirect", "HOST:PORT").reloadable();
        /// The ClusterIP and port of the Service `kubernetes`. Connections to it from this node's
        /// pods go to the agent while the agent works. Apiservers then see the node's address.
        RedirectPods = one("redirect-pods", "IP:PORT");
    }
    "TLS and probes" {
        /// The cluster's CA certificates, PEM. An endpoint with a certificate that they did not
        /// sign gets no traffic.
        Ca = one("ca", "FILE").default_is("/etc/kubernetes/pki/ca.crt if that file exists").reloadable();
        /// The name that the certificates of apiservers must cover.
        ServerName = one("server-name", "NAME").default(&["kubernetes"]).reloadable();
        /// A client certificate for probes, PEM, where anonymous access to /readyz is off. Needs
        /// --probe-key.
        ProbeCert = one("probe-cert", "FILE").reloadable();
        /// The private key of --probe-cert, PEM.
        ProbeKey = one("probe-key", "FILE").reloadable();
        /// A file with a bearer token for probes, instead of --probe-cert. Needs a CA.
        ProbeTokenFile = one("probe-token-file", "FILE").reloadable();
    }
    "Logs" {
        /// The format of the log, which goes to standard error.
        LogFormat = one("log-format", "human|json").default(&["human"]);
        /// What is logged: error, warn, info, debug, trace, or a filter such as
        /// info,prismesh::gossip=debug.
        LogLevel = one("log-level", "FILTER").default(&["info"]);
    }
}

impl Setting {
    /// The setting with this key in the configuration file.
    pub(crate) fn from_key(key: &str) -> Option<Setting> {
        Setting::ALL
            .into_iter()
            .find(|setting| setting.key() == key)
    }

    /// The key in the configuration file.
    pub const fn key(self) -> &'static str {
        self.about().key
    }

    /// The name of the environment variable, such as `PRISMESH_STATE_DIR`.
    pub fn variable(self) -> String {
        format!(
            "PRISMESH_{}",
            self.key().replace('-', "_").to_ascii_uppercase()
        )
    }

    /// The addresses among the default values.
    pub(crate) fn default_addresses(self) -> impl Iterator<Item = SocketAddr> {
        let values = match self.about().default {
            DefaultValue::Fixed(values) => values,
            _ => &[],
        };
        values.iter().filter_map(|value| value.parse().ok())
    }

    /// The setting that an unknown key most likely means.
    pub(super) fn closest(key: &str) -> Option<Setting> {
        const MAX_EDITS: usize = 2;
        const MAX_LENGTH: usize = 40;
        if key.len() > MAX_LENGTH {
            return None;
        }
        let key = key.to_ascii_lowercase().replace('_', "-");
        let edits = |setting: &Setting| strsim::levenshtein(&key, setting.key());
        Setting::ALL
            .into_iter()
            .min_by_key(edits)
            .filter(|setting| edits(setting) <= MAX_EDITS.min(setting.key().len() / 2))
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.key())
    }
}

#[cfg(test)]
mod tests {
    use super::Setting;

    #[test]
    fn every_setting_is_listed_once_in_the_order_of_its_declaration() {
        assert!(Setting::ALL.is_sorted_by(|one, next| one < next));
    }

    #[test]
    fn key_variable_and_flag_of_a_setting_agree() {
        assert_eq!(Setting::StateDir.key(), "state-dir");
        assert_eq!(Setting::StateDir.variable(), "PRISMESH_STATE_DIR");
        assert_eq!(
            (Setting::Seeds.key(), Setting::Seeds.about().flag),
            ("seeds", "seed")
        );
        for setting in Setting::ALL {
            let about = setting.about();
            assert_eq!(Setting::from_key(about.key), Some(setting));
            assert_eq!(
                about
                    .key
                    .strip_suffix('s')
                    .filter(|_| about.is_list)
                    .unwrap_or(about.key),
                about.flag
            );
        }
    }

    #[test]
    fn a_misspelt_key_finds_its_setting() {
        for (key, setting) in [
            ("seed", Setting::Seeds),
            ("state_dir", Setting::StateDir),
            ("gossip-allow-cidr", Setting::GossipAllowCidrs),
        ] {
            assert_eq!(Setting::closest(key), Some(setting), "{key}");
        }
        assert_eq!(Setting::closest("colour"), None);
    }
}
