//! Invalid configurations, `config check`, and that the configuration page is complete.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Output;

use prismesh::internal::config::Settings;

use super::{Directory, out};

#[test]
fn an_invalid_configuration_exits_2_and_creates_no_files() {
    let dir = Directory::new();
    dir.write("unknown.yaml", "cluster: a\nkeyring: r\nseed: [a:1]\n");
    dir.write(
        "type.yaml",
        "cluster: a\nkeyring: r\nlisten: 127.0.0.1:7445\n",
    );
    dir.write(
        "port.yaml",
        "cluster: a\nkeyring: r\nlisten:\n  - 127.0.0.1:70000\n",
    );
    dir.write("syntax.yaml", "cluster: a\nnode: \"b\n");
    dir.write("open", &fs::read_to_string(dir.path("k")).unwrap());
    dir.write("junk", "junk");
    fs::set_permissions(dir.path("open"), fs::Permissions::from_mode(0o644)).unwrap();
    fs::set_permissions(dir.path("junk"), fs::Permissions::from_mode(0o600)).unwrap();
    symlink("open", dir.path("link")).unwrap();
    let before = fs::read_dir(dir.0.path()).unwrap().count();
    for (line, start) in [
        (
            "--config unknown.yaml",
            "unknown.yaml:3: unknown setting \"seed\"; did you mean seeds?",
        ),
        (
            "--config type.yaml",
            "type.yaml:3: listen is a list of texts; ",
        ),
        (
            "--config port.yaml",
            "port.yaml:4: listen: \"70000\" is not a port, which is 0 to 65535; ",
        ),
        ("--config syntax.yaml", "syntax.yaml:"),
        ("--config .", ".: the configuration file "),
        ("", "cluster: not set, and it is required; "),
        (
            "--cluster a",
            "keyring: not set, and gossip needs its keys; ",
        ),
        (
            "--cluster a --keyring open",
            "flag --keyring: open is open to others (mode 0644); chmod 600 open",
        ),
        (
            "--cluster a --keyring link",
            "flag --keyring: link is open to others (mode 0644); chmod 600 link",
        ),
        (
            "--cluster a --keyring junk",
            "flag --keyring: not a keyring that this node can use: ",
        ),
        (
            "--cluster a --keyring r --load-balancer lb:0",
            "flag --load-balancer: port 0 cannot be dialled; ",
        ),
        (
            "--cluster a --keyring r --static-endpoint 127.0.0.1:7445",
            "flag --static-endpoint: 127.0.0.1:7445 is our own proxy listener; ",
        ),
        (
            "--config none.yaml",
            "none.yaml: the configuration file does not exist; ",
        ),
        (
            "--cluster a --keyring /none",
            "flag --keyring: /none does not exist; ",
        ),
        (
            "--cluster a --keyring r --ca k",
            "flag --ca: k: the CA has no usable certificate; ",
        ),
        (
            "--cluster a --keyring r --log-level prismesh=loud",
            "flag --log-level: \"prismesh=loud\" is not a log filter; ",
        ),
    ] {
        for subcommand in ["run --state-dir state", "config check --state-dir state"] {
            let message = dir.rejected(&format!("{subcommand} {line}"));
            assert!(message.starts_with(start), "{line}\n{message}");
            assert!(
                message.contains("; "),
                "the message says how to fix it: {message}"
            );
        }
    }
    assert_eq!(fs::read_dir(dir.0.path()).unwrap().count(), before);
}

#[test]
fn a_placeholder_hostname_is_rejected_as_a_node_name() {
    let dir = Directory::new();
    for name in ["localhost", "LocalHost.localdomain", "localhost6"] {
        let message = dir.rejected(&format!(
            "config check --cluster a --keyring r --node {name}"
        ));
        assert!(
            message.starts_with(&format!(
                "flag --node: {name} is the name of every machine; "
            )),
            "{message}"
        );
    }
}

#[test]
fn config_check_prints_a_configuration_file_with_origins() {
    let dir = Directory::new();
    dir.write(
        "c.yaml",
        "cluster: prod\nkeyring: r\nca: ca.pem\nlog-level: warn\nload-balancers: [\"lb:6443,server-name=api\"]\n",
    );
    let check = |file: &str| {
        dir.run(&format!(
            "config check --config {file} --node me --log-level debug --seed cp1:7447"
        ))
    };
    let first = check("c.yaml");
    assert!(
        first.status.success() && first.stderr.is_empty(),
        "{first:?}"
    );
    let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    let lines: Vec<String> = out(&first).lines().map(words).collect();
    for line in [
        "cluster: prod # c.yaml:1",
        "node: me # flag --node",
        "- 127.0.0.1:7445 # default",
        "- cp1:7447 # flag --seed",
        "- lb:6443,server-name=api # c.yaml:5",
        "log-level: debug # flag --log-level",
        "# max-connections: # not set",
    ] {
        assert!(
            lines.iter().any(|shown| shown == line),
            "{line} is missing in\n{}",
            lines.join("\n")
        );
    }
    dir.write("again.yaml", &out(&first));
    let values = |output: &Output| {
        out(output)
            .lines()
            .map(|line| words(line.split(" # ").next().unwrap()))
            .collect::<Vec<_>>()
    };
    assert_eq!(values(&check("again.yaml")), values(&first));
}

#[test]
fn a_signing_keyring_on_a_worker_is_a_warning() {
    let dir = Directory::new();
    for (line, warned) in [
        ("--keyring k", true),
        ("--keyring r", false),
        ("--keyring k --apiserver 10.0.0.1:6443", false),
    ] {
        let output = dir.run(&format!(
            "config check --cluster a --ca ca.pem --state-dir state {line}"
        ));
        let text = String::from_utf8(output.stderr).unwrap();
        assert!(
            output.status.success()
                && text.contains("warning: this worker has a signing keyring") == warned,
            "{text}"
        );
    }
}

const PAGE: &str = include_str!("../../../docs/reference/CONFIGURATION.md");

#[test]
fn the_configuration_page_and_the_manual_name_every_setting() {
    let manual = include_str!("../../../docs/deploy/man/config.roff").replace('\\', "");
    for key in Settings::keys() {
        assert!(
            PAGE.contains(&format!("`{key}`")),
            "{key} is not in the page"
        );
        assert!(manual.contains(&key), "{key} is not in the manual");
    }
}

#[test]
fn the_examples_of_the_configuration_page_are_valid() {
    let dir = Directory::new();
    let examples: Vec<&str> = PAGE
        .split("```yaml\n")
        .skip(1)
        .filter_map(|rest| rest.split("```").next())
        .collect();
    for example in &examples {
        let control_plane = example.lines().any(|line| line.starts_with("apiservers:"));
        let keyring = if control_plane { "k" } else { "r" };
        let here = example
            .replace("/etc/prismesh/keyring", keyring)
            .replace("/etc/kubernetes/pki/ca.crt", "ca.pem");
        dir.write("token", "secret");
        dir.write("c.yaml", &here.replace("/etc/prismesh/token", "token"));
        let output = dir.run("config check --config c.yaml");
        assert!(
            output.status.success() && output.stderr.is_empty(),
            "{output:?}\n{example}"
        );
    }
}

#[test]
fn a_url_or_a_list_in_one_value_gets_its_own_advice() {
    let dir = Directory::new();
    let check = |flag: &str, value: &str| {
        dir.rejected(&format!(
            "config check --cluster a --keyring k --{flag} {value}"
        ))
    };
    for flag in [
        "seed",
        "load-balancer",
        "static-endpoint",
        "apiserver",
        "listen",
    ] {
        assert!(
            check(flag, "https://10.0.0.1:6443").contains("leave out https://"),
            "{flag}"
        );
        assert!(
            check(flag, "10.0.0.1:6443,10.0.0.2:6443").contains("repeat the flag"),
            "{flag}"
        );
    }
}

#[test]
fn the_example_configuration_is_valid_with_all_its_optional_lines() {
    let dir = Directory::new();
    dir.write(
        "c.yaml",
        &include_str!("../../../docs/deploy/config.yaml")
            .replace("\n#a", "\na")
            .replace("\n#l", "\nl"),
    );
    assert!(out(&dir.run("config check --config c.yaml --keyring k")).contains("api.example.com"));
}
