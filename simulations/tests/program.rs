//! The simulator as a program. These tests also check the promised times, in virtual time.

use std::process::Command;

const SCENARIOS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios");

/// Runs the simulator in the folder of the scenarios, and returns its exit code and its output.
fn simulate(arguments: &str) -> (i32, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_simulations"))
        .current_dir(SCENARIOS)
        .args(arguments.split_whitespace())
        .output()
        .expect("it starts");
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code().expect("an exit code"), printed)
}

#[track_caller]
fn expect(arguments: &str, code: i32, parts: &[&str]) -> String {
    let (found, printed) = simulate(arguments);
    assert_eq!(found, code, "{arguments}: {printed}");
    for part in parts {
        assert!(printed.contains(part), "no {part:?} in: {printed}");
    }
    printed
}

/// The numbers in a row of the result: first those with prismesh, then those without.
fn row(printed: &str, name: &str) -> Vec<usize> {
    let row = printed.lines().find_map(|line| line.strip_prefix(name));
    let cells = row.expect("a row").split([' ', ',']);
    cells.filter_map(|cell| cell.parse().ok()).collect()
}

#[test]
#[ignore = "computes for long: .ci/run long-tests"]
fn all_scenarios_keep_the_promises_but_for_known_failures() {
    let folder = std::fs::read_dir(SCENARIOS).expect("a folder");
    let names = folder.flatten().map(|entry| entry.file_name());
    let mut files: Vec<_> = names.filter_map(|name| name.into_string().ok()).collect();
    files.retain(|name| name.ends_with(".yaml"));
    files.sort();
    expect(&format!("sweep {}", files.join(" ")), 0, &[": 0 new"]);
}

#[test]
#[ignore = "computes for long: .ci/run long-tests"]
fn each_promise_is_broken_by_its_mutator() {
    for (promise, mutator, scenario) in [
        (1, "one-connection", "apiserver-loses-etcd"),
        (2, "never-resets", "apiserver-loses-etcd"),
        (3, "resets-early", "apiserver-loses-etcd"),
        (4, "fails-closed", "agents-fail"),
        (5, "loses-bytes", "no-fault"),
        (6, "balancer-only", "agents-restart"),
        (7, "forgets", "reboot-in-an-outage"),
        (8, "probes-often", "no-fault-without-gossip"),
    ] {
        let run = format!("run --cluster {scenario}.yaml");
        let (_, printed) = simulate(&run);
        assert!(
            printed.contains(&format!("kept      {promise}.")),
            "{printed}"
        );
        expect(
            &format!("{run} --mutator {mutator}"),
            1,
            &[&format!("BROKEN    {promise}.")],
        );
    }
}

#[test]
#[ignore = "computes for long: .ci/run long-tests"]
fn subtle_hangs_and_shutdowns_cost_leases_only_without_prismesh() {
    for scenario in [
        "requests-hang",
        "firewall-drops-flows",
        "shutdown-without-etcd",
        "control-plane-reboots",
        "pause-at-an-eviction",
        "burst-of-handshakes",
        "burst-in-one-cgroup",
    ] {
        let printed = expect(&format!("run --cluster {scenario}.yaml"), 0, &[]);
        assert!(
            matches!(row(&printed, "lost leases")[..], [0, (1..)]),
            "{printed}"
        );
    }
}

#[test]
#[ignore = "computes for long: .ci/run long-tests"]
fn after_a_crash_at_capacity_clients_do_not_circle() {
    // Chance divides the clients between the two apiservers, so one run says little.
    let (mut with, mut without) = (0, 0);
    for seed in 1..=5 {
        let run = format!("run --cluster crash-at-capacity.yaml --seed {seed}");
        let seconds = row(&expect(&run, 0, &[]), "seconds without a lease");
        (with, without) = (with + seconds[0], without + seconds[1]);
    }
    assert!(2 * with < without, "{with} s against {without} s");
}

#[test]
#[ignore = "computes for long: .ci/run long-tests"]
fn a_watch_outlasts_a_goaway_and_is_reset_if_the_power_fails() {
    let run = "run --cluster off-during-a-shutdown.yaml";
    let printed = expect(run, 0, &["kept      2."]);
    assert!(
        matches!(row(&printed, "cut watches")[..], [(1..), (1..)]),
        "{printed}"
    );
}

#[test]
#[ignore = "computes for long: .ci/run long-tests"]
fn a_watch_leaves_a_draining_apiserver_that_lacks_etcd() {
    for scenario in ["etcd-stops-in-a-drain", "port-closes-before-etcd"] {
        let printed = expect(
            &format!("run --cluster {scenario}.yaml"),
            0,
            &["kept      2."],
        );
        assert_eq!(row(&printed, "lost leases"), [0, 0], "{printed}");
        let whole_seconds = row(&printed.replace('.', " ."), "longest silence of a watch");
        assert!(matches!(whole_seconds[..], [(..=15), (25..)]), "{printed}");
    }
}

/// Runs two zones, 20 ms apart, for 17 minutes. The first has two apiservers and both workers.
fn run_for_long(steps: impl Iterator<Item = String>) -> String {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let steps = Vec::from_iter(steps).join(", ");
    let plan = format!(
        "
cluster:
  zones: [[2, 20], [20, 2]]
  nodes: [{{control-plane: true, count: 2}}, {{control-plane: true, zone: 1}}, {{count: 2}}]
  listed: true
  leaders: 10
  request-every: 0
  config: 'rebalance-after: 1m'
steps: [{steps}]
lasts: 17m"
    );
    std::fs::write(&file, plan).expect("written");
    expect(&format!("run --cluster {}", file.path().display()), 0, &[])
}

#[test]
#[ignore = "computes for long: .ci/run long-tests"]
fn connections_return_to_their_zone_after_a_fault() {
    let step = "{at: 10s, lasts: 20s, shutdown: {of: [cp-1, cp-2]}}";
    let printed = run_for_long([step.to_owned()].into_iter());
    let open = row(&printed, "open watches by apiserver");
    assert!(matches!(open[..], [(3..), (3..), 3, ..]), "{printed}");
}

#[test]
#[ignore = "computes for long: .ci/run long-tests"]
fn a_late_ping_each_minute_rebalances_no_connection() {
    let step =
        |minute| format!("{{at: {minute}m, lasts: 1900ms, apiserver: {{of: cp-1, mode: hung}}}}");
    let printed = run_for_long((1..16).map(step));
    assert_eq!(row(&printed, "cut watches")[0], 0, "{printed}");
}

#[test]
fn an_apiserver_in_a_minority_of_etcd_serves_nobody() {
    let run = |etcd: &str| {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let plan = format!(
            "
cluster:
  zones: [[0.3, 12], [12, 0.3]]
  nodes: [{{control-plane: true, count: 2}}, {{control-plane: true, zone: 1}}, {{zone: 1}}]
  etcd: {etcd}
  leaders: 4
  request-every: 0
steps: [{{at: 5s, partition: {{of: zone-0, from: zone-1}}}}]
lasts: 20s"
        );
        std::fs::write(&file, plan).expect("written");
        expect(&format!("run --cluster {}", file.path().display()), 0, &[])
    };
    let (stacked, external) = (run("stacked"), run("external"));
    assert_eq!(row(&stacked, "lost leases")[0], 2, "{stacked}");
    assert!(stacked.contains("cp-3 has no etcd"), "{stacked}");
    assert_eq!(row(&external, "lost leases")[0], 0, "{external}");
    // With prismesh, renewals stay in their zone.
    let median = row(&external, "lease renewal: median, p99")[0];
    assert!(median < 12, "{external}");
}

/// What the control-plane nodes log as events in a scenario that keeps its promises.
fn events(scenario: &str) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_simulations"))
        .current_dir(SCENARIOS)
        .args(["run", "--cluster", scenario])
        .env("RUST_LOG", "prismesh::gossip::journal=info")
        .output()
        .expect("it starts");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
#[ignore = "computes for long: .ci/run long-tests"]
fn the_events_name_a_pause_and_what_it_holds_back() {
    let log = events("pause-in-the-events.yaml");
    let count = |text: &str| log.matches(&format!("text=\"{text}")).count();
    // Each control-plane node logs an entry once.
    for entry in [
        "resets are paused for 2 h, requested on cp-1",
        "9 nodes stayed on cp-2 (dead), because of the pause",
        "resets are resumed",
        "9 nodes left cp-3 (dead)",
    ] {
        assert_eq!(count(entry), 3, "{entry}: {log}");
    }
    // Pings through the load balancer have ended at the hung apiservers, which is no fault of its own.
    assert!(!log.contains("may lead to"), "{log}");
    assert!(!log.contains("stayed on the load balancer"), "{log}");
}

#[test]
#[ignore = "computes for long: .ci/run long-tests"]
fn the_events_tell_one_fault_once_despite_a_partition_and_restarts() {
    let log = events("events.yaml");
    let count = |text: &str| log.matches(&format!("text=\"{text}")).count();
    // Each control-plane node logs an entry when it has settled, and again if nodes join it.
    // Nodes are silent at first, and cp-1 knows that it may lack some after its restart.
    assert!(count("at least 7 nodes left cp-2 (dead)") >= 3, "{log}");
    assert_eq!(count("9 nodes left cp-2 (dead)"), 2, "{log}");
    assert_eq!(count("at least 9 nodes left cp-2 (dead)"), 1, "{log}");
    assert_eq!(count("cp-2 is ready again"), 3, "{log}");
    let refuses = "the load balancer 10.0.0.10:6443 is not ready for this node: refused";
    assert_eq!(count(refuses), 3, "{log}");
    let cut_off = Vec::from_iter(log.lines().filter(|line| line.contains("(cut_off)")));
    assert!(!cut_off.is_empty(), "{log}");
    assert_eq!(count("worker-4 left"), cut_off.len(), "{log}");
}

#[test]
fn a_session_does_not_count_as_a_watch() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let plan = "
cluster: {nodes: [{control-plane: true, count: 3}], execs: 3, request-every: 0}
steps: [{at: 10s, lasts: 20s, apiserver: {of: cp-1, mode: hung}}]
lasts: 35s";
    std::fs::write(&file, plan).expect("written");
    let printed = expect(&format!("run --cluster {}", file.path().display()), 0, &[]);
    let whole_seconds = row(&printed.replace('.', " ."), "longest silence of a watch");
    assert!(matches!(whole_seconds[..], [(..=10), (20..)]), "{printed}");
    let open: usize = row(&printed, "open watches by apiserver")[..3].iter().sum();
    assert_eq!(open, 3, "one for each kubelet: {printed}");
}

#[test]
fn the_page_shows_a_run_that_depends_only_on_its_seed() {
    let folder = tempfile::tempdir().expect("a directory");
    let [plan, page] = ["plan.yaml", "page.html"].map(|name| folder.path().join(name));
    let text = "
cluster: {nodes: [{control-plane: true, count: 2, name: 'a<b>&'}, {count: 8}], leaders: 10}
steps: [{at: 6s, apiserver: {of: 'a<b>&-1', mode: hung}}]
lasts: 14s";
    std::fs::write(&plan, text).expect("written");
    let [first, again, other] = [1, 1, 2].map(|seed| {
        let (plan, file) = (plan.display(), page.display());
        simulate(&format!("run --cluster {plan} --seed {seed} --html {file}"));
        let page = std::fs::read_to_string(&page).expect("a page");
        page.replace(&format!("seed {seed}"), "")
    });
    assert_eq!(first, again);
    assert_ne!(first, other);
    assert!(
        first.contains("the apiserver on a&lt;b&gt;&amp;-1 hangs"),
        "{first}"
    );
    let (top, _) = first.split_once("<section>").expect("charts");
    assert!(top.contains("No promise is broken."), "{top}");
    for forbidden in ["<b>", "://", "<script"] {
        assert!(!first.contains(forbidden), "the page has {forbidden}");
    }
}

#[test]
#[ignore = "computes for long: .ci/run long-tests"]
fn shrink_removes_the_faults_that_a_failure_does_not_need() {
    let shrink = "shrink --cluster apiserver-loses-etcd.yaml --mutator resets-early --promise 3";
    let smallest = expect(shrink, 0, &["# Breaks promise 3", "hung"]);
    assert!(!smallest.contains("etcd-frozen"), "{smallest}");
}

#[test]
fn a_missing_file_and_a_run_that_does_not_end_are_errors() {
    expect("run --cluster no-such.yaml", 2, &["no-such.yaml"]);
    expect("run --random 1 --timeout 0", 2, &["not finished"]);
}

#[test]
fn a_scenario_must_be_a_regular_file() {
    expect("run --cluster /dev/zero", 2, &["/dev/zero", "regular file"]);
}

#[test]
fn a_scenario_cannot_control_the_terminal() {
    let file = concat!(env!("CARGO_TARGET_TMPDIR"), "/escape.yaml");
    std::fs::write(file, "\"\\e[2J\": 1").expect("it is written");
    let printed = expect(&format!("run --cluster {file}"), 2, &["[2J"]);
    assert!(!printed.contains('\u{1b}'), "{printed:?}");
}
