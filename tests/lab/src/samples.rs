//! The files in `tests/samples`, which releases have written or accepted.

use std::fs;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

const FIRST_RELEASE: &str = "0.1.0-rc.1";

/// The directories of the samples, one for each release. Those of the first release come first, so
/// that a test can name their values.
pub fn releases() -> Vec<PathBuf> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../samples");
    let entries = directory.read_dir().expect("the samples exist").flatten();
    let mut releases: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    releases.retain(|path| path.is_dir());
    releases.sort_by_key(|path| (!path.ends_with(FIRST_RELEASE), path.clone()));
    assert!(releases[0].ends_with(FIRST_RELEASE));
    releases
}

/// The text of the sample `name` in each release that has it.
pub fn texts(name: &str) -> Vec<String> {
    let paths = releases().into_iter().map(|release| release.join(name));
    let read = |path: PathBuf| {
        fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
    };
    let texts: Vec<String> = paths.filter(|path| path.exists()).map(read).collect();
    assert!(!texts.is_empty(), "no release has {name}");
    texts
}

/// Reads each JSON value in the sample `name` of each release as a `T`, and checks that writing it
/// again [keeps](assert_keeps) everything. Returns the values.
#[track_caller]
pub fn round_trip<T: DeserializeOwned + Serialize>(name: &str) -> Vec<T> {
    let mut all = Vec::new();
    for text in texts(name) {
        for sample in serde_json::Deserializer::from_str(&text).into_iter::<Value>() {
            let sample = sample.expect("a sample is JSON").to_string();
            let read = serde_json::from_str(&sample);
            let read: T = read.unwrap_or_else(|error| panic!("{name}: {error} in {sample}"));
            assert_keeps(&sample, &read);
            all.push(read);
        }
    }
    assert!(!all.is_empty(), "{name} is empty");
    all
}

/// Panics unless `written` has each field of the JSON `sample`, with the same value. It may have more
/// fields, which a released reader ignores.
#[track_caller]
pub fn assert_keeps(sample: &str, written: &impl Serialize) {
    let sample: Value = serde_json::from_str(sample).expect("a sample is JSON");
    let written = serde_json::to_value(written).expect("a value can be written");
    assert_eq!(fields_of(&sample, written), sample);
}

/// Removes the fields that `sample` lacks from `value`, at any depth.
fn fields_of(sample: &Value, value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            let known = fields.into_iter().filter_map(|(name, field)| {
                let field = fields_of(sample.get(&name)?, field);
                Some((name, field))
            });
            Value::Object(known.collect())
        }
        Value::Array(items) => {
            let items = items.into_iter().enumerate();
            items
                .map(|(index, item)| fields_of(&sample[index], item))
                .collect()
        }
        scalar => scalar,
    }
}
