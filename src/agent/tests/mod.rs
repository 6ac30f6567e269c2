//! The dashboard and the alert rules fit the metrics that an agent exports.

use std::collections::BTreeSet;
use std::fs;

use serde_json::{Value, json};

use super::metrics::tests::{agent, scrape};
use crate::support::metrics::{Family, Kind};

const DASHBOARD: &str = "docs/deploy/chart/files/dashboard.json";
const RULES: &str = "docs/deploy/chart/files/rules.yaml";

/// The title of each row, and how the names of its metrics begin. A metric is in the first row that
/// fits.
const ROWS: [(&str, &[&str]); 6] = [
    (
        "Overview",
        &[
            "prismesh_ready",
            "prismesh_redirect",
            "prismesh_upstream_state",
            "prismesh_upstream_connections",
            "prismesh_upstream_round_trip",
            "prismesh_client_rejections",
            "prismesh_gossip_isolated",
        ],
    ),
    (
        "Clients",
        &["prismesh_client", "prismesh_accept", "prismesh_looped"],
    ),
    ("Endpoints", &["prismesh_upstream"]),
    ("Gossip", &["prismesh_gossip", "prismesh_cluster"]),
    ("Agent", &["prismesh"]),
    ("Process", &["process"]),
];

#[tokio::test]
async fn the_dashboard_is_generated_from_the_metrics() {
    let expected = dashboard(scrape(&agent().await).await.families);
    if std::env::var_os("UPDATE_DASHBOARD").is_some() {
        fs::write(DASHBOARD, format!("{expected:#}\n")).unwrap();
    }
    let found: Value = serde_json::from_slice(&fs::read(DASHBOARD).unwrap()).unwrap();
    assert!(found == expected, "run this test with UPDATE_DASHBOARD=1");
}

#[tokio::test]
async fn alert_rules_name_only_existing_metrics_labels_and_values() {
    let families = scrape(&agent().await).await.families;
    let file: Value = serde_saphyr::from_str(&fs::read_to_string(RULES).unwrap()).unwrap();
    let expressions = file["groups"][0]["rules"]
        .as_array()
        .unwrap()
        .iter()
        .map(|rule| rule["expr"].as_str().unwrap());
    for expression in expressions.filter(|expression| !expression.starts_with("up{")) {
        let words =
            expression.split(|character: char| !character.is_alphanumeric() && character != '_');
        let mut words: BTreeSet<&str> = words
            .filter(|word| word.starts_with(char::is_alphabetic))
            .collect();
        let family = families
            .iter()
            .find(|family| words.remove(family.name))
            .expect(expression);
        let values = family
            .series
            .iter()
            .flat_map(|(values, _)| values)
            .map(String::as_str);
        let known = values
            .chain(family.labels.iter().copied())
            .chain(["increase", "min", "by", "time"])
            .collect();
        assert!(words.is_subset(&known), "{expression}");
    }
}

fn dashboard(mut families: Vec<Family>) -> Value {
    let (mut panels, mut y) = (Vec::new(), 0);
    for (title, prefixes) in ROWS {
        let own = families.extract_if(.., |family| {
            prefixes
                .iter()
                .any(|prefix| family.name.starts_with(prefix))
        });
        let mut own: Vec<Value> = own
            .enumerate()
            .map(|(place, family)| panel(&family, place % 3 * 8, y + 1 + place / 3 * 8))
            .collect();
        // Only the first row is open. Grafana expects the panels of a closed row inside it.
        let inside = if y == 0 {
            Vec::new()
        } else {
            std::mem::take(&mut own)
        };
        let position = json!({"x": 0, "y": y, "w": 24, "h": 1});
        panels.push(json!({"type": "row", "title": title, "collapsed": y > 0, "panels": inside, "gridPos": position}));
        y += 1 + own.len().div_ceil(3) * 8;
        panels.append(&mut own);
    }
    assert_eq!(families, []);
    let variable = |name: &str, all: Option<&str>| {
        json!({
            "name": name, "type": "query", "datasource": datasource(), "query": format!("label_values(prismesh_build_info, {name})"),
            "refresh": 2, "multi": true, "includeAll": true, "allValue": all, "current": {"text": "All", "value": "$__all"},
        })
    };
    let source = json!({"name": "datasource", "type": "datasource", "query": "prometheus"});
    json!({
        "uid": "prismesh", "title": "prismesh", "schemaVersion": 39, "refresh": "30s", "time": {"from": "now-3h", "to": "now"},
        "templating": {"list": [source, variable("job", None), variable("instance", Some(".*"))]}, "panels": panels,
    })
}

fn datasource() -> Value {
    json!({"type": "prometheus", "uid": "${datasource}"})
}

/// Each query combines the selected nodes, so that the number of lines does not grow with the
/// cluster.
fn panel(
    Family {
        name,
        kind,
        help,
        labels,
        ..
    }: &Family,
    x: usize,
    y: usize,
) -> Value {
    const NODES: &str = r#"{job=~"$job",instance=~"$instance"}"#;
    let labels: Vec<&str> = labels
        .iter()
        .copied()
        .filter(|label| *label != "source")
        .collect();
    let by = labels.join(", ");
    let has = |parts: &[&str]| parts.iter().any(|part| name.contains(part));
    let rate = |suffix| format!("rate({name}{suffix}{NODES}[$__rate_interval])");
    let unit = [("_bytes", "bytes"), ("_seconds", "s")]
        .into_iter()
        .find(|(part, _)| has(&[part]))
        .map_or("short", |(_, unit)| unit);
    let (query, how, unit) = match kind {
        Kind::Histogram => (
            format!(
                "histogram_quantile(0.99, sum by (le, {by}) ({}))",
                rate("_bucket")
            ),
            "99th percentile",
            unit,
        ),
        Kind::Counter => (format!("sum by ({by}) ({})", rate("")), "per second", unit),
        Kind::Gauge if has(&["_time"]) => (
            format!("1000 * min by ({by}) ({name}{NODES} > 0)"),
            "earliest",
            "dateTimeFromNow",
        ),
        Kind::Gauge if help.starts_with("1 ") || has(&["_info"]) => {
            (format!("sum by ({by}) ({name}{NODES})"), "nodes", unit)
        }
        Kind::Gauge if has(&["_client", "upstream_connections"]) => {
            (format!("sum by ({by}) ({name}{NODES})"), "total", unit)
        }
        Kind::Gauge => (format!("max by ({by}) ({name}{NODES})"), "maximum", unit),
    };
    let title = name
        .trim_start_matches("prismesh_")
        .trim_end_matches("_total")
        .replace('_', " ");
    let legend = labels
        .iter()
        .map(|label| format!("{{{{{label}}}}}"))
        .reduce(|all, one| format!("{all} {one}"));
    // Most combinations of two labels never occur.
    let query = if labels.len() > 1 {
        query + " > 0"
    } else {
        query
    };
    json!({
        "type": if how == "earliest" { "stat" } else { "timeseries" }, "title": format!("{title} ({how})"), "description": help,
        "datasource": datasource(), "gridPos": {"x": x, "y": y, "w": 8, "h": 8}, "fieldConfig": {"defaults": {"unit": unit}},
        "targets": [{"refId": "A", "expr": query, "legendFormat": legend.unwrap_or(title)}],
    })
}
