//! Reads and writes the configuration file.
//!
//! A scalar is taken as the text in the file, so that `node: 007` is the name `007`.

use std::collections::HashMap;
use std::path::Path;

use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};
use serde_saphyr::{Error, NonFiniteFloatPolicy, Spanned, UserMessageFormatter};

use super::error::{
    ConfigError, ESCAPED_SPACE, FREE_TEXTS, Origin, check_ends, check_visible, quoted,
};
use super::settings::Settings;
use crate::support::text::{NotText, decode, is_invisible};
use crate::support::yaml;

/// The agent's configuration file, which the root service generates and validates.
pub(crate) const AGENT_FILE: &str = "/var/lib/prismesh-root/agent.yaml";

impl Settings {
    /// Parses the text of a configuration file. `path` is used in messages and origins only.
    ///
    /// # Errors
    ///
    /// The text is not YAML, or not a mapping of settings to values. The values themselves are not
    /// parsed.
    pub fn from_yaml(path: &Path, bytes: &[u8]) -> Result<Settings, ConfigError> {
        let text = &decode(bytes).map_err(|NotText { line, encoding }| {
            ConfigError::new(
                format!("{}:{line}", path.display()),
                format!("not {encoding} text"),
                "write the configuration as YAML in UTF-8",
            )
        })?;
        let file = File { path, text };
        // No person has typed the agent's file, whose cluster's name may come from the Secret.
        let is_typed = path != Path::new(AGENT_FILE);
        if is_typed {
            file.check_visible()?;
        }

        // Read the keys and their positions in a separate pass, because the derived deserialiser
        // reports neither a field's line number nor which field caused an error.
        let keys = file.keys()?;
        let mut settings: Settings = file.parse().map_err(|error| {
            let place = error.location().map(|at| (at.line(), at.column()));
            match keys.iter().rfind(|(key, _)| Some(*key) <= place) {
                Some((_, setting)) if !yaml::is_over_budget(&error) => {
                    file.wrong_type(yaml::error_line(file.text, &error), setting)
                }
                _ => file.invalid(&error),
            }
        })?;

        let values = settings.to_map();
        for ((line, _), setting) in keys {
            // Reject a key without a value: it is probably a mistake, not a request for the
            // default.
            if !values.contains_key(&setting) {
                return Err(file.wrong_type(line, &setting));
            }
            if is_typed && FREE_TEXTS.contains(&setting.as_str()) {
                file.check_ends(
                    line,
                    &setting,
                    values[&setting].as_str().unwrap_or_default(),
                )?;
            }
            let (path, items) = (path.to_owned(), file.items_after(line));
            settings
                .origins
                .insert(setting, Origin::File { path, line, items });
        }
        Ok(settings)
    }

    /// Serialises the settings as YAML, one `key: <JSON value>` per line. Omits defaults.
    pub fn to_yaml(&self) -> String {
        let values = self.to_map();
        let mut text = String::new();
        for key in &Settings::keys() {
            if let Some(value) = values.get(key)
                && *self.origin(key) != Origin::Default
            {
                text += &format!("{key}: {}\n", json(value));
            }
        }
        text
    }

    /// A configuration file with the origin of each value in a comment. Unset settings are
    /// commented out, and so are those that may be secret.
    pub fn to_commented_yaml(&self) -> String {
        let values = self.to_map();
        let mut text = String::new();
        for key in &Settings::keys() {
            let origin = self.origin(key);
            match values.get(key) {
                Some(_) if key.ends_with("-data") => {
                    text += &commented(&format!("# {key}:"), &"not shown");
                }
                None => text += &commented(&format!("# {key}:"), &"not set"),
                Some(Value::Array(items)) if !items.is_empty() => {
                    text += &format!("{key}:\n");
                    for (index, item) in items.iter().enumerate() {
                        text += &commented(&format!("  - {}", plain(item)), &origin.of_item(index));
                    }
                }
                Some(value) => text += &commented(&format!("{key}: {}", plain(value)), origin),
            }
        }
        text
    }
}

fn commented(line: &str, comment: &impl ToString) -> String {
    let comment = comment.to_string().replace(char::is_control, " ");
    format!("{line:44} # {comment}\n")
}

/// Formats a value as single-line YAML, with quotes only where needed.
fn plain(value: &Value) -> String {
    if let Some(text) = value.as_str() {
        let is_plain = serde_saphyr::to_string(&text).is_ok_and(|yaml| yaml.trim_end() == text);
        let is_plain = is_plain && !text.contains(is_invisible);
        if is_plain || text.parse::<u64>().is_ok() || text.parse::<bool>().is_ok() {
            return text.to_owned();
        }
    }
    json(value)
}

/// Formats a value as JSON that is also valid YAML, by escaping the characters that YAML forbids,
/// and invisible ones.
fn json(value: &Value) -> String {
    let has_outer_space = value.as_str().is_some_and(|text| check_ends(text).is_err());
    let mut text = String::new();
    for character in value.to_string().chars() {
        let code = u32::from(character);
        let is_hidden = is_invisible(character) || character == ' ' && has_outer_space;
        if matches!(code, 0x7f..=0x9f | 0xfffe | 0xffff) || is_hidden {
            text += &format!("\\u{code:04x}");
        } else {
            text.push(character);
        }
    }
    text
}

struct File<'a> {
    path: &'a Path,
    text: &'a str,
}

/// A line and a column, from 1.
type Position = (u64, u64);

impl File<'_> {
    /// Fails on an invisible character outside comments.
    fn check_visible(&self) -> Result<(), ConfigError> {
        for (number, line) in (1..).zip(self.text.lines()) {
            let is_comment = |at: &usize| {
                line[..*at]
                    .chars()
                    .next_back()
                    .is_none_or(|before| " \t".contains(before))
            };
            let comment = line.match_indices('#').map(|(at, _)| at).find(is_comment);
            let before_comment = &line[..comment.unwrap_or(line.len())];
            check_visible(before_comment)
                .map_err(|invalid| self.error(number, &invalid.problem, &invalid.fix))?;
        }
        Ok(())
    }

    /// Fails on a space at an end of `value`, unless the setting's line has it as an escape.
    fn check_ends(&self, line: u64, setting: &str, value: &str) -> Result<(), ConfigError> {
        let mut lines = (1..).zip(self.text.lines());
        if lines.any(|(number, text)| number == line && text.contains(ESCAPED_SPACE)) {
            return Ok(());
        }
        check_ends(value).map_err(|invalid| {
            self.error(
                line,
                &format!("{setting}: {}", invalid.problem),
                &invalid.fix,
            )
        })
    }

    /// Deserialises the file. An empty file yields `T::default()`.
    fn parse<T: DeserializeOwned + Default>(&self) -> Result<T, Error> {
        let mut options = yaml::options();
        // Keep an ID such as 1e999 as a string, instead of parsing it as an infinite float.
        options.non_finite_float_policy = NonFiniteFloatPolicy::AsString;
        serde_saphyr::from_str_with_options(self.text, options).map(Option::unwrap_or_default)
    }

    /// The file's top-level keys with their positions, in file order. Fails on an unknown key.
    fn keys(&self) -> Result<Vec<(Position, String)>, ConfigError> {
        let mapping: HashMap<Spanned<String>, IgnoredAny> =
            self.parse().map_err(|error| self.invalid(&error))?;
        let mut keys: Vec<_> = mapping
            .into_keys()
            .map(|key| ((key.referenced.line(), key.referenced.column()), key.value))
            .collect();
        keys.sort();
        let known = Settings::keys();
        match keys.iter().find(|(_, key)| !known.contains(key)) {
            Some(((line, _), key)) => Err(self.unknown(*line, key, &known)),
            None => Ok(keys),
        }
    }

    /// The line numbers of the list items (`- value`) under the key on line `key`.
    fn items_after(&self, key: u64) -> Vec<u64> {
        (1..)
            .zip(self.text.lines().map(str::trim))
            .filter(|(number, line)| *number > key && !line.is_empty() && !line.starts_with('#'))
            .take_while(|(_, line)| line.starts_with("- "))
            .map(|(number, _)| number)
            .collect()
    }

    fn unknown(&self, line: u64, key: &str, known: &[String]) -> ConfigError {
        const MAX_EDITS: usize = 2;
        const FLAGS_OF_ENABLE: [&str; 7] = [
            "admin-kubeconfig",
            "control-plane",
            "dedicated-port",
            "kubeconfig",
            "no-redirect",
            "pods",
            "service-account-key",
        ];
        let start: String = key.to_ascii_lowercase().chars().take(40).collect();
        let edits = |known: &&String| strsim::levenshtein(&start, known);
        let fix = match known.iter().min_by_key(edits) {
            _ if FLAGS_OF_ENABLE.contains(&key) => {
                format!("remove it, and use the flag of `prismesh enable --{key}`")
            }
            Some(closest) if edits(&closest) <= MAX_EDITS => format!("did you mean {closest}?"),
            _ => format!("known are {}", known.join(", ")),
        };
        self.error(line, &format!("unknown setting {}", quoted(key)), &fix)
    }

    fn wrong_type(&self, line: u64, key: &str) -> ConfigError {
        let is_list = serde_json::from_value::<Settings>(json!({key: []})).is_ok();
        if is_list {
            let fix = format!("write {key}: [\"VALUE\"], or an item a line, each after a dash");
            self.error(line, &format!("{key} is a list of texts"), &fix)
        } else {
            let fix = format!("write {key}: VALUE");
            self.error(line, &format!("{key} is a single text"), &fix)
        }
    }

    fn invalid(&self, error: &Error) -> ConfigError {
        let line = yaml::error_line(self.text, error);
        if yaml::is_over_budget(error) {
            return self.error(
                line,
                yaml::OVER_BUDGET,
                "write only the settings that you need",
            );
        }
        let message = error.render_with_formatter(&UserMessageFormatter);
        // Strip the YAML parser's "at line ..." suffix, because `ConfigError` already shows the
        // line.
        let message = message.split(" at line ").next().unwrap_or_default();
        // Suggest quotes for an IPv6 address: YAML reads a bare `[::1]:7445` as the start of a
        // list.
        let mut lines = (1..).zip(self.text.lines());
        let fix = if lines.any(|(number, text)| line == number && text.contains("]:")) {
            "put quotes around an address in brackets, such as \"[::1]:7445\""
        } else {
            "write one setting a line, such as cluster: NAME"
        };
        self.error(line, &format!("not valid YAML: {message}"), fix)
    }

    fn error(&self, line: u64, problem: &str, fix: &str) -> ConfigError {
        ConfigError::new(format!("{}:{line}", self.path.display()), problem, fix)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read(text: &str) -> Result<Settings, String> {
        Settings::from_yaml(Path::new("p.yaml"), text.as_bytes()).map_err(|error| error.to_string())
    }

    fn rejected(text: &str) -> String {
        read(text).expect_err(text)
    }

    #[test]
    fn each_value_keeps_its_line() {
        let settings =
            read("# a comment\ncluster: prod\nseeds:\n  - a:1\n\n  - \"[::1]:2\"\n").unwrap();
        let seeds = [0, 1].map(|index| settings.origin("seeds").of_item(index).to_string());
        assert_eq!(seeds, ["p.yaml:4", "p.yaml:6"]);
        assert_eq!(settings.values("seeds"), ["a:1", "[::1]:2"]);
        assert_eq!(settings.origin("cluster").to_string(), "p.yaml:2");
    }

    #[test]
    fn a_scalar_is_taken_as_the_text_in_the_file() {
        for text in ["007", "no", "1.50", "1e999", ".inf", "0x1F"] {
            assert_eq!(read(&format!("node: {text}")).unwrap().node.unwrap(), text);
        }
    }

    #[test]
    fn an_empty_file_sets_nothing() {
        for text in ["", "{}", "---\n", "\n \n", "# only\n# comments", "\u{feff}"] {
            assert_eq!(read(text).unwrap(), Settings::default(), "{text:?}");
        }
    }

    #[test]
    fn an_empty_list_is_a_list() {
        assert_eq!(read("seeds: []\n").unwrap().seeds, Some(Vec::new()));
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
        assert!(rejected("colour: red\n").contains("known are admin, "));
    }

    #[test]
    fn a_flag_of_enable_is_not_taken_for_a_misspelt_setting() {
        assert!(rejected("pods: true\n").contains("`prismesh enable --pods`"));
        assert!(rejected("kubeconfig: /a\n").contains("`prismesh enable --kubeconfig`"));
    }

    #[test]
    fn a_wrong_type_is_rejected_with_what_the_setting_expects() {
        assert_eq!(
            rejected("cluster: [a]\n"),
            "p.yaml:1: cluster is a single text; write cluster: VALUE"
        );
        assert_eq!(
            rejected("\nseeds: a:1\n"),
            "p.yaml:2: seeds is a list of texts; write seeds: [\"VALUE\"], or an item a line, each after a dash"
        );
        assert_eq!(
            rejected("cluster: {a: b}\n"),
            "p.yaml:1: cluster is a single text; write cluster: VALUE"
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
        assert!(rejected("seeds:\n  - a:1\n\t- b:1\n").starts_with("p.yaml:3: "));
        assert!(rejected("cluster: team#1\u{a0}\n").contains("U+00A0"));
        assert!(rejected("cluster: \u{202a}prod\u{202c}\n").contains("U+202A"));
        assert!(rejected("node: b\n---\nca: d\n").contains("not valid YAML"));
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
        let error =
            Settings::from_yaml(Path::new("p.yaml"), b"cluster: a\nnode: \xff\n").unwrap_err();
        assert!(
            error.to_string().starts_with("p.yaml:2: not UTF-8"),
            "{error}"
        );
    }

    #[test]
    fn a_byte_order_mark_says_how_the_file_is_encoded() {
        let utf_16 = "\u{feff}cluster: é\r\n"
            .encode_utf16()
            .flat_map(u16::to_le_bytes);
        for file in [utf_16.collect(), Vec::from("\u{feff}cluster: é\n")] {
            let settings = Settings::from_yaml(Path::new("p.yaml"), &file).unwrap();
            assert_eq!(settings.cluster.unwrap(), "é");
        }
    }

    #[test]
    fn an_invisible_character_is_named_unless_it_is_escaped() {
        for (text, name) in [
            ("cluster: prod\u{a0}", "no-break space (U+00A0)"),
            ("cluster:\u{a0}prod", "U+00A0"),
            ("cluster: '\u{200b}prod'", "U+200B"),
            ("\u{2003}cluster: prod", "U+2003"),
        ] {
            let error = rejected(&format!("#\u{a0}\n{text}"));
            assert!(
                error.starts_with("p.yaml:2: ") && error.contains(name),
                "{error}"
            );
        }
        let stored = Settings::from_yaml(AGENT_FILE.as_ref(), "cluster: a\u{a0}".as_bytes());
        for settings in [read(r#"cluster: "a\u00a0""#).unwrap(), stored.unwrap()] {
            assert_eq!(settings.cluster.unwrap(), "a\u{a0}");
        }
    }

    #[test]
    fn a_space_at_an_end_of_a_free_text_is_named_unless_it_is_escaped() {
        for text in [
            r#"cluster: "prod ""#,
            "cluster: ' prod'",
            "state-dir: '/srv/a '",
        ] {
            let error = rejected(&format!("node: a\n{text}"));
            assert!(
                error.starts_with("p.yaml:2: ") && error.contains("a space"),
                "{error}"
            );
        }
        assert_eq!(
            read("cluster: my prod ").unwrap().cluster.unwrap(),
            "my prod"
        );
        let stored = Settings::from_yaml(AGENT_FILE.as_ref(), br#"cluster: "a ""#).unwrap();
        for text in [r#"cluster: "a\u0020""#, &stored.to_commented_yaml()] {
            assert_eq!(read(text).unwrap().cluster.unwrap(), "a ");
        }
    }

    #[test]
    fn aliases_may_not_make_a_file_much_larger() {
        let repeated = |bytes: usize, count: usize| {
            format!("seeds: [&a {}{}]", "x".repeat(bytes), ", *a".repeat(count))
        };
        assert_eq!(read(&repeated(1_000, 90)).unwrap().seeds.unwrap().len(), 91);
        let error = read(&repeated(100_000, 90)).map(drop).unwrap_err();
        assert!(error.contains("aliases"), "{error}");
    }

    #[test]
    fn the_schema_of_the_chart_has_each_setting_with_its_shape() {
        let schema = include_str!("../../docs/deploy/chart/values.schema.json");
        let config = &serde_json::from_str::<Value>(schema).unwrap()["properties"]["config"];
        assert_eq!(config["additionalProperties"], false);
        let properties = config["properties"].as_object().unwrap();
        assert_eq!(Vec::from_iter(properties.keys().cloned()), Settings::keys());
        // `false` marks the settings that the chart writes itself.
        for (key, property) in properties
            .iter()
            .filter(|(_, property)| **property != false)
        {
            let is_list = serde_json::from_value::<Settings>(json!({key: []})).is_ok();
            assert_eq!(property["type"] == "array", is_list, "{key}");
        }
    }

    #[test]
    fn an_alias_bomb_ends_in_an_error() {
        let mut text = String::from("seeds:\n- &a0 [x, x]\n");
        for depth in 0..40 {
            text += &format!("- &a{} [*a{depth}, *a{depth}]\n", depth + 1);
        }
        rejected(&text);
    }

    #[test]
    fn deep_nesting_ends_in_an_error() {
        for open in ["[", "{a: ", "- ", "? "] {
            rejected(&format!("seeds:\n  {}", open.repeat(50_000)));
        }
    }

    proptest! {
        #![proptest_config(crate::proptest_config())]

        #[test]
        fn a_printed_configuration_reads_back_the_same(
            node in ".{1,40}", log in "null|~|true|0x1|[a-z:#' -]{1,20}", seeds in proptest::collection::vec(".{0,30}", 0..4)
        ) {
            let settings = Settings { node: Some(node), log_level: Some(log), seeds: Some(seeds), ..Settings::default() };
            prop_assert_eq!(settings.to_yaml().lines().count(), 3);
            for printed in [settings.to_yaml(), settings.to_commented_yaml()] {
                prop_assert_eq!(read(&printed).map(|again| again.to_map()), Ok(settings.to_map()), "{}", printed);
            }
        }

        #[test]
        fn no_bytes_make_it_panic(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
            let _ = Settings::from_yaml(Path::new("p"), &bytes);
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
