//! The sources of a configuration, and how they are merged.

use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use rustix::fs::Access;

use super::error::{ConfigError, InvalidValue};
use super::files::{self, DEFAULT_CA, MAX_FILE_BYTES, default_ca_exists};
use super::layer::{Layer, Origin};
use super::setting::{DefaultValue, Setting};
use super::types::is_placeholder;
use crate::world::Store;

/// The name of a node whose machine has no name yet.
const PLACEHOLDER: &str = "localhost";

/// Everything that a configuration is made from. An agent keeps the sources, because a reload
/// merges them again.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    /// The configuration file: `--config` or `PRISMESH_CONFIG`.
    pub file: Option<PathBuf>,
    pub environment: Vec<(OsString, OsString)>,
    pub flags: Layer,
    /// The hostname, which is the default of `node`.
    pub hostname: Option<String>,
}

impl Sources {
    /// The environment variable that names the configuration file.
    const FILE_VARIABLE: &'static str = "PRISMESH_CONFIG";

    /// The configuration file of the packages.
    pub(crate) const DEFAULT_FILE: &'static str = "/etc/prismesh/config.yaml";

    /// These flags with the environment and the hostname of this process. `file` is the value of
    /// `--config`.
    pub(crate) fn from_process(file: Option<PathBuf>, flags: Layer) -> Sources {
        let environment: Vec<_> = std::env::vars_os().collect();
        let named = environment
            .iter()
            .find(|(name, value)| name == Sources::FILE_VARIABLE && !value.is_empty());
        let file = file.or_else(|| named.map(|(_, value)| PathBuf::from(value)));
        let mut sources = Sources {
            file,
            environment,
            flags,
            hostname: None,
        };
        sources.refresh_hostname();
        // Flags or variables that name the cluster are a complete configuration, so the default
        // file is not mixed in.
        let names_cluster = |layer: &Layer| layer.get(Setting::Cluster).is_some();
        let is_complete = names_cluster(&sources.flags)
            || sources
                .environment_layer()
                .is_ok_and(|layer| names_cluster(&layer));
        if sources.file.is_none()
            && !is_complete
            && rustix::fs::access(Sources::DEFAULT_FILE, Access::READ_OK).is_ok()
        {
            sources.file = Some(Sources::DEFAULT_FILE.into());
        }
        sources
    }

    /// Whether the hostname tells this machine from others.
    pub(crate) fn has_hostname(&self) -> bool {
        self.hostname
            .as_deref()
            .is_some_and(|hostname| !is_placeholder(hostname))
    }

    /// Reads the hostname again, because a machine may get its name after this process has started.
    pub(crate) fn refresh_hostname(&mut self) {
        self.hostname = hostname::get()
            .ok()
            .and_then(|name| name.into_string().ok());
    }

    /// Merges all sources. Also returns warnings, one line each. Values are not parsed yet.
    ///
    /// # Errors
    ///
    /// The file cannot be read or is not a configuration file, or a variable is not UTF-8.
    pub async fn merge(&self, store: &dyn Store) -> Result<(Layer, Vec<String>), ConfigError> {
        let mut merged = self.defaults();
        if let Some(path) = &self.file {
            let bytes = store.read(path, MAX_FILE_BYTES).await.map_err(|error| {
                let (problem, fix) = files::reason(&error);
                let problem = format!(
                    "the configuration file (--config, {}) {problem}",
                    Sources::FILE_VARIABLE
                );
                ConfigError::new(path.display(), problem, fix).unreadable(&error)
            })?;
            merged = merged.overlay(Layer::from_yaml(path, &bytes)?);
        }
        merged = merged
            .overlay(self.environment_layer()?)
            .overlay(self.flags.clone());
        // A probe token is sent only to servers that a CA has signed, so with a token the default
        // CA is expected to appear.
        let expects_ca = merged.get(Setting::ProbeTokenFile).is_some();
        if merged.get(Setting::Ca).is_none() && (expects_ca || default_ca_exists(store).await) {
            merged.set(Setting::Ca, &Origin::Default, [DEFAULT_CA]);
        }
        if merged.get(Setting::LocalApiserver).is_none()
            && let Some(first) = merged.values(Setting::Apiservers).first().cloned()
        {
            merged.set(Setting::LocalApiserver, &Origin::Default, [first.text]);
        }
        // An invalid address is reported when all settings are parsed.
        if let Ok(Some(address)) = super::validate::redirect(&merged) {
            for (setting, value) in [
                (Setting::LoadBalancers, address.to_string()),
                (Setting::ServerName, address.host.to_string()),
            ] {
                if !merged.is_explicit(setting) {
                    merged.set(setting, &Origin::Default, [value]);
                }
            }
        }
        Ok((
            merged,
            self.unknown_variables()
                .iter()
                .map(|name| ignored(name))
                .collect(),
        ))
    }

    /// The settings that apply if no source sets any.
    pub(crate) fn defaults(&self) -> Layer {
        let mut layer = Layer::default();
        for setting in Setting::ALL {
            if let DefaultValue::Fixed(values) = setting.about().default {
                layer.set(setting, &Origin::Default, values.iter().copied());
            }
        }
        let hostname = self
            .hostname
            .as_deref()
            .filter(|hostname| !hostname.is_empty());
        layer.set(
            Setting::Node,
            &Origin::Default,
            [hostname.unwrap_or(PLACEHOLDER)],
        );
        layer
    }

    /// The settings in the environment. An empty variable counts as unset. Lists are separated by
    /// white space.
    fn environment_layer(&self) -> Result<Layer, ConfigError> {
        let mut layer = Layer::default();
        for setting in Setting::ALL {
            let variable = setting.variable();
            let Some((_, value)) = self.environment.iter().find(|(name, _)| *name == *variable)
            else {
                continue;
            };
            let origin = Origin::Environment(setting);
            let not_text = || {
                origin.error(
                    setting,
                    InvalidValue::new("the value is not UTF-8", "write plain text"),
                )
            };
            let text = value.to_str().ok_or_else(not_text)?.trim();
            if setting.about().is_list && !text.is_empty() {
                layer.set(setting, &origin, text.split_whitespace());
            } else if !text.is_empty() {
                layer.set(setting, &origin, [text]);
            }
        }
        Ok(layer)
    }

    /// Variables with our prefix that are no setting, except those that Kubernetes sets in a pod
    /// for a Service named `prismesh*`.
    fn unknown_variables(&self) -> Vec<&str> {
        let is_known = |name: &str| {
            name == Sources::FILE_VARIABLE
                || Setting::ALL
                    .iter()
                    .any(|setting| setting.variable() == name)
        };
        let names = self
            .environment
            .iter()
            .filter_map(|(name, _)| OsStr::to_str(name));
        // For each Service X, Kubernetes sets X_SERVICE_HOST, X_SERVICE_PORT[_...] and
        // X_PORT[_...]. The first of these tells the port of a Service `prismesh-admin` from a
        // mistaken PRISMESH_ADMIN_PORT.
        let services: Vec<&str> = names
            .clone()
            .filter_map(|name| name.strip_suffix("_SERVICE_HOST"))
            .collect();
        let is_of_service = |name: &str| {
            let mut suffixes = services
                .iter()
                .filter_map(|service| name.strip_prefix(service));
            suffixes.any(|suffix| {
                suffix == "_PORT" || suffix.starts_with("_PORT_") || suffix.starts_with("_SERVICE_")
            })
        };
        names
            .filter(|name| name.starts_with("PRISMESH_") && !is_known(name) && !is_of_service(name))
            .collect()
    }
}

/// The warning about an unknown variable.
fn ignored(variable: &str) -> String {
    let closest = variable
        .strip_prefix("PRISMESH_")
        .and_then(Setting::closest);
    let hint = closest.map_or_else(String::new, |setting| {
        format!("; did you mean {}?", setting.variable())
    });
    format!("environment {variable}: no setting of this name; it is ignored{hint}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn environment(variables: &[(&str, &str)]) -> Sources {
        let environment = variables
            .iter()
            .map(|(name, value)| (OsString::from(name), OsString::from(value)))
            .collect();
        Sources {
            environment,
            ..Sources::default()
        }
    }

    #[test]
    fn a_list_in_the_environment_is_separated_by_white_space() {
        let sources = environment(&[(
            "PRISMESH_LOAD_BALANCERS",
            " lb:6443,server-name=api\n other:6443 ",
        )]);
        let layer = sources.environment_layer().unwrap();
        let texts: Vec<&str> = layer
            .values(Setting::LoadBalancers)
            .iter()
            .map(|value| value.text.as_str())
            .collect();
        assert_eq!(texts, ["lb:6443,server-name=api", "other:6443"]);
    }

    #[test]
    fn an_empty_variable_counts_as_unset() {
        let layer = environment(&[("PRISMESH_CLUSTER", " "), ("PRISMESH_SEEDS", "")])
            .environment_layer()
            .unwrap();
        assert_eq!(layer, Layer::default());
    }

    #[test]
    fn a_misspelt_variable_is_reported_and_those_of_kubernetes_are_not() {
        let sources = environment(&[
            ("PRISMESH_CLUSTRE", "a"),
            ("PRISMESH_CONFIG", "f"),
            ("PRISMESH_PORT_7446_TCP", "tcp://10.0.0.1:7446"),
            ("PRISMESH_SERVICE_HOST", "10.0.0.1"),
            ("PATH", "/bin"),
        ]);
        assert_eq!(sources.unknown_variables(), ["PRISMESH_CLUSTRE"]);
        assert!(ignored("PRISMESH_CLUSTRE").ends_with("; did you mean PRISMESH_CLUSTER?"));
    }

    #[test]
    fn a_variable_with_port_in_its_name_is_reported_unless_a_service_set_it() {
        let mistaken = [
            "PRISMESH_LISTEN_PORT",
            "PRISMESH_PORT",
            "PRISMESH_SERVICE_NAME",
            "PRISMESH_METRICS_PORTS",
        ];
        let of_service = [
            "PRISMESH_METRICS_SERVICE_HOST",
            "PRISMESH_METRICS_SERVICE_PORT",
            "PRISMESH_METRICS_SERVICE_PORT_HTTP",
            "PRISMESH_METRICS_PORT",
            "PRISMESH_METRICS_PORT_7446_TCP",
            "PRISMESH_METRICS_PORT_7446_TCP_ADDR",
        ];
        let variables: Vec<_> = mistaken
            .into_iter()
            .chain(of_service)
            .map(|name| (name, "1"))
            .collect();
        assert_eq!(environment(&variables).unknown_variables(), mistaken);
    }

    #[test]
    fn a_variable_that_is_not_utf8_is_rejected_by_name() {
        use std::os::unix::ffi::OsStringExt;
        let environment = vec![("PRISMESH_NODE".into(), OsString::from_vec(vec![0xff]))];
        let error = Sources {
            environment,
            ..Sources::default()
        }
        .environment_layer()
        .unwrap_err();
        assert!(
            error.to_string().starts_with("environment PRISMESH_NODE: "),
            "{error}"
        );
    }
}
