//! Values as text, before they are parsed, each with its origin.
//!
//! Each source is one [`Layer`]: defaults, file, environment, flags. A higher layer replaces a
//! lower layer setting by setting. Lists are replaced as a whole, so that a list in the file and a
//! list on the command line are never mixed.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use super::error::{ConfigError, InvalidValue};
use super::setting::Setting;

/// Where a value comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    Default,
    File {
        path: Arc<Path>,
        /// The line, from 1.
        line: u64,
    },
    /// The environment variable of this setting.
    Environment(Setting),
    /// The flag of this setting.
    Flag(Setting),
}

impl Origin {
    /// An error in a value of `setting` that comes from here.
    pub(super) fn error(&self, setting: Setting, invalid: InvalidValue) -> ConfigError {
        let place = match self {
            Origin::Default | Origin::File { .. } => format!("{self}: {setting}"),
            Origin::Environment(_) | Origin::Flag(_) => self.to_string(),
        };
        ConfigError::new(place, invalid.problem, invalid.fix)
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Default => f.write_str("default"),
            Origin::File { path, line } => write!(f, "{}:{line}", path.display()),
            Origin::Environment(setting) => write!(f, "environment {}", setting.variable()),
            Origin::Flag(setting) => write!(f, "flag --{}", setting.about().flag),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    pub text: String,
    pub origin: Origin,
}

/// All values of a setting: one, or for a list any number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Where the setting was set. For a list in a file this is the line where the list begins.
    pub origin: Origin,
    pub values: Vec<Value>,
}

/// The settings of one source, or of several merged sources.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Layer {
    entries: BTreeMap<Setting, Entry>,
}

impl Layer {
    pub(super) fn insert(&mut self, setting: Setting, entry: Entry) {
        self.entries.insert(setting, entry);
    }

    /// Sets a setting to values that all have the same origin.
    pub fn set<T: Into<String>>(
        &mut self,
        setting: Setting,
        origin: &Origin,
        texts: impl IntoIterator<Item = T>,
    ) {
        let values = texts
            .into_iter()
            .map(|text| Value {
                text: text.into(),
                origin: origin.clone(),
            })
            .collect();
        self.insert(
            setting,
            Entry {
                origin: origin.clone(),
                values,
            },
        );
    }

    pub fn get(&self, setting: Setting) -> Option<&Entry> {
        self.entries.get(&setting)
    }

    /// The values of a setting; none if it is not set.
    pub fn values(&self, setting: Setting) -> &[Value] {
        self.get(setting).map_or(&[], |entry| &entry.values)
    }

    /// The text of a setting that has at most one value.
    pub fn text(&self, setting: Setting) -> Option<&str> {
        self.values(setting).last().map(|value| value.text.as_str())
    }

    /// Whether a setting was set by the user, not by the defaults.
    pub fn is_explicit(&self, setting: Setting) -> bool {
        self.get(setting)
            .is_some_and(|entry| entry.origin != Origin::Default)
    }

    /// An error in the value of a setting, at the place where it was set.
    pub fn error(
        &self,
        setting: Setting,
        problem: impl Into<String>,
        fix: impl Into<String>,
    ) -> ConfigError {
        let invalid = InvalidValue::new(problem, fix);
        self.get(setting)
            .map_or(&Origin::Default, |entry| &entry.origin)
            .error(setting, invalid)
    }

    /// Each setting whose values differ in `new`, with its old and its new values.
    pub(crate) fn changes(&self, new: &Layer) -> Vec<(Setting, String, String)> {
        let text = |layer: &Layer, setting| {
            layer
                .values(setting)
                .iter()
                .map(|value| &*value.text)
                .collect::<Vec<_>>()
                .join(" ")
        };
        let all = Setting::ALL
            .into_iter()
            .map(|setting| (setting, text(self, setting), text(new, setting)));
        all.filter(|(_, old, new)| old != new).collect()
    }

    /// This layer with a higher one on top.
    #[must_use]
    pub(crate) fn overlay(mut self, higher: Layer) -> Layer {
        self.entries.extend(higher.entries);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_higher_layer_replaces_a_list_as_a_whole_and_keeps_other_settings() {
        let mut low = Layer::default();
        low.set(Setting::Seeds, &Origin::Default, ["a:1", "b:2"]);
        low.set(Setting::LogLevel, &Origin::Default, ["info"]);
        let mut high = Layer::default();
        high.set(Setting::Seeds, &Origin::Flag(Setting::Seeds), ["c:3"]);
        let merged = low.overlay(high);
        let texts = |setting| {
            merged
                .values(setting)
                .iter()
                .map(|value| value.text.as_str())
                .collect::<Vec<_>>()
        };
        assert_eq!(texts(Setting::Seeds), ["c:3"]);
        assert_eq!(texts(Setting::LogLevel), ["info"]);
    }
}
