//! Commands that ask a running agent: `status` and `peers`.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use super::{Directory, admin, error_line, out};

const STATUS: &str = r#"{"node":"w1","role":"worker","cluster":"prod","cluster_size":5,"version":"0.1.0","listen":["127.0.0.1:7445"],
"admin":"127.0.0.1:7446","gossip":"[::]:7447","server_name":"kubernetes","seeds":[],"keys":[],"isolated":false,"redirects":[],
"started_s_ago":3.5,"pause_generation":0,"verdict":{"level":"degraded","reason":"no CA","covered":[],"not_covered":[],"checked_s_ago":null,
"findings":[{"level":"degraded","reason":"no CA","remedy":"set one"}]},"upstreams":[
{"endpoint":"10.0.0.11:6443","state":"ready","reason":"","sources":["gossip","load_balancer"],"rtt_ms":0.4123,"rtt_via_peer_ms":0.52,"connections":3,"preferred":true,"eligible":true,
"unsigned":false,"clients_stay":false,"readiness_unknown":false,"lacks_http2":false,"last_resort":false,"state_s":3,"unready_s":0},
{"endpoint":"10.0.0.12:6443","state":"down","reason":"refused","eligible":false,"sources":["cache"],"rtt_ms":null,"connections":0,"preferred":false,
"unsigned":false,"clients_stay":false,"readiness_unknown":false,"lacks_http2":false,"last_resort":false,"state_s":3,"unready_s":0}],
"peers":[{"name":"cp1","endpoints":["10.0.0.11:6443"],"keys":[],"role":"control-plane","version":"0.1.0","pause_generation":0,"signing_keyring":true,"apiserver":"ready","address":"10.0.0.11:7447","alive":true,"new":1},
{"name":"w2","endpoints":[],"keys":[],"role":"worker","version":"0.1.0","pause_generation":0,"signing_keyring":false,"address":"10.0.0.21:7447","alive":false,"away_s":30.0}]}"#;

#[test]
fn status_lists_endpoints_by_rank() {
    let shown = out(&Directory::new().run(&format!("status --admin {}", admin("200 OK", STATUS))));
    let expected = "\
node     w1 (worker), prismesh 0.1.0
cluster  prod, 5 nodes
listen   127.0.0.1:7445
admin    127.0.0.1:7446
gossip   [::]:7447
verdict  degraded: no CA; set one

  ENDPOINT        NODE     STATE  RTT      RTT VIA PEER  CONNS  REASON
* 10.0.0.11:6443  cp1      ready  0.41 ms  0.52 ms       3      -
  10.0.0.12:6443  (cache)  down   -        -             0      refused
";
    assert_eq!(shown, expected);
}

#[test]
fn peers_lists_the_other_nodes() {
    let shown = out(&Directory::new().run(&format!("peers --admin {}", admin("200 OK", STATUS))));
    let expected = "\
NAME  ROLE           ADDRESS         STATE
cp1   control-plane  10.0.0.11:7447  ready
w2    worker         10.0.0.21:7447  away 30 s
The cluster has about 5 nodes. Run this on a control-plane node to see all.
";
    assert_eq!(shown, expected);
}

#[test]
fn status_replaces_control_characters() {
    let status = STATUS.replace("refused", r"re\u001b[2Jfused").leak();
    let shown = out(&Directory::new().run(&format!("status --admin {}", admin("200 OK", status))));
    assert!(shown.contains("re\u{fffd}[2Jfused"), "{shown}");
}

#[test]
fn long_names_and_addresses_stay_whole_within_80_columns() {
    let name = "ip-10-0-128-17.eu-central-1.compute.internal";
    let ip = "[2001:db8:1234:5678:9abc:def0:1234:11]";
    let status = STATUS.replace("cp1", name).replace("10.0.0.11", ip);
    let status = status.replace("no CA", &"a long note ".repeat(20)).leak();
    for command in ["status", "peers"] {
        let shown =
            out(&Directory::new().run(&format!("{command} --admin {}", admin("200 OK", status))));
        assert!(shown.contains(name) && shown.contains(ip), "{shown}");
        assert!(
            shown.lines().all(|line| line.chars().count() <= 80),
            "{shown}"
        );
    }
}

#[test]
fn only_a_terminal_gets_colours_and_only_if_they_are_wanted() {
    let has_colour = |variables: &str| {
        let (program, admin) = (env!("CARGO_BIN_EXE_prismesh"), admin("200 OK", STATUS));
        let line = format!("env -i {variables} {program} status --admin {admin}");
        let mut script = std::process::Command::new("script");
        let shown = out(&script.args(["-qec", &line, "/dev/null"]).output().unwrap());
        assert!(shown.contains("ready"), "{shown}");
        shown.contains("\x1b[32mready\x1b[0m")
    };
    assert!(has_colour("TERM=xterm") && has_colour("TERM=xterm NO_COLOR="));
    assert!(!has_colour("TERM=xterm NO_COLOR=1") && !has_colour("TERM=dumb"));
    let mut piped =
        Directory::new().command(&format!("status --admin {}", admin("200 OK", STATUS)));
    let shown = out(&piped
        .current_dir("/")
        .env("TERM", "xterm")
        .output()
        .unwrap());
    assert!(
        shown.contains("ready") && !shown.contains('\x1b'),
        "{shown}"
    );
}

#[test]
fn the_admin_port_is_taken_from_the_agents_configuration() {
    let dir = Directory::new();
    dir.write("c.yaml", &format!("admin: {}\n", admin("200 OK", STATUS)));
    assert!(dir.run("status --config c.yaml").status.success());
    let wildcard = format!("0.0.0.0:{}", admin("200 OK", STATUS).port());
    assert!(
        dir.run(&format!("peers --admin {wildcard}"))
            .status
            .success()
    );
    assert!(
        dir.rejected("status --admin nowhere")
            .starts_with("flag --admin: \"nowhere\" has no port; ")
    );
}

#[test]
fn a_mistake_in_the_configuration_file_does_not_hide_the_agent() {
    let dir = Directory::new();
    dir.write("c.yaml", "loadbalancers: []\n");
    let output = dir.run(&format!(
        "status --config c.yaml --admin {}",
        admin("200 OK", STATUS)
    ));
    assert!(
        output.status.success()
            && String::from_utf8_lossy(&output.stderr).contains("unknown setting"),
        "{output:?}"
    );
}

#[test]
fn an_unusable_answer_of_the_admin_port_exits_1() {
    let dir = Directory::new();
    assert!(error_line(&dir.run("status --admin 127.0.0.1:1"), 1).contains("is it running"));
    for (status, body) in [
        ("200 OK", "hello"),
        ("200 OK", "[1]"),
        ("200 OK", "{\"upstreams\":7}"),
        ("500 Oops", "{}"),
    ] {
        error_line(
            &dir.run(&format!("status --admin {}", admin(status, body))),
            1,
        );
    }
}

#[test]
fn watch_goes_on_when_the_agent_stops_answering() {
    let dir = Directory::new();
    let mut command = dir.command(&format!(
        "status --watch --json --admin {}",
        admin("200 OK", STATUS)
    ));
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let lines: Vec<String> = BufReader::new(child.stdout.take().unwrap())
        .lines()
        .take(2)
        .map(Result::unwrap)
        .collect();
    assert!(
        lines[0].contains("upstreams") && lines[1].contains("is it running"),
        "{lines:?}"
    );
    assert!(child.wait().unwrap().success());
}
