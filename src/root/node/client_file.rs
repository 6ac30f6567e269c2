//! The kubeconfig of another program: which server it names, and how to change that server.
//!
//! A change replaces bytes in the text, so comments, order and quoting stay. The result is used only
//! if its parsed content differs in `server` and in nothing else. This module loads no credentials,
//! and its errors never quote the text, which may contain keys.

use std::fs::File;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, bail};
use serde_json::Value;
use serde_saphyr::DuplicateKeyPolicy;

use super::resolve::resolve;
use crate::config::{HostPort, MAX_FILE_BYTES};
use crate::world::real::{Place, reaches};

pub(crate) struct ClientFile {
    place: Place,
    file: File,
    text: String,
    content: Value,
    /// Position of the current context's cluster in `clusters`.
    cluster: usize,
}

impl ClientFile {
    pub(crate) fn read(path: &Path) -> Result<ClientFile> {
        ClientFile::open(path).with_context(|| format!("cannot read {}", path.display()))
    }

    fn open(path: &Path) -> Result<ClientFile> {
        let place = Place::of(path, None)?;
        let (file, bytes) = place.read(MAX_FILE_BYTES)?;
        let text = String::from_utf8(bytes)?;
        let content = parse(&text)?;
        let cluster = current_cluster(&content).context("it names no server")?;
        Ok(ClientFile {
            place,
            file,
            text,
            content,
            cluster,
        })
    }

    /// A field of the current context's cluster, unless it is empty.
    pub(crate) fn field(&self, name: &str) -> Option<&str> {
        let value = self.content["clusters"][self.cluster]["cluster"][name].as_str();
        value.filter(|value| !value.is_empty())
    }

    /// The server's URL, which may contain a password.
    pub(crate) fn server(&self) -> &str {
        self.field("server").unwrap_or_default()
    }

    /// [`None`] if the URL is invalid, or has a path or a password.
    pub(crate) fn address(&self) -> Option<HostPort> {
        let authority = self.server().trim_start_matches("https://");
        let authority = authority.trim_end_matches('/');
        authority
            .parse()
            .or_else(|_| format!("{authority}:443").parse())
            .ok()
    }

    /// Resolves the kubeconfig's `server`, and returns the first address whose connections would
    /// arrive at one of `listeners`. [`None`] if the kubeconfig does not point at them.
    pub(crate) async fn find_server(&self, listeners: &[SocketAddr]) -> Result<Option<SocketAddr>> {
        let Some(address) = self.address() else {
            return Ok(None);
        };
        let mut servers = resolve(&address).await?.into_iter();
        Ok(servers.find(|&server| reaches(server, listeners)))
    }

    /// Replaces the file atomically, unless another program has changed the file since it was read.
    /// A container that has mounted the file keeps the old content until it restarts.
    pub(crate) fn set_server(self, server: &str) -> Result<()> {
        let mut expected = self.content.clone();
        expected["clusters"][self.cluster]["cluster"]["server"] = server.into();
        // The URL may also occur in a comment or another cluster entry. Try each occurrence until
        // the parsed result differs only in the intended field.
        for (start, old) in self.text.match_indices(self.server()) {
            let text = [&self.text[..start], server, &self.text[start + old.len()..]].concat();
            if parse(&text).is_ok_and(|content| content == expected) {
                let before = (&self.file, self.text.as_bytes());
                self.place.replace(before, text.as_bytes())?;
                return Ok(());
            }
        }
        bail!("`server` is written in a form that cannot be changed safely")
    }
}

/// As kubectl does, takes the first YAML document, and the last value of a repeated key.
fn parse(text: &str) -> Result<Value> {
    let options = serde_saphyr::options! { duplicate_keys: DuplicateKeyPolicy::LastWins };
    let documents: Vec<Value> =
        serde_saphyr::from_multiple_with_options(text, options).map_err(|error| {
            let line = error.location().map_or(1, |at| at.line());
            anyhow!("it is not a kubeconfig (line {line})")
        })?;
    documents.into_iter().next().context("it is empty")
}

fn current_cluster(content: &Value) -> Option<usize> {
    let (clusters, contexts) = (&content["clusters"], &content["contexts"]);
    let cluster = if clusters.as_array()?.len() == 1 {
        0
    } else {
        let context = position(contexts, &content["current-context"])?;
        position(clusters, &contexts[context]["context"]["cluster"])?
    };
    let server = clusters[cluster]["cluster"]["server"].as_str()?;
    (!server.is_empty()).then_some(cluster)
}

fn position(list: &Value, name: &Value) -> Option<usize> {
    let mut entries = list.as_array()?.iter();
    entries.position(|entry| entry["name"] == *name)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn changed(text: &str) -> Result<String> {
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("config");
        fs::write(&path, text)?;
        ClientFile::read(&path)?.set_server("https://new")?;
        Ok(fs::read_to_string(path)?)
    }

    #[tokio::test]
    async fn a_wildcard_listener_serves_only_this_machines_addresses() -> Result<()> {
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("config");
        for (server, listener, expected) in [
            ("127.0.0.1:7445", "127.0.0.1:7445", true),
            ("127.0.0.2:7445", "127.0.0.1:7445", false),
            ("127.0.0.1:7445", "[::]:7445", true),
            ("127.0.0.2:7445", "0.0.0.0:7445", true),
            ("127.0.0.1:6443", "0.0.0.0:7445", false),
            ("203.0.113.1:7445", "0.0.0.0:7445", false),
            ("203.0.113.1:7445", "203.0.113.1:7445", true),
        ] {
            let text = format!("clusters: [{{cluster: {{server: 'https://{server}'}}}}]");
            fs::write(&path, text)?;
            let file = ClientFile::read(&path)?;
            let found = file.find_server(&[listener.parse()?]).await?;
            assert_eq!(found.is_some(), expected, "{server} and {listener}");
        }
        Ok(())
    }

    #[test]
    fn a_change_keeps_every_other_byte() {
        for pattern in [
            "# é https://old\nclusters:\n- cluster:\n    server: @ # why\n  name: a\n",
            "---\r\nclusters:\r\n- name: a\r\n  cluster:\r\n    server: '@'\r\n",
            r#"{"clusters": [{"name": "a", "cluster": {"server": "@", "x": 1}}]}"#,
            "current-context: b\ncontexts: [{name: b, context: {cluster: b}}]\nclusters:\n\
             - {name: a, cluster: {server: 'https://old'}}\n- {name: b, cluster: {server: '@'}}",
        ] {
            let after = changed(&pattern.replace('@', "https://old")).unwrap();
            assert_eq!(after, pattern.replace('@', "https://new"));
        }
    }

    #[test]
    fn a_file_that_cannot_be_changed_is_refused_and_not_quoted() {
        for text in [
            "other: &url https://secret\nclusters:\n- cluster:\n    server: *url\n",
            "secret",
            "clusters: [secret]",
            "clusters: [secret",
            "",
        ] {
            assert!(!format!("{:#}", changed(text).unwrap_err()).contains("secret"));
        }
    }
}
