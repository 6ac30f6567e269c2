//! Which changes of a configuration a running agent can apply.

use std::path::PathBuf;

use sha2::{Digest, Sha256};

use super::files::{DEFAULT_CA, default_ca_exists, is_roots_file, read_ca};
use super::types::{Config, GossipConfig};
use crate::world::Store;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reload {
    /// The configuration that applies now: the new configuration, except for settings that need a
    /// restart.
    pub config: Config,
    /// Settings that changed and need a restart. They keep their old values.
    pub needs_restart: Vec<&'static str>,
}

impl Config {
    /// Applies `new` to a running agent that has this configuration.
    ///
    /// A reload never removes the CA, because probes would then accept any server as an apiserver.
    /// That needs a restart.
    #[must_use]
    pub fn reload(&self, new: Config) -> Reload {
        let needs_restart = needs_restart(self, &new);
        let gossip = match (&self.gossip, new.gossip) {
            (Some(old), Some(new)) => Some(GossipConfig {
                seeds: new.seeds,
                keyring: new.keyring,
                ..old.clone()
            }),
            (old, _) => old.clone(),
        };
        let config = Config {
            node: if self.is_unnamed() {
                new.node
            } else {
                self.node.clone()
            },
            gossip,
            load_balancers: new.load_balancers,
            static_endpoints: new.static_endpoints,
            service_endpoints: new.service_endpoints,
            former_service_endpoints: new.former_service_endpoints,
            evict: new.evict,
            redirect: new.redirect,
            steer_pods: new.steer_pods,
            hosts_fallback: new.hosts_fallback,
            ca: new.ca.or_else(|| self.ca.clone()),
            server_name: new.server_name,
            probe_token_file: new.probe_token_file,
            allow_cidrs: new.allow_cidrs,
            file: new.file,
            ..self.clone()
        };
        Reload {
            config,
            needs_restart,
        }
    }

    /// The setting for which an agent with this configuration ends, to be started again with `new`.
    ///
    /// The root service changes these settings as the node joins, leaves or changes its role, when
    /// no operator is there to restart the agent. An agent with another file may have no supervisor.
    pub(crate) fn restarts_for(&self, new: &Config) -> Option<&'static str> {
        if !self.file.as_deref().is_some_and(is_roots_file) {
            None
        } else if self.cluster != new.cluster {
            Some("cluster")
        } else if self.apiservers != new.apiservers {
            Some("apiservers")
        } else if self.gossip.is_some() != new.gossip.is_some() {
            Some("gossip-listen")
        } else {
            None
        }
    }

    /// This configuration with the default CA, if it has no CA and that file has appeared since.
    pub(crate) async fn with_default_ca(&self, store: &dyn Store) -> Config {
        let mut config = self.clone();
        if config.ca.is_none() && default_ca_exists(store).await {
            config.ca = Some(DEFAULT_CA.into());
        }
        config
    }

    /// The files whose change triggers a reload: the configuration file and the files that it
    /// names.
    pub(crate) fn watched_files(&self) -> Vec<PathBuf> {
        let mut files: Vec<PathBuf> = self.file.iter().cloned().collect();
        files.extend(self.gossip.as_ref().map(|gossip| gossip.keyring.clone()));
        files.push(self.ca.clone().unwrap_or_else(|| DEFAULT_CA.into()));
        files.extend(self.probe_token_file.clone());
        files
    }

    /// A hash of the content of all watched files. An unreadable file counts as missing.
    pub(crate) async fn fingerprint(&self, store: &dyn Store) -> [u8; 32] {
        let mut hash = Sha256::new();
        for path in self.watched_files() {
            let content = read_ca(store, &path).await.ok();
            hash.update(path.as_os_str().as_encoded_bytes());
            hash.update([0, u8::from(content.is_some())]);
            hash.update(Sha256::digest(content.unwrap_or_default()));
        }
        hash.finalize().into()
    }
}

/// The settings that differ and that a reload does not apply.
pub(super) fn needs_restart(old: &Config, new: &Config) -> Vec<&'static str> {
    let gossip_listen = |config: &Config| config.gossip.as_ref().map(|gossip| gossip.listen);
    let advertise = |config: &Config| config.gossip.as_ref().and_then(|gossip| gossip.advertise);
    // If gossip is turned on or off, only `gossip-listen` is named, and not every setting of
    // gossip.
    let changed = [
        ("cluster", old.cluster != new.cluster),
        ("node", old.node != new.node && !old.is_unnamed()),
        ("listen", old.listen != new.listen),
        ("admin", old.admin != new.admin),
        ("gossip-listen", gossip_listen(old) != gossip_listen(new)),
        ("gossip-advertise", advertise(old) != advertise(new)),
        ("apiservers", old.apiservers != new.apiservers),
        (
            "local-apiserver",
            old.local_apiserver != new.local_apiserver,
        ),
        ("ca", old.ca.is_some() && new.ca.is_none()),
        (
            "max-connections",
            old.max_connections != new.max_connections,
        ),
        ("state-dir", old.state_dir != new.state_dir),
        ("log-format", old.log_format != new.log_format),
        ("log-level", old.log_level != new.log_level),
    ];
    changed
        .into_iter()
        .filter(|(_, changed)| *changed)
        .map(|(setting, _)| setting)
        .collect()
}
