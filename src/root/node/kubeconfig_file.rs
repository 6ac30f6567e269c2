//! The one reader of the kubeconfig format. It gives a text the meaning that client-go's
//! `tools/clientcmd` gives it, and opens no file.
//!
//! The loader of the crate `kube` is stricter than that, and reads other files without a limit. No
//! error here quotes the text, which may contain keys.

use std::collections::BTreeMap;

use hyper::Uri;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_saphyr::{DuplicateKeyPolicy, Error, Spanned};

use crate::config::HostPort;
use crate::support::text::{NotText, decode};
use crate::support::yaml;

/// Why a kubeconfig cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("line {line}: {cause}")]
pub(crate) struct Invalid {
    line: u64,
    cause: String,
}

/// A string in the file. As in Go, an empty one counts as absent.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(transparent)]
pub(crate) struct Field(Option<Spanned<String>>);

impl Field {
    pub(crate) fn get(&self) -> Option<&str> {
        let text = self.0.as_ref().map(|text| text.value.as_str());
        text.filter(|text| !text.is_empty())
    }

    pub(crate) fn to_option(&self) -> Option<String> {
        self.get().map(str::to_owned)
    }

    /// An error at this field's line, or at the first line if the field is absent.
    pub(crate) fn invalid(&self, cause: impl Into<String>) -> Invalid {
        Invalid {
            line: self.0.as_ref().map_or(1, |text| text.referenced.line()),
            cause: cause.into(),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(crate) struct KubeconfigFile {
    current_context: Field,
    contexts: Option<Vec<Option<Entry>>>,
    clusters: Option<Vec<Option<Entry>>>,
    users: Option<Vec<Option<Entry>>>,
}

/// An item of any of the three lists.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Entry {
    name: Field,
    context: Option<Context>,
    cluster: Option<Cluster>,
    user: Option<User>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
struct Context {
    cluster: Field,
    user: Field,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(crate) struct Cluster {
    pub(crate) server: Field,
    pub(crate) tls_server_name: Field,
    pub(crate) proxy_url: Field,
    pub(crate) certificate_authority: Field,
    pub(crate) certificate_authority_data: Field,
    pub(crate) insecure_skip_tls_verify: Option<bool>,
    pub(crate) extensions: Option<Vec<serde_json::Value>>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(crate) struct User {
    pub(crate) client_certificate: Field,
    pub(crate) client_certificate_data: Field,
    pub(crate) client_key: Field,
    pub(crate) client_key_data: Field,
    pub(crate) token: Field,
    #[serde(rename = "tokenFile")]
    pub(crate) token_file: Field,
    pub(crate) username: Field,
    pub(crate) password: Field,
    #[serde(rename = "as")]
    pub(crate) as_user: Field,
    pub(crate) as_uid: Field,
    pub(crate) as_groups: Option<Vec<String>>,
    pub(crate) as_user_extra: Option<BTreeMap<String, Vec<String>>>,
    pub(crate) auth_provider: Option<serde_json::Value>,
    pub(crate) exec: Option<Exec>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Exec {
    pub(crate) api_version: Field,
    pub(crate) command: Field,
    pub(crate) args: Option<Vec<Field>>,
    pub(crate) env: Option<Vec<Variable>>,
    pub(crate) interactive_mode: Field,
    pub(crate) provide_cluster_info: Option<bool>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Variable {
    pub(crate) name: Field,
    pub(crate) value: Field,
}

impl KubeconfigFile {
    pub(crate) fn parse(file: &[u8]) -> Result<KubeconfigFile, Invalid> {
        first_document(file)
    }

    /// The cluster and the user of the current context. A missing name is the empty one.
    pub(crate) fn current(&self) -> Result<(Cluster, User), Invalid> {
        let context = match find(&self.contexts, &self.current_context) {
            Some(entry) => entry.context.clone().unwrap_or_default(),
            None if self.current_context.get().is_none() => Context::default(),
            None => return Err(self.current_context.invalid("no context has this name")),
        };
        let Some(entry) = find(&self.clusters, &context.cluster) else {
            return Err(context.cluster.invalid(match context.cluster.get() {
                Some(_) => "no cluster has this name",
                None => "no context names a cluster; set `current-context`",
            }));
        };
        let cluster = entry.cluster.clone().unwrap_or_default();
        if cluster.server.get().is_none() {
            return Err(entry.name.invalid("this cluster has no `server`"));
        }
        let user = find(&self.users, &context.user).and_then(|entry| entry.user.clone());
        Ok((cluster, user.unwrap_or_default()))
    }

    /// The current cluster, or else the only one, which a program's flags may select.
    pub(crate) fn cluster(&self) -> Result<Cluster, Invalid> {
        match (self.current(), self.clusters.as_deref()) {
            (
                Err(_),
                Some(
                    [
                        Some(Entry {
                            cluster: Some(only),
                            ..
                        }),
                    ],
                ),
            ) if only.server.get().is_some() => Ok(only.clone()),
            (current, _) => Ok(current?.0),
        }
    }
}

fn find<'a>(list: &'a Option<Vec<Option<Entry>>>, name: &Field) -> Option<&'a Entry> {
    let mut entries = list.iter().flatten().flatten();
    entries.rfind(|entry| entry.name.get() == name.get())
}

impl Cluster {
    /// The server's address, and the path that precedes those of all requests.
    pub(crate) fn address_and_path(&self) -> Result<(HostPort, String), Invalid> {
        let parse = |url: &str| {
            let url: Uri = url.parse().ok()?;
            let authority = url
                .authority()
                .filter(|_| url.scheme_str() == Some("https"))?;
            let host_and_port = authority.as_str().rsplit('@').next()?;
            let port = match host_and_port.strip_prefix(authority.host())? {
                "" | ":" => ":443",
                port => port,
            };
            let address = format!("{}{port}", authority.host()).parse().ok()?;
            Some((address, url.path().to_owned()))
        };
        let parsed = self.server.get().and_then(parse);
        parsed.ok_or_else(|| self.server.invalid("`server` is not https://HOST:PORT"))
    }

    pub(crate) fn address(&self) -> Result<HostPort, Invalid> {
        Ok(self.address_and_path()?.0)
    }
}

/// Decodes a file as Kubernetes' programs do: only its first YAML document, with the last value of a
/// repeated key.
pub(crate) fn first_document<T: DeserializeOwned + Default>(file: &[u8]) -> Result<T, Invalid> {
    let text = decode(file).map_err(|NotText { line, encoding }| Invalid {
        line: line as u64,
        cause: format!("not {encoding} text"),
    })?;
    let mut options = yaml::options();
    options.duplicate_keys = DuplicateKeyPolicy::LastWins;
    let first = serde_saphyr::read_with_options(&mut text.as_bytes(), options).next();
    first.unwrap_or(Ok(T::default())).map_err(|error| Invalid {
        line: yaml::error_line(&text, &error),
        // Only the scanner's messages quote no values.
        cause: match error {
            Error::ExternalMessage { msg, .. } => format!("not valid YAML: {msg}"),
            Error::UnknownAnchor { .. } => "an alias has no anchor".to_owned(),
            _ if yaml::is_over_budget(&error) => yaml::OVER_BUDGET.to_owned(),
            _ => "a value has the wrong type, or the wrong indentation".to_owned(),
        },
    })
}
