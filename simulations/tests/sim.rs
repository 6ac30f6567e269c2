//! The simulator as a program: one process per run.

use std::path::Path;
use std::process::{Command, Output};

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

fn simulations(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_simulations")).args(arguments).output().expect("it starts")
}

fn printed(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

fn hash(plan: &Path, seed: &str) -> String {
    hash_in(&printed(&simulations(&["run", "--cluster", plan.to_str().expect("a path"), "--seed", seed])))
}

fn hash_in(text: &str) -> String {
    let hash = text.split("hash ").nth(1).and_then(|rest| rest.split_whitespace().next());
    hash.unwrap_or_else(|| panic!("no hash in: {text}")).to_owned()
}

#[test]
fn a_run_depends_only_on_its_seed() {
    let dir = tempfile::tempdir().expect("a directory");
    let plan = dir.path().join("fifty.yaml");
    std::fs::write(&plan, FIFTY).expect("written");
    let first = hash(&plan, "1");
    assert_eq!(first, hash(&plan, "1"), "a run is a function of its seed");
    assert_ne!(first, hash(&plan, "2"));
}

/// One scenario of each subject. `.ci/run simulations` plays all of them, in an optimised build.
const SCENARIOS: [&str; 9] = [
    "no-faults",
    "apiserver-crashes",
    "apiserver-hangs",
    "balancer-drops",
    "partition-gossip-only",
    "core-restarts-in-turn",
    "certificate-expired",
    "node-restarts",
    "hostile-forges-endpoint",
];

#[test]
fn a_scenario_of_each_subject_passes_in_its_smallest_cluster() {
    let mut args = vec!["sweep", "--seeds", "1", "--smallest", "--timeout", "600", "--only"];
    args.extend(SCENARIOS);
    let output = simulations(&args);
    assert!(output.status.success(), "{}", printed(&output));
}

#[test]
fn a_run_that_fails_prints_the_command_that_repeats_it() {
    let first = simulations(&["run", "no-faults", "--smallest", "--seed", "3", "--mutator", "one-connection"]);
    let text = printed(&first);
    assert_eq!(first.status.code(), Some(1), "{text}");
    assert!(text.contains("invariant 1, no needless error"), "{text}");
    let again = text.split("repeat:").nth(1).and_then(|rest| rest.split(" -- ").nth(1)).expect("a command");
    let words: Vec<&str> = again.split_whitespace().collect();
    let second = simulations(&words);
    assert_eq!((second.status.code(), hash_in(&printed(&second))), (Some(1), hash_in(&text)));
}

#[test]
fn a_run_that_exceeds_its_timeout_has_failed() {
    let output = simulations(&["sweep", "--only", "no-faults", "--seeds", "1", "--timeout", "0"]);
    assert_eq!(output.status.code(), Some(1), "{}", printed(&output));
    assert!(printed(&output).contains("not finished after 0 s"), "{}", printed(&output));
}

#[test]
fn a_recorded_event_log_can_be_replayed() {
    let dir = tempfile::tempdir().expect("a directory");
    let logs = dir.path().to_str().expect("a path");
    let output = simulations(&["run", "apiserver-crashes", "--smallest", "--record", logs]);
    assert!(output.status.success(), "{}", printed(&output));
    let mut files: Vec<_> = std::fs::read_dir(dir.path()).expect("there").map(|it| it.expect("an entry").path()).collect();
    files.sort();
    let file = files.first().expect("a log a node").to_str().expect("a path");
    let output = simulations(&["replay", file]);
    assert!(output.status.success(), "{}", printed(&output));

    let text = std::fs::read_to_string(file).expect("text");
    std::fs::write(file, text.replace("\"state\":\"ready\"", "\"state\":\"draining\"")).expect("written");
    let output = simulations(&["replay", file]);
    assert!(!output.status.success(), "the engine does not make the changed decision: {}", printed(&output));
}

#[test]
fn a_node_can_be_explained_at_any_time() {
    let output = simulations(&["explain", "no-faults", "--smallest", "--node", "worker-1", "--at", "20s"]);
    assert!(output.status.success(), "{}", printed(&output));
    assert!(printed(&output).contains("ready"), "{}", printed(&output));
    let output = simulations(&["explain", "no-faults", "--smallest", "--node", "nobody", "--at", "20s"]);
    assert_eq!(output.status.code(), Some(2), "{}", printed(&output));
}

/// The only apiserver is down for a while, so clients wait. Two other faults have no effect on that.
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
    let dir = tempfile::tempdir().expect("a directory");
    let (plan, small) = (dir.path().join("plan.yaml"), dir.path().join("small.yaml"));
    std::fs::write(&plan, TOO_MUCH).expect("written");
    let (plan, small) = (plan.to_str().expect("a path"), small.to_str().expect("a path"));
    let output = simulations(&["shrink", "--cluster", plan, "--expect", "first_byte_slowest_ms<=3000", "--out", small]);
    assert!(output.status.success(), "{}", printed(&output));
    let text = std::fs::read_to_string(small).expect("written");
    assert!(text.contains("refusing") && !text.contains("latency") && !text.contains("clock-jump"), "{text}");
}

#[test]
fn an_unknown_scenario_or_file_is_a_usage_error() {
    for arguments in [&["run", "no-such-scenario"][..], &["run", "--cluster", "/no/such/file.yaml"]] {
        let output = simulations(arguments);
        assert_eq!(output.status.code(), Some(2), "{}", printed(&output));
    }
}
