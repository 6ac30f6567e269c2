//! The simulator as a program: one process per run.

mod gossip;
mod support;

use serde_json::{Value, json};

use support::{read, simulate, simulate_in, with_plan, write};

/// Fifty nodes for some seconds, so that differences between two runs would show.
const FIFTY: &str = "
cluster:
  zones: [[2, 6], [6, 2]]
  nodes:
    - {control-plane: true, count: 3, zone: 0}
    - {count: 24, zone: 0}
    - {count: 23, zone: 1}
  stagger: 1s
steps:
  - at: 6s
    apiserver: {of: cp-1, mode: refusing}
lasts: 9s
";

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in: {text}");
    }
}

fn hash_in(text: &str) -> &str {
    let hash = text
        .split("hash ")
        .nth(1)
        .and_then(|rest| rest.split_whitespace().next());
    hash.unwrap_or_else(|| panic!("no hash in: {text}"))
}

#[test]
fn a_run_depends_only_on_its_seed() {
    let dir = with_plan(FIFTY);
    let [first, again, other] = [1, 1, 2]
        .map(|seed| simulate_in(&dir, &format!("run --cluster plan.yaml --seed {seed}"), 0));
    assert_eq!(hash_in(&first), hash_in(&again));
    assert_ne!(hash_in(&first), hash_in(&other));
}

/// One scenario of each subject. `.ci/run simulations` plays all of them, in an optimised build.
const SCENARIOS: [&str; 10] = [
    "no-faults",
    "apiserver-crashes",
    "apiserver-hangs",
    "balancer-drops",
    "partition-gossip-only",
    "core-restarts-in-turn",
    "certificate-expired",
    "node-restarts",
    "removed-and-replayed",
    "growth-5-core-restarts",
];

#[test]
fn a_scenario_of_each_subject_passes_in_its_smallest_cluster() {
    simulate(
        &format!(
            "sweep --seeds 1 --smallest --timeout 600 --only {}",
            SCENARIOS.join(" ")
        ),
        0,
    );
}

#[test]
fn a_run_that_fails_prints_the_command_that_repeats_it() {
    let first = simulate(
        "run no-faults --smallest --seed 3 --mutator one-connection",
        1,
    );
    assert_contains(&first, &["invariant 1, no needless error"]);
    let again = first
        .split("repeat:")
        .nth(1)
        .and_then(|rest| rest.split(" -- ").nth(1))
        .expect("a command");
    assert_eq!(hash_in(&simulate(again, 1)), hash_in(&first));
}

#[test]
fn a_run_that_exceeds_its_timeout_has_failed() {
    for arguments in [
        "sweep --only no-faults --seeds 1 --timeout 0",
        "run no-faults --timeout 0",
    ] {
        assert_contains(
            &simulate(arguments, 1),
            &["not finished after 0 s", "repeat:"],
        );
    }
}

#[test]
fn a_node_can_be_explained_at_any_time() {
    assert_contains(
        &simulate("explain no-faults --smallest --node worker-1 --at 20s", 0),
        &["ready"],
    );
    simulate("explain no-faults --smallest --node nobody --at 20s", 2);
}

#[test]
fn a_sweep_is_checked_against_a_baseline() {
    let dir = with_plan("");
    // Any two scenarios would do. Each runs six times, so these are two cheap ones.
    let sweep = |more: &str, code| {
        simulate_in(
            &dir,
            &format!("sweep --seeds 2 --smallest --only no-faults nothing-known-at-first {more}"),
            code,
        )
    };
    sweep("--write-baseline baseline.json", 0);
    assert_contains(
        &sweep("--baseline baseline.json", 0),
        &["not worse than the baseline in 2 scenarios"],
    );

    let mut better: Value = serde_json::from_str(&read(&dir, "baseline.json")).expect("JSON");
    better["scenarios"]["no-faults"]["figures"]["engine_steps_per_s"] =
        json!({"p50": 1.0, "max": 1.0});
    better["scenarios"]
        .as_object_mut()
        .expect("scenarios")
        .remove("nothing-known-at-first");
    write(&dir, "better.json", &better.to_string());
    let expected = [
        "no-faults: engine_steps_per_s, p50",
        "nothing-known-at-first is not in the baseline",
    ];
    assert_contains(&sweep("--baseline better.json", 1), &expected);

    write(
        &dir,
        "other.json",
        r#"{"seeds": [7], "smallest": true, "scenarios": {}}"#,
    );
    assert_contains(
        &sweep("--baseline other.json", 2),
        &["the baseline has seeds"],
    );
}

/// One of two apiservers hangs. Its node's name is HTML.
const HANG: &str = "
cluster:
  nodes:
    - {control-plane: true, name: '<b>&', config: 'node: cp-1'}
    - {control-plane: true}
    - {count: 2}
steps:
  - {at: 6s, lasts: 3s, apiserver: {of: '<b>&', mode: hung}}
lasts: 12s
";

#[test]
fn a_cluster_file_runs_with_several_seeds_and_without_prismesh() {
    let dir = with_plan(HANG);
    assert_contains(
        &simulate_in(&dir, "sweep --cluster plan.yaml --seeds 2", 0),
        &["2 runs", "none failed"],
    );
    let printed = simulate_in(&dir, "run --cluster plan.yaml --baselines", 0);
    for forwarder in ["prismesh ", "balancer ", "kubeprism-model "] {
        assert!(
            printed
                .lines()
                .any(|line| line.starts_with(forwarder) && line.contains(" ms")),
            "{printed}"
        );
    }
}

#[test]
fn the_page_shows_faults_and_failures_and_escapes_names() {
    let dir = with_plan(HANG);
    simulate_in(
        &dir,
        "run --cluster plan.yaml --expect connections<=0 --html page.html",
        1,
    );
    let page = read(&dir, "page.html");
    assert_contains(
        &page,
        &[
            "apiserver of &lt;b&gt;&amp; hangs",
            "expected connections&lt;=0",
            "class=suspect d='M",
            "-- run --seed 1",
        ],
    );
    for forbidden in ["<b>&", "://", "src=", "@import", "url(", "<script"] {
        assert!(!page.contains(forbidden), "the page has {forbidden}");
    }
}

/// The only apiserver is down for a while, so clients wait. Two other faults have no effect on
/// that.
const TOO_MUCH: &str = "
cluster:
  nodes:
    - {control-plane: true}
    - {count: 3}
  fresh-every: 1s
steps:
  - {at: 5s, lasts: 2s, latency: {of: worker-1, ms: 5}}
  - {at: 6s, lasts: 12s, apiserver: {of: cp-1, mode: refusing}}
  - {at: 7s, lasts: 2s, clock-jump: {of: worker-2, by: 5000}}
lasts: 20s
";

#[test]
fn shrink_removes_faults_that_are_not_needed_for_the_failure() {
    let dir = with_plan(TOO_MUCH);
    simulate_in(
        &dir,
        "shrink --cluster plan.yaml --expect first_byte_slowest_ms<=3000 --out small.yaml",
        0,
    );
    let text = read(&dir, "small.yaml");
    assert!(
        text.contains("refusing") && !text.contains("latency") && !text.contains("clock-jump"),
        "{text}"
    );
}

#[test]
fn an_unknown_scenario_or_file_is_a_usage_error() {
    for arguments in [
        "run no-such-scenario",
        "run --cluster no-such.yaml",
        "sweep --cluster no-such.yaml",
    ] {
        simulate(arguments, 2);
    }
}
