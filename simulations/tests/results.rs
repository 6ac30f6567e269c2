//! Results of the simulator as files: sweeps, reports, comparisons and baselines.

use std::path::Path;
use std::process::{Command, Output};

use serde_json::{Value, json};

/// Two scenarios, one of which kills an apiserver.
const SCENARIOS: [&str; 2] = ["no-faults", "apiserver-crashes"];

fn simulations(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_simulations")).args(arguments).output().expect("it starts")
}

#[track_caller]
fn run(arguments: &[&str], code: i32) -> String {
    let output = simulations(arguments);
    let printed = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {printed}");
    printed
}

/// Sweeps both scenarios with two seeds in their smallest clusters.
fn sweep(more: &[&str], code: i32) -> String {
    let mut arguments = vec!["sweep", "--seeds", "2", "--smallest", "--only"];
    arguments.extend(SCENARIOS);
    arguments.extend(more);
    run(&arguments, code)
}

fn read(path: &Path) -> Value {
    serde_json::from_slice(&std::fs::read(path).expect("it is there")).expect("JSON")
}

fn write(path: &Path, value: &Value) {
    std::fs::write(path, value.to_string()).expect("written");
}

#[test]
fn a_sweep_can_be_compared_and_checked_against_a_baseline() {
    let dir = tempfile::tempdir().expect("a directory");
    let at = |name: &str| dir.path().join(name);
    let text = |name: &str| at(name).to_str().expect("a path").to_owned();
    sweep(&["--out", &text(""), "--write-baseline", &text("baseline.json")], 0);

    run(&["compare", &text("results.json"), &text("results.json")], 0);
    let mut worse = read(&at("results.json"));
    for outcome in worse["outcomes"].as_array_mut().expect("runs") {
        outcome["figures"]["first_byte_p50_ms"] = json!(4_000.0);
    }
    write(&at("worse.json"), &worse);
    let printed = run(&["compare", &text("results.json"), &text("worse.json")], 1);
    assert!(printed.contains("first byte p50 (ms)") && printed.contains("WORSE"), "{printed}");
    run(&["compare", &text("worse.json"), &text("results.json")], 0);
    run(&["compare", &text("results.json"), &text("baseline.json")], 2);

    let printed = sweep(&["--baseline", &text("baseline.json")], 0);
    assert!(printed.contains("not worse than the baseline in 2 scenarios"), "{printed}");
    let mut better = read(&at("baseline.json"));
    better["scenarios"]["no-faults"]["figures"]["engine_steps_per_s"] = json!({"p50": 1.0, "max": 1.0});
    better["scenarios"].as_object_mut().expect("scenarios").remove("apiserver-crashes");
    write(&at("better.json"), &better);
    let printed = sweep(&["--baseline", &text("better.json")], 1);
    assert!(printed.contains("no-faults: engine steps per second, p50"), "{printed}");
    assert!(printed.contains("apiserver-crashes is not in the baseline"), "{printed}");
    write(&at("other.json"), &json!({"seeds": [7], "smallest": true, "scenarios": {}}));
    sweep(&["--baseline", &text("other.json")], 2);
}

/// A plan from a file: one apiserver hangs.
const PLAN: &str = "
cluster:
  nodes:
    - {control-plane: true, count: 2}
    - {count: 2}
steps:
  - {at: 6s, lasts: 3s, apiserver: {of: cp-1, mode: hung}}
lasts: 12s
";

#[test]
fn results_of_two_cluster_files_can_be_compared() {
    let dir = tempfile::tempdir().expect("a directory");
    let text = |name: &str| dir.path().join(name).to_str().expect("a path").to_owned();
    std::fs::write(text("as-it-is.yaml"), PLAN).expect("written");
    let crashes = PLAN.replace("hung", "refusing");
    std::fs::write(text("as-it-could-be.yaml"), crashes).expect("written");
    for (name, out) in [("as-it-is.yaml", "a"), ("as-it-could-be.yaml", "b")] {
        let printed = run(&["sweep", "--cluster", &text(name), "--seeds", "2", "--out", &text(out)], 0);
        assert!(printed.contains("2 runs") && printed.contains("none failed"), "{printed}");
    }
    let printed = simulations(&["compare", &text("a/results.json"), &text("b/results.json")]);
    let printed = String::from_utf8_lossy(&printed.stdout).into_owned();
    assert!(printed.contains("2 runs on both sides"), "{printed}");
    let (one, other) = (text("one.json"), text("other.json"));
    run(&["run", "--cluster", &text("as-it-is.yaml"), "--json", &one], 0);
    run(&["run", "--cluster", &text("as-it-could-be.yaml"), "--json", &other], 0);
    let printed = simulations(&["compare", &one, &other]);
    assert!(String::from_utf8_lossy(&printed.stdout).contains("1 run on both sides"));
    run(&["compare", &one, &text("a/results.json")], 0);
    run(&["sweep", "--cluster", &text("no-such.yaml")], 2);
}

#[test]
#[cfg_attr(not(feature = "report"), ignore = "needs --features report")]
fn a_page_shows_the_runs_of_a_sweep_and_no_empty_sections() {
    let dir = tempfile::tempdir().expect("a directory");
    let text = |name: &str| dir.path().join(name).to_str().expect("a path").to_owned();
    sweep(&["--out", &text("")], 0);
    run(&["report", &text("results.json"), "--out", &text("report.html")], 0);
    let page = std::fs::read_to_string(text("report.html")).expect("a page");
    check_page(&page);
    assert!(!page.contains("id=\"growth\"") && !page.contains("id=\"mutators\""));
    run(&["report", &text("report.html")], 2);
}

#[test]
#[cfg_attr(not(feature = "report"), ignore = "needs --features report")]
fn a_page_opens_a_single_scenario_and_names_where_connections_failed() {
    let dir = tempfile::tempdir().expect("a directory");
    let text = |name: &str| dir.path().join(name).to_str().expect("a path").to_owned();
    run(&["run", "--cluster", "../docs/simulations/three-zones.yaml", "--json", &text("run.json")], 0);
    run(&["report", &text("run.json"), "--out", &text("page.html")], 0);
    let page = std::fs::read_to_string(text("page.html")).expect("a page");
    assert!(page.contains("id=\"scenario-three-zones\" open") && page.contains(": west-1 (") && !page.contains("(3/n)"));
}

#[test]
#[cfg_attr(not(feature = "report"), ignore = "needs --features report")]
fn a_page_has_the_command_of_a_failed_run_and_separates_baselines() {
    let dir = tempfile::tempdir().expect("a directory");
    let text = |name: &str| dir.path().join(name).to_str().expect("a path").to_owned();
    let (failed, page) = (text("failed.json"), text("page.html"));
    run(&["run", "no-faults", "--smallest", "--seed", "3", "--mutator", "one-connection", "--json", &failed], 1);
    run(&["report", &failed, "--out", &page], 0);
    let printed = std::fs::read_to_string(&page).expect("a page");
    assert!(printed.contains("-- run no-faults --seed 3 --smallest --mutator one-connection</pre>"));

    let others = text("others.json");
    run(&["run", "no-faults", "--smallest", "--baselines", "--json", &others], 0);
    assert_eq!(read(Path::new(&others))["baselines"].as_array().map(Vec::len), Some(2));
    let balancer = text("balancer.json");
    run(&["run", "no-faults", "--smallest", "--forwarder", "balancer", "--json", &balancer], 0);
    run(&["report", &balancer, "--out", &page], 0);
    let printed = std::fs::read_to_string(&page).expect("a page");
    assert!(!printed.contains("p class=\"state") && printed.contains("the load balancer alone"));
}

#[test]
fn invalid_arguments_are_rejected_before_any_run() {
    let dir = tempfile::tempdir().expect("a directory");
    let baseline = dir.path().join("baseline.json");
    write(&baseline, &json!({"seeds": [7], "smallest": false, "scenarios": {}}));
    let printed = run(&["sweep", "--baseline", baseline.to_str().expect("a path")], 2);
    assert!(printed.contains("the baseline has seeds"), "{printed}");
    run(&["priors", "--seeds", "0"], 2);
    let printed = run(&["run", "no-faults", "--smallest", "--timeout", "0"], 1);
    assert!(printed.contains("not finished after 0 s") && printed.contains("repeat:"), "{printed}");
}

/// The page has each scenario, what was not exercised, and valid data, and it loads nothing.
fn check_page(page: &str) {
    for name in SCENARIOS {
        assert!(page.contains(&format!("id=\"scenario-{name}\"")), "{name} is missing");
    }
    assert!(page.contains("not exercised") && page.contains("Not exercised by any of these runs"));
    assert!(page.contains("<svg") && page.contains("bandwidth"));
    for fetched in ["http://", "https://", "src=", "@import", "url("] {
        assert!(!page.contains(fetched), "the page has {fetched}");
    }
    let after = page.split_once("<script type=\"application/json\" id=\"results\">").expect("data").1;
    let data: Value = serde_json::from_str(after.split_once("</script>").expect("an end").0).expect("JSON");
    assert_eq!(data["runs"].as_array().map(Vec::len), Some(4));
    assert_eq!(data["scenarios"][0]["runs"], 2);
}
