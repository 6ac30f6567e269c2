//! The YAML form of a configuration: reads the configuration file, and prints what `config check`
//! shows.
//!
//! The file is read setting by setting, not into a derived struct. So an error about a wrong type
//! can say what the setting expects, and every value keeps its line for later checks. A scalar is
//! taken as the text in the file, so that `node: 007` is the name `007`.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use serde::de::{DeserializeSeed, Deserializer, Error as _, IgnoredAny, MapAccess, Visitor};
use serde_saphyr::{DoubleQuoted, Spanned};

use super::error::{ConfigError, quoted};
use super::layer::{Entry, Layer, Origin, Value};
use super::setting::Setting;

impl Layer {
    /// Parses the text of a configuration file. `path` is used in messages and origins only.
    ///
    /// # Errors
    ///
    /// The text is not YAML, or not a mapping of settings to values. The values themselves are not
    /// parsed.
    pub(crate) fn from_yaml(path: &Path, bytes: &[u8]) -> Result<Layer, ConfigError> {
        let path: Arc<Path> = path.into();
        let text = std::str::from_utf8(bytes).map_err(|error| {
            let line = bytes
                .iter()
                .take(error.valid_up_to())
                .filter(|byte| **byte == b'\n')
                .count() as u64
                + 1;
            let origin = Origin::File {
                path: path.clone(),
                line,
            };
            ConfigError::new(
                origin,
                "not UTF-8 text",
                "write the configuration as YAML in UTF-8",
            )
        })?;
        let is_blank = |line: &str| line.is_empty() || line.starts_with('#');
        if text
            .trim_start_matches('\u{feff}')
            .lines()
            .map(str::trim)
            .all(is_blank)
        {
            return Ok(Layer::default());
        }
        let mut reader = Reader {
            path,
            layer: Layer::default(),
            current: None,
            unknown: None,
        };
        let options = serde_saphyr::options! { with_snippet: false };
        let read =
            serde_saphyr::with_deserializer_from_str_with_options(text, options, |deserializer| {
                reader.deserialize(deserializer)
            });
        match read {
            Ok(()) => Ok(reader.layer),
            Err(error) => Err(reader
                .unknown
                .take()
                .unwrap_or_else(|| reader.explain(text, &error))),
        }
    }

    /// Prints this layer as a configuration file with the origin of each value in a comment. Unset
    /// settings are commented out.
    pub fn to_yaml(&self) -> String {
        let mut lines: Vec<(String, String)> = Vec::new();
        for setting in Setting::ALL {
            match self.get(setting) {
                None => lines.push((format!("# {setting}:"), "not set".to_owned())),
                Some(entry) if entry.values.is_empty() => {
                    lines.push((format!("{setting}: []"), entry.origin.to_string()));
                }
                Some(entry) => {
                    let mut key = format!("{setting}:");
                    if setting.about().is_list {
                        lines.push((std::mem::replace(&mut key, "  -".to_owned()), String::new()));
                    }
                    let values = entry.values.iter();
                    lines.extend(values.map(|value| {
                        (
                            format!("{key} {}", scalar(&value.text)),
                            value.origin.to_string(),
                        )
                    }));
                }
            }
        }
        let line = |(value, comment): (String, String)| match comment.replace(char::is_control, " ")
        {
            none if none.is_empty() => format!("{value}\n"),
            comment => format!("{value:COMMENT_COLUMN$} # {comment}\n"),
        };
        lines.into_iter().map(line).collect()
    }
}

/// Comments begin in this column unless the value is longer.
const COMMENT_COLUMN: usize = 44;

/// The text as a scalar in one line. Numbers and booleans are not quoted.
fn scalar(text: &str) -> String {
    let is_plain = serde_saphyr::to_string(&text).is_ok_and(|yaml| yaml.trim_end() == text);
    if is_plain || text.parse::<u64>().is_ok() || text.parse::<bool>().is_ok() {
        return text.to_owned();
    }
    serde_saphyr::to_string(&DoubleQuoted(text))
        .expect("any text can be quoted")
        .trim_end()
        .to_owned()
}

/// Reads the mapping of settings to values.
struct Reader {
    path: Arc<Path>,
    layer: Layer,
    /// The setting whose value is being read. An error that occurs meanwhile is about its type.
    current: Option<Setting>,
    /// The error about an unknown key, which the YAML library cannot carry.
    unknown: Option<ConfigError>,
}

impl Reader {
    fn origin<T>(&self, value: &Spanned<T>) -> Origin {
        Origin::File {
            path: self.path.clone(),
            line: value.referenced.line(),
        }
    }

    fn unknown(&self, key: &Spanned<String>) -> ConfigError {
        let fix = match Setting::closest(&key.value) {
            Some(setting) => format!("did you mean {setting}?"),
            None => format!("known are {}", Setting::ALL.map(Setting::key).join(", ")),
        };
        ConfigError::new(
            self.origin(key),
            format!("unknown setting {}", quoted(&key.value)),
            fix,
        )
    }

    fn entry<'de, M: MapAccess<'de>>(
        &self,
        setting: Setting,
        map: &mut M,
    ) -> Result<Entry, M::Error> {
        if setting.about().is_list {
            let list: Spanned<Vec<Spanned<String>>> = map.next_value()?;
            let origin = self.origin(&list);
            let values = list.value.into_iter().map(|item| Value {
                origin: self.origin(&item),
                text: item.value,
            });
            return Ok(Entry {
                origin,
                values: values.collect(),
            });
        }
        let value: Spanned<String> = map.next_value()?;
        let origin = self.origin(&value);
        Ok(Entry {
            origin: origin.clone(),
            values: vec![Value {
                text: value.value,
                origin,
            }],
        })
    }

    /// Turns an error of the YAML library into an error that says what the setting expects.
    fn explain(&self, text: &str, error: &serde_saphyr::Error) -> ConfigError {
        use serde_saphyr::Error::{Budget, Eof, ExternalMessage, UnknownAnchor};
        let line = error
            .location()
            .map_or(1, |location| location.line())
            .max(1);
        let is_syntax = matches!(
            error.without_snippet(),
            ExternalMessage { .. } | Eof { .. } | Budget { .. } | UnknownAnchor { .. }
        );
        let (problem, fix) = match self
            .current
            .filter(|_| !is_syntax)
            .map(|setting| (setting, setting.about()))
        {
            Some((setting, about)) if about.is_list => (
                format!("{setting} is a list of texts"),
                format!(
                    "write {setting}: [\"{}\"], or an item a line, each after a dash",
                    about.value
                ),
            ),
            Some((setting, about)) => (
                format!("{setting} is a single text"),
                format!("write {setting}: {}", about.value),
            ),
            None => {
                let message = error
                    .without_snippet()
                    .render_with_formatter(&serde_saphyr::UserMessageFormatter);
                // The library appends the place, which is in our message already.
                let message = message.split(" at line ").next().unwrap_or_default();
                (
                    format!("not valid YAML: {message}"),
                    "write one setting a line, such as cluster: NAME".to_owned(),
                )
            }
        };
        let written = usize::try_from(line)
            .ok()
            .and_then(|line| text.lines().nth(line - 1))
            .unwrap_or_default();
        // YAML reads an unquoted `[::1]:7445` as the beginning of a list.
        let has_address = written.contains('[') && written.contains("]:");
        let quote =
            || "put quotes around an address in brackets, such as \"[::1]:7445\"".to_owned();
        let fix = if has_address { quote() } else { fix };
        ConfigError::new(
            Origin::File {
                path: self.path.clone(),
                line,
            },
            problem,
            fix,
        )
    }
}

impl<'de> DeserializeSeed<'de> for &mut Reader {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for &mut Reader {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a mapping of settings to values")
    }

    fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<(), M::Error> {
        while let Some(key) = map.next_key::<Spanned<String>>()? {
            let Some(setting) = Setting::from_key(&key.value) else {
                // The value is consumed too, so that the library reports no follow-up error of its
                // own.
                self.unknown = Some(self.unknown(&key));
                map.next_value::<IgnoredAny>()?;
                return Err(M::Error::custom("unknown setting"));
            };
            self.current = Some(setting);
            let entry = self.entry(setting, &mut map)?;
            self.current = None;
            self.layer.insert(setting, entry);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read(text: &str) -> Result<Layer, String> {
        Layer::from_yaml(Path::new("p.yaml"), text.as_bytes()).map_err(|error| error.to_string())
    }

    fn rejected(text: &str) -> String {
        read(text).expect_err(text)
    }

    #[test]
    fn each_value_keeps_its_line() {
        let layer =
            read("# a comment\ncluster: prod\nseeds:\n  - a:1\n\n  - \"[::1]:2\"\n").unwrap();
        let seeds: Vec<String> = layer
            .values(Setting::Seeds)
            .iter()
            .map(|seed| format!("{} {}", seed.origin, seed.text))
            .collect();
        assert_eq!(seeds, ["p.yaml:4 a:1", "p.yaml:6 [::1]:2"]);
        assert_eq!(
            layer.get(Setting::Cluster).unwrap().origin.to_string(),
            "p.yaml:2"
        );
    }

    #[test]
    fn a_scalar_is_taken_as_the_text_in_the_file() {
        let layer = read("node: 007\ncluster: no\nlog-level: 1.50\n").unwrap();
        let texts: Vec<&str> = [Setting::Node, Setting::Cluster, Setting::LogLevel]
            .map(|setting| layer.text(setting).unwrap())
            .to_vec();
        assert_eq!(texts, ["007", "no", "1.50"]);
    }

    #[test]
    fn an_empty_file_sets_nothing() {
        for text in ["", "\n \n", "# only\n# comments", "\u{feff}"] {
            assert_eq!(read(text).unwrap(), Layer::default(), "{text:?}");
        }
    }

    #[test]
    fn an_empty_list_is_a_list() {
        assert_eq!(
            read("seeds: []\n")
                .unwrap()
                .get(Setting::Seeds)
                .unwrap()
                .values,
            []
        );
    }

    #[test]
    fn an_unknown_key_is_rejected_with_its_line_and_the_closest_setting() {
        assert_eq!(
            rejected("cluster: a\nseed: [a:1]\n"),
            "p.yaml:2: unknown setting \"seed\"; did you mean seeds?"
        );
        assert_eq!(
            rejected("state_dir: /x\n"),
            "p.yaml:1: unknown setting \"state_dir\"; did you mean state-dir?"
        );
        assert!(rejected("colour: red\n").contains("known are cluster, node, "));
    }

    #[test]
    fn a_wrong_type_is_rejected_with_what_the_setting_expects() {
        assert_eq!(
            rejected("cluster: [a]\n"),
            "p.yaml:1: cluster is a single text; write cluster: ID"
        );
        assert_eq!(
            rejected("\nseeds: a:1\n"),
            "p.yaml:2: seeds is a list of texts; write seeds: [\"HOST:PORT\"], or an item a line, each after a dash"
        );
        assert_eq!(
            rejected("cluster: {a: b}\n"),
            "p.yaml:1: cluster is a single text; write cluster: ID"
        );
        assert!(rejected("seeds:\n- [a]\n").starts_with("p.yaml:2: seeds is a list"));
        assert!(rejected("cluster:\n").starts_with("p.yaml:1: cluster is a single text"));
        assert!(rejected("node: a\nseeds:\n").contains("seeds is a list"));
    }

    #[test]
    fn invalid_yaml_is_rejected_with_its_line() {
        for text in [
            "cluster: a\nnode: \"x\n",
            "cluster: a\n\tnode: b\n",
            "- cluster\n",
            "cluster\n",
            "cluster: a\ncluster: b\n",
        ] {
            let error = rejected(text);
            assert!(error.starts_with("p.yaml:"), "{error}");
            assert_eq!(error.lines().count(), 1, "{error}");
        }
        assert!(rejected("cluster: a\ncluster: b\n").starts_with("p.yaml:2: "));
        assert!(rejected("a: b\n---\nc: d\n").starts_with("p.yaml:1: "));
    }

    #[test]
    fn brackets_without_quotes_are_explained() {
        assert!(
            rejected("listen:\n  - [::1]:7445\n").contains("quotes"),
            "{}",
            rejected("listen:\n  - [::1]:7445\n")
        );
    }

    #[test]
    fn bytes_that_are_not_utf8_are_rejected_with_their_line() {
        let error = Layer::from_yaml(Path::new("p.yaml"), b"cluster: a\nnode: \xff\n").unwrap_err();
        assert!(
            error.to_string().starts_with("p.yaml:2: not UTF-8"),
            "{error}"
        );
    }

    #[test]
    fn an_alias_bomb_ends_in_an_error() {
        let mut text = String::from("seeds: &a [x, x]\n");
        for depth in 0..30 {
            text.push_str(&format!("k{depth}: &b{depth} [*a, *a]\n"));
        }
        rejected(&text);
    }

    fn texts(layer: &Layer) -> Vec<(Setting, Vec<String>)> {
        let values = |setting| {
            layer
                .values(setting)
                .iter()
                .map(|value| value.text.clone())
                .collect()
        };
        Setting::ALL
            .into_iter()
            .filter(|setting| layer.get(*setting).is_some())
            .map(|setting| (setting, values(setting)))
            .collect()
    }

    proptest! {
        #![proptest_config(crate::proptest_config())]

        #[test]
        fn a_printed_configuration_reads_back_the_same(
            node in ".{1,40}", log in "null|~|true|0x1|[a-z:#' -]{1,20}", seeds in proptest::collection::vec(".{0,30}", 0..4)
        ) {
            let mut layer = Layer::default();
            layer.set(Setting::Node, &Origin::Default, [node]);
            layer.set(Setting::LogLevel, &Origin::Flag(Setting::LogLevel), [log]);
            layer.set(Setting::Seeds, &Origin::Environment(Setting::Seeds), seeds);
            let printed = layer.to_yaml();
            let again = Layer::from_yaml(Path::new("p"), printed.as_bytes()).map_err(|error| TestCaseError::fail(format!("{error}\n{printed}")))?;
            prop_assert_eq!(texts(&again), texts(&layer), "{}", printed);
        }

        #[test]
        fn no_bytes_make_it_panic(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
            let _ = Layer::from_yaml(Path::new("p"), &bytes);
        }

        #[test]
        fn no_text_like_a_configuration_makes_it_panic(
            text in "((cluster|seeds|listen|node|<<|\\? ): ?([\\[\\]{}&*!|>'\"%@`#,:a-z0-9 -]{0,20})\n|  - [&*a-z:0-9\\[\\]\"]{0,9}\n|---\n){0,12}"
        ) {
            if let Err(error) = read(&text) {
                prop_assert_eq!(error.lines().count(), 1);
            }
        }
    }
}
