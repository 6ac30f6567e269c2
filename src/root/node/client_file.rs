//! The kubeconfig of another program: which server it names, and how to change that server.
//!
//! A change replaces bytes in the text, so comments, order and quoting stay. The result is used only
//! if its parsed content differs in `server` and in nothing else. This module loads no credentials,
//! and its errors never quote the text, which may contain keys.

use std::fs::File;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use serde_json::Value;

use super::kubeconfig_file::{Cluster, KubeconfigFile, first_document};
use super::resolve::resolve;
use crate::config::{HostPort, MAX_FILE_BYTES};
use crate::support::text::decode;
use crate::world::real::{Place, reaches};

pub(crate) struct ClientFile {
    place: Place,
    file: File,
    bytes: Vec<u8>,
    pub(crate) cluster: Cluster,
}

impl ClientFile {
    pub(crate) fn read(path: &Path) -> Result<ClientFile> {
        ClientFile::open(path).with_context(|| format!("cannot read {}", path.display()))
    }

    fn open(path: &Path) -> Result<ClientFile> {
        let place = Place::of(path, None)?;
        let (file, bytes) = place.read(MAX_FILE_BYTES)?;
        Ok(ClientFile {
            cluster: KubeconfigFile::parse(&bytes)?.cluster()?,
            place,
            file,
            bytes,
        })
    }

    /// The server's URL, which may contain a password.
    pub(crate) fn server(&self) -> &str {
        self.cluster.server.get().unwrap_or_default()
    }

    /// [`None`] if the URL is invalid.
    pub(crate) fn address(&self) -> Option<HostPort> {
        self.cluster.address().ok()
    }

    /// Resolves the kubeconfig's `server`, and returns the first address whose connections would
    /// arrive at one of `listeners`. [`None`] if the kubeconfig does not point at them.
    pub(crate) async fn find_server(&self, listeners: &[SocketAddr]) -> Result<Option<SocketAddr>> {
        let Some(address) = self.address() else {
            return Ok(None);
        };
        for server in resolve(&address).await? {
            if reaches(server, listeners)? {
                return Ok(Some(server));
            }
        }
        Ok(None)
    }

    /// Replaces the file atomically, unless another program has changed the file since it was read.
    /// A container that has mounted the file keeps the old content until it restarts. The new file is
    /// in UTF-8.
    pub(crate) fn set_server(self, server: &str) -> Result<()> {
        /// Each attempt parses the whole file.
        const MAX_ATTEMPTS: usize = 16;
        if self.server() == server {
            return Ok(());
        }
        let (text, content) = (decode(&self.bytes)?, first_document(&self.bytes)?);
        // The URL may also occur in a comment or another cluster entry. Try each occurrence until
        // the parsed result differs only in the intended field.
        for (start, old) in text.match_indices(self.server()).take(MAX_ATTEMPTS) {
            let new = [&text[..start], server, &text[start + old.len()..]].concat();
            if let Ok(cluster) =
                KubeconfigFile::parse(new.as_bytes()).and_then(|file| file.cluster())
                && cluster.server.get() == Some(server)
                && count_differences(&content, &first_document(new.as_bytes())?) == 1
            {
                self.place
                    .replace((&self.file, &self.bytes), new.as_bytes())?;
                return Ok(());
            }
        }
        bail!("`server` is written in a form that cannot be changed safely")
    }
}

/// The number of values that differ. Through an alias, one change of the text can change several.
fn count_differences(old: &Value, new: &Value) -> usize {
    let count = |(old, new)| count_differences(old, new);
    match (old, new) {
        (Value::Array(old), Value::Array(new)) => old.iter().zip(new).map(count).sum(),
        (Value::Object(old), Value::Object(new)) => old.values().zip(new.values()).map(count).sum(),
        _ => usize::from(old != new),
    }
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
