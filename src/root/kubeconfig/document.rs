//! Reads the text of a kubeconfig, and changes where its current context connects to.
//!
//! A change replaces bytes in the text, so comments, order and quoting stay. The result is parsed
//! again, and is used only if the parsed content differs in the intended values and in nothing
//! else. Errors never quote the text, which may contain keys.

use std::ops::Range;

use anyhow::{Context as _, Result, anyhow};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_saphyr::{DuplicateKeyPolicy, Spanned};

use super::target::Target;

const SERVER_NAME: &str = "tls-server-name";
/// Each try parses the whole text.
const MAX_TRIED_KEYS: usize = 64;

/// A parsed kubeconfig.
pub(crate) struct Document {
    pub(super) text: String,
    content: Value,
    /// Position of the current context's cluster in `clusters`.
    cluster: usize,
    server: Spanned<String>,
    server_name: Option<Spanned<String>>,
}

#[derive(Deserialize)]
struct Clusters {
    #[serde(default)]
    clusters: Vec<NamedCluster>,
}

#[derive(Deserialize)]
struct NamedCluster {
    cluster: Option<Places>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Places {
    server: Option<Spanned<String>>,
    tls_server_name: Option<Spanned<String>>,
}

impl Document {
    pub(crate) fn parse(text: String) -> Result<Document> {
        let content: Value = parse(&text)?;
        let Clusters { clusters } = parse(&text)?;
        let cluster = position(&content["clusters"], &context(&content)["cluster"])
            .or((clusters.len() == 1).then_some(0));
        let cluster = cluster.context("its current-context names no cluster")?;
        let places = clusters
            .into_iter()
            .nth(cluster)
            .and_then(|named| named.cluster);
        let (server, server_name) = places
            .and_then(|places| Some((places.server?, places.tls_server_name)))
            .context("its current cluster has no server")?;
        Ok(Document {
            text,
            content,
            cluster,
            server,
            server_name,
        })
    }

    pub(crate) fn target(&self) -> Target {
        Target {
            server: self.server.value.clone(),
            server_name: self.server_name.as_ref().map(|name| name.value.clone()),
        }
    }

    pub(super) fn cluster_name(&self) -> &Value {
        &self.content["clusters"][self.cluster]["name"]
    }

    /// The server of the cluster with this name.
    pub(super) fn server_of(&self, cluster: &Value) -> Option<&str> {
        self.content["clusters"][position(&self.content["clusters"], cluster)?]["cluster"]["server"]
            .as_str()
    }

    /// A field of the current context's cluster or user, unless it is empty.
    pub(crate) fn field(&self, name: &str) -> Option<&str> {
        let user = position(&self.content["users"], &context(&self.content)["user"]);
        let of_user = || self.content["users"][user?]["user"][name].as_str();
        self.content["clusters"][self.cluster]["cluster"][name]
            .as_str()
            .or_else(of_user)
            .filter(|value| !value.is_empty())
    }

    /// The text with another target.
    pub(super) fn with_target(&self, target: &Target) -> Result<String> {
        let server = self
            .range(&self.server)
            .map(|range| (range, target.server.clone()));
        let changed = self.edit("server", Some(&target.server), server)?;
        let name = target.server_name.as_deref();
        Ok(changed
            .edit(
                SERVER_NAME,
                name,
                changed.server_name_edits(name).unwrap_or_default(),
            )?
            .text)
    }

    /// Applies the first of these replacements that sets the cluster's `key` to `value` and changes
    /// nothing else.
    fn edit(
        &self,
        key: &str,
        value: Option<&str>,
        edits: impl IntoIterator<Item = (Range<usize>, String)>,
    ) -> Result<Document> {
        let mut expected = self.content.clone();
        let cluster = expected
            .pointer_mut(&format!("/clusters/{}/cluster", self.cluster))
            .and_then(Value::as_object_mut);
        let cluster = cluster.context("its cluster is not a mapping")?;
        match value {
            Some(value) => cluster.insert(key.to_owned(), value.into()),
            None if cluster.get(key).is_some_and(Value::is_null) => None,
            None => cluster.remove(key),
        };
        let texts = edits.into_iter().map(|(range, new)| {
            [&self.text[..range.start], &new, &self.text[range.end..]].concat()
        });
        // The unchanged text comes first, because it may already have the value.
        let mut documents = [self.text.clone()]
            .into_iter()
            .chain(texts)
            .filter_map(|text| Document::parse(text).ok());
        let found = documents.find(|document| document.content == expected);
        found.with_context(|| {
            format!(
                "`{key}` is written in a form that cannot be changed safely; edit the file by hand"
            )
        })
    }

    /// Ways to set or remove the server name: in YAML's block style, and in its flow style, which
    /// includes JSON.
    fn server_name_edits(&self, name: Option<&str>) -> Option<Vec<(Range<usize>, String)>> {
        let after_quote = |end: usize| end + usize::from(self.text[end..].starts_with(['"', '\'']));
        match (&self.server_name, name) {
            (Some(old), Some(name)) => Some(vec![(self.range(old)?, name.to_owned())]),
            (Some(old), None) => {
                let value = self.range(old)?;
                let line = self.line(value.start);
                let in_block =
                    self.text[..line.start].trim_end_matches(['\r', '\n']).len()..line.end;
                let in_flow = self.text[..value.start]
                    .rfind(',')
                    .map(|comma| comma..after_quote(value.end));
                Some(
                    [in_block]
                        .into_iter()
                        .chain(in_flow)
                        .map(|range| (range, String::new()))
                        .collect(),
                )
            }
            (None, name) => {
                let (server, name) = (self.range(&self.server)?, name?);
                let (line, end) = (self.line(server.start), after_quote(server.end));
                let indent: String = self.text[line.start..]
                    .chars()
                    .take_while(|character| *character == ' ')
                    .collect();
                let newline = if self.text.contains("\r\n") {
                    "\r\n"
                } else {
                    "\n"
                };
                let added = [
                    (end..end, format!(", \"{SERVER_NAME}\": \"{name}\"")),
                    (
                        line.end..line.end,
                        format!("{newline}{indent}{SERVER_NAME}: {name}"),
                    ),
                ];
                // The key may be there with the value null, for which the parser gives no position.
                let nulls = self
                    .text
                    .match_indices(SERVER_NAME)
                    .take(MAX_TRIED_KEYS)
                    .filter_map(|(key, _)| {
                        let start = key + self.text[key..].find(':')? + 1;
                        let length = self.text[start..].find([',', '}', '\r', '\n']);
                        let end = length.map_or(self.text.len(), |length| start + length);
                        Some((start..end, format!(" \"{name}\"")))
                    });
                Some(nulls.chain(added).collect())
            }
        }
    }

    /// The bytes of a value, without its quotes; [`None`] if the value has escapes or several
    /// lines.
    fn range(&self, value: &Spanned<String>) -> Option<Range<usize>> {
        let (start, first) = self
            .text
            .char_indices()
            .nth(value.defined.span().offset().try_into().ok()?)?;
        let start = start + usize::from(matches!(first, '"' | '\''));
        self.text[start..]
            .starts_with(&value.value)
            .then_some(start..start + value.value.len())
    }

    /// The line around a byte, without its line break.
    fn line(&self, at: usize) -> Range<usize> {
        let start = self.text[..at].rfind('\n').map_or(0, |newline| newline + 1);
        start
            ..self.text[at..]
                .find(['\r', '\n'])
                .map_or(self.text.len(), |length| at + length)
    }
}

/// As kubectl does, takes the first YAML document, and the last value of a repeated key.
fn parse<T: DeserializeOwned>(text: &str) -> Result<T> {
    let options = serde_saphyr::options! { duplicate_keys: DuplicateKeyPolicy::LastWins };
    let documents = serde_saphyr::from_multiple_with_options(text, options).map_err(|error| {
        anyhow!(
            "not a kubeconfig (line {})",
            error.location().map_or(1, |at| at.line())
        )
    })?;
    documents
        .into_iter()
        .next()
        .context("not a kubeconfig: it is empty")
}

fn position(list: &Value, name: &Value) -> Option<usize> {
    list.as_array()?
        .iter()
        .position(|entry| entry["name"] == *name)
}

fn context(content: &Value) -> &Value {
    position(&content["contexts"], &content["current-context"])
        .map_or(&Value::Null, |at| &content["contexts"][at]["context"])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn local() -> Target {
        Target {
            server: "https://127.0.0.1:7445".into(),
            server_name: Some("kubernetes".into()),
        }
    }

    #[test]
    fn a_change_and_its_reversal_keep_every_other_byte() {
        // `@` stands for the server, and `[old|new]` for the other difference.
        for pattern in [
            "# é\nclusters:\n- cluster:\n    server: @ # why, [|\n    tls-server-name: kubernetes]\n  name: a\n",
            "clusters:\r\n- name: a\r\n  cluster:\r\n    server: '@'[|\r\n    tls-server-name: kubernetes]\r\n",
            "clusters:\n- name: a\n  cluster:\n    server: \"@\"[|\n    tls-server-name: kubernetes]",
            "clusters:\n- name: a\n  cluster:\n    tls-server-name: [lb|kubernetes]\n    server: @\n",
            "clusters:\n- name: a\n  cluster:\n    server: @\n    tls-server-name: \"[|kubernetes]\"\n",
            "clusters:\n- {name: a, cluster: {server: \"@\"[|, \"tls-server-name\": \"kubernetes\"], x: 1}}\n",
            "current-context: b\ncontexts:\n- {name: b, context: {cluster: b}}\nclusters:\n- name: a\n  cluster:\n    \
             server: https://lb:6443\n- name: b\n  cluster:\n    server: @[|\n    tls-server-name: kubernetes]\n",
        ] {
            let [head, old, new, tail] = pattern.split(['[', '|', ']']).collect::<Vec<_>>()[..]
            else {
                panic!("{pattern}")
            };
            let before =
                Document::parse([head, old, tail].concat().replace('@', "https://lb:6443"))
                    .unwrap();
            let after = before.with_target(&local()).unwrap();
            assert_eq!(
                after,
                [head, new, tail].concat().replace('@', &local().server)
            );
            assert_eq!(
                Document::parse(after)
                    .unwrap()
                    .with_target(&before.target())
                    .unwrap(),
                before.text
            );
        }
    }

    #[test]
    fn json_stays_json() {
        let json = serde_json::json!({"clusters": [{"name": "a", "cluster": {"server": "https://lb", "x": 1}}]});
        let after = Document::parse(format!("{json:#}"))
            .unwrap()
            .with_target(&local())
            .unwrap();
        assert_eq!(
            serde_json::from_str::<Value>(&after).unwrap()["clusters"][0]["cluster"][SERVER_NAME],
            "kubernetes"
        );
    }

    #[test]
    fn a_value_that_another_place_shares_is_not_changed() {
        let text = "other: &url https://lb\nclusters:\n- name: a\n  cluster:\n    server: *url\n";
        assert!(
            Document::parse(text.into())
                .unwrap()
                .with_target(&local())
                .is_err()
        );
    }

    #[test]
    fn errors_do_not_quote_the_file() {
        for text in [
            "secret",
            "clusters: secret",
            "clusters: [secret",
            "clusters: []\nsecret: 1",
            "",
        ] {
            assert!(
                !format!("{:#}", Document::parse(text.into()).err().unwrap()).contains("secret")
            );
        }
    }
}
