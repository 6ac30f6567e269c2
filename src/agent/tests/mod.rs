//! Tests that the dashboard and the alert rules use only metrics that the agent exports.

use std::collections::BTreeSet;
use std::fs;

use serde_json::Value;

use super::reporting::metrics::tests::{agent, scrape};
use crate::support::metrics::Family;

const DASHBOARD: &str = "docs/deploy/chart/files/dashboard.json";
const RULES: &str = "docs/deploy/chart/files/rules.yaml";

#[tokio::test]
async fn the_dashboard_names_only_existing_metrics_labels_and_values() {
    let families = scrape(&agent().await).await.families;
    let file: Value = serde_json::from_slice(&fs::read(DASHBOARD).unwrap()).unwrap();
    for panel in file["panels"].as_array().unwrap() {
        for target in panel["targets"].as_array().unwrap() {
            let query = target["expr"].as_str().unwrap();
            check_query(query, &families);
            assert!(query.contains(r#"cluster="$cluster""#), "{query}");
        }
    }
}

#[tokio::test]
async fn alert_rules_name_only_existing_metrics_labels_and_values() {
    let families = scrape(&agent().await).await.families;
    let file: Value = serde_saphyr::from_str(&fs::read_to_string(RULES).unwrap()).unwrap();
    for rule in file["groups"][0]["rules"].as_array().unwrap() {
        let query = rule["expr"].as_str().unwrap();
        if !query.starts_with("up{") {
            check_query(query, &families);
        }
    }
}

/// Asserts that a query names one exported metric, and otherwise only that metric's labels, their
/// values and a few known keywords.
fn check_query(query: &str, families: &[Family]) {
    let mut words: BTreeSet<&str> = query
        .split(|character: char| !character.is_alphanumeric() && character != '_')
        .filter(|word| word.starts_with(char::is_alphabetic))
        .collect();
    let family = families
        .iter()
        .find(|family| words.remove(family.name))
        .expect(query);
    let mut known = BTreeSet::from([
        "avg",
        "avg_over_time",
        "bool",
        "changes",
        "count_over_time",
        "prismesh",
        "by",
        "cluster",
        "group_left",
        "on",
        "increase",
        "instance",
        "job",
        "max",
        "min",
        "rate",
        "sum",
        "load_balancer",
    ]);
    known.extend(&family.labels);
    for (values, _) in &family.series {
        known.extend(values.iter().map(String::as_str));
    }
    assert!(words.is_subset(&known), "{query}");
}
