//! The sources of a configuration, and how they are merged.

use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use clap::{Arg, Args};
use rustix::fs::{Access, access};
use serde_json::{Map, Value};

use super::error::{ConfigError, Origin};
use super::files::{self, DEFAULT_CA, MAX_FILE_BYTES, default_ca_exists};
use super::settings::{Setting, Settings};
use super::types::is_placeholder;
use crate::world::Store;

/// The operator's configuration file, which prismesh never writes.
pub(crate) const OPERATOR_FILE: &str = "/etc/prismesh/config.yaml";
/// The validated file that the root service writes for the agent.
pub(crate) const AGENT_FILE: &str = "/var/lib/prismesh-root/agent.yaml";

#[derive(Debug, Args)]
#[command(mut_args = complete_help)]
#[command(
    after_help = "Every setting can be given as a flag, as an environment variable, or in the configuration file. Flags override \
                  the environment, and the environment overrides the file. A list replaces the whole list of a lower source. \
                  Lists in the environment are separated by spaces."
)]
pub(crate) struct ConfigOptions {
    /// A YAML file with settings [default, unless a cluster is given:
    /// /var/lib/prismesh-root/agent.yaml, else /etc/prismesh/config.yaml] [env: PRISMESH_CONFIG]
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,

    #[command(flatten)]
    flags: Settings,
}

impl ConfigOptions {
    pub(crate) fn sources(self) -> Sources {
        Sources::from_process(self.config, self.flags)
    }
}

/// Adds the default and the variable to the help of a setting. clap is not told of either: its
/// default would override the file, and its variable would look like a flag in errors.
fn complete_help(flag: Arg) -> Arg {
    let Some(setting) = Setting::named(&flag.get_id().as_str().replace('_', "-")) else {
        return flag;
    };
    let mut help = setting.help.clone();
    if setting.is_list {
        help += "; repeatable";
    }
    if setting.default != "none" {
        help += &format!(" [default: {}]", setting.default);
    }
    flag.help(format!("{help} [env: {}]", setting.variable))
}

/// Everything that a configuration is made from. An agent keeps the sources, because a reload
/// merges them again.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    /// The configuration file: `--config` or `PRISMESH_CONFIG`.
    pub file: Option<PathBuf>,
    pub environment: Vec<(OsString, OsString)>,
    pub flags: Settings,
    /// What the root service has found. These settings override only the defaults.
    pub found: Settings,
    /// The hostname, which is the default of `node`.
    pub hostname: Option<String>,
}

impl Sources {
    /// The environment variable that names the configuration file.
    const FILE_VARIABLE: &'static str = "PRISMESH_CONFIG";

    /// These flags with the environment and the hostname of this process. `file` is the value of
    /// `--config`.
    pub(crate) fn from_process(file: Option<PathBuf>, flags: Settings) -> Sources {
        let environment: Vec<_> = std::env::vars_os().collect();
        let named = environment
            .iter()
            .find(|(name, value)| name == Sources::FILE_VARIABLE && !value.is_empty());
        let file = file.or_else(|| named.map(|(_, value)| PathBuf::from(value)));
        let mut sources = Sources {
            file,
            environment,
            flags,
            ..Sources::default()
        };
        sources.refresh_hostname();
        // Flags or variables that name the cluster are a complete configuration, so the default
        // file is not mixed in.
        let is_complete = sources.flags.cluster.is_some()
            || sources.variables().is_ok_and(|set| set.cluster.is_some());
        if sources.file.is_none() && !is_complete {
            sources.file = [AGENT_FILE, OPERATOR_FILE]
                .into_iter()
                .find(|file| access(*file, Access::READ_OK).is_ok())
                .map(PathBuf::from);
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
    pub async fn merge(&self, store: &dyn Store) -> Result<(Settings, Vec<String>), ConfigError> {
        let mut merged = self.found.clone();
        if let Some(path) = &self.file {
            let bytes = store.read(path, MAX_FILE_BYTES).await.map_err(|error| {
                let (problem, fix) = files::reason(&error);
                let problem = format!(
                    "the configuration file (--config, {}) {problem}",
                    Sources::FILE_VARIABLE
                );
                ConfigError::new(path.display(), problem, fix).unreadable(&error)
            })?;
            merged = merged.overlay(&Settings::from_yaml(path, &bytes)?);
        }
        let flags = self
            .flags
            .clone()
            .with_origin(|setting| Origin::Flag(setting.flag.clone()));
        merged = merged
            .overlay(&self.variables()?)
            .overlay(&flags)
            .with_defaults(self.hostname.as_deref());
        if merged.ca.is_none() && default_ca_exists(store).await {
            merged.ca = Some(DEFAULT_CA.into());
            merged.origins.insert("ca".into(), Origin::Default);
        }
        let warnings = self.unknown_variables().into_iter().map(ignored).collect();
        Ok((merged, warnings))
    }

    /// The settings that apply if no source sets any.
    pub(crate) fn defaults(&self) -> Settings {
        Settings::default().with_defaults(self.hostname.as_deref())
    }

    /// The settings in the environment. An empty variable counts as unset. Lists are separated by
    /// white space.
    fn variables(&self) -> Result<Settings, ConfigError> {
        let mut values = Map::new();
        for (name, value) in &self.environment {
            let Some(setting) = Setting::all().iter().find(|one| *name == *one.variable) else {
                continue;
            };
            let value: Value = match value.to_str().map(str::trim) {
                Some("") => continue,
                Some(text) if setting.is_list => text.split_whitespace().collect(),
                Some(text) => text.into(),
                None => {
                    let origin = Origin::Variable(setting.variable.clone());
                    return Err(ConfigError::new(
                        origin,
                        "the value is not UTF-8",
                        "write plain text",
                    ));
                }
            };
            values.insert(setting.key.clone(), value);
        }
        Ok(Settings::from_map(values)
            .with_origin(|setting| Origin::Variable(setting.variable.clone())))
    }

    /// Variables with our prefix that are no setting, except those that Kubernetes sets in a pod
    /// for a Service named `prismesh*`.
    fn unknown_variables(&self) -> Vec<&str> {
        let is_known = |name: &str| {
            name == Sources::FILE_VARIABLE
                || Setting::all()
                    .iter()
                    .any(|setting| setting.variable == name)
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
        format!("; did you mean {}?", setting.variable)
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
        let settings = sources.variables().unwrap();
        let texts = settings.load_balancers.unwrap();
        assert_eq!(texts, ["lb:6443,server-name=api", "other:6443"]);
    }

    #[test]
    fn an_empty_variable_counts_as_unset() {
        let settings = environment(&[("PRISMESH_CLUSTER", " "), ("PRISMESH_SEEDS", "")])
            .variables()
            .unwrap();
        assert!(settings.to_map().is_empty());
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
        .variables()
        .unwrap_err();
        assert!(
            error.to_string().starts_with("environment PRISMESH_NODE: "),
            "{error}"
        );
    }
}
