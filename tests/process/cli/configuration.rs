//! Invalid configurations, `config check`, and that the configuration page is complete.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Output;

use prismesh::internal::config::Setting;
use serde_json::{Value, json};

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
        (
            "--config .",
            ".: the configuration file (--config, PRISMESH_CONFIG) ",
        ),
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
            "flag --keyring: junk is not a keyring that this node can use: ",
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
            "--cluster a --keyring r --allow-cidr 10.0.0.0/99",
            "flag --allow-cidr: \"10.0.0.0/99\" is not a network; ",
        ),
        (
            "--cluster a --keyring r --ca k",
            "flag --ca: k holds no certificate in PEM; ",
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
fn a_check_fails_for_a_missing_file_that_a_run_would_wait_for() {
    let dir = Directory::new();
    for (line, start) in [
        (
            "--config none.yaml",
            "none.yaml: the configuration file (--config, PRISMESH_CONFIG) does not exist; ",
        ),
        (
            "--cluster a --keyring none",
            "flag --keyring: none does not exist; ",
        ),
        (
            "--cluster a --keyring r --ca ca.pem --probe-token-file none",
            "flag --probe-token-file: none does not exist; ",
        ),
    ] {
        let message = dir.rejected(&format!("config check --state-dir state {line}"));
        assert!(message.starts_with(start), "{line}\n{message}");
    }
}

#[test]
fn a_check_parses_the_ca_and_the_probe_token_as_a_run_does() {
    let dir = Directory::new();
    dir.write(
        "garbage.pem",
        "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
    );
    let check = "config check --state-dir state --cluster a --keyring r --ca";
    let run = "run --state-dir state --cluster a --keyring r --ca";
    for subcommand in [check, run] {
        assert!(
            dir.rejected(&format!("{subcommand} garbage.pem"))
                .contains("the CA file garbage.pem: "),
            "{subcommand}"
        );
    }
    for subcommand in [check, run] {
        let message = dir.rejected(&format!("{subcommand} ca.pem --probe-token-file ca.pem"));
        assert!(message.contains("printable ASCII is expected"), "{message}");
    }
    let missing = dir.run(&format!("{check} none.pem"));
    assert!(missing.status.success(), "it may appear later");
    let text = String::from_utf8(missing.stderr).unwrap();
    assert!(
        text.contains("warning: the CA file none.pem cannot be read: "),
        "{text}"
    );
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
        let mut command = dir.command("config check --node me");
        command
            .env("PRISMESH_CONFIG", file)
            .env("PRISMESH_LOG_LEVEL", "debug")
            .env("PRISMESH_SEEDS", "cp1:7447  cp2:7447")
            .output()
            .unwrap()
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
        "- cp1:7447 # environment PRISMESH_SEEDS",
        "- lb:6443,server-name=api # c.yaml:5",
        "log-level: debug # environment PRISMESH_LOG_LEVEL",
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
fn config_check_prints_values_and_origins_as_json() {
    let dir = Directory::new();
    dir.write("c.yaml", "cluster: prod\nkeyring: r\nload-balancers: []\n");
    let output = dir.run("config check --json --config c.yaml --seed cp1:7447");
    let all: Value = serde_json::from_slice(&output.stdout).unwrap();
    for (setting, expected) in [
        ("cluster", json!({"value": "prod", "origin": "c.yaml:1"})),
        ("load-balancers", json!({"value": [], "origin": "c.yaml:3"})),
        (
            "seeds",
            json!({"value": ["cp1:7447"], "origin": "flag --seed"}),
        ),
        ("max-connections", Value::Null),
    ] {
        assert_eq!(all.get(setting), Some(&expected));
    }
}

#[test]
fn a_full_keyring_on_a_worker_is_a_warning() {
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
                && text.contains("warning: k is a full keyring, and this node is a worker")
                    == warned,
            "{text}"
        );
    }
}

#[test]
fn an_unknown_variable_and_a_missing_ca_are_warnings() {
    let dir = Directory::new();
    let output = dir
        .command("config check --cluster a --keyring r")
        .env("PRISMESH_CLUSTRE", "b")
        .output()
        .unwrap();
    assert!(output.status.success());
    let warnings = String::from_utf8(output.stderr).unwrap();
    assert!(
        warnings.contains("warning: environment PRISMESH_CLUSTRE: no setting of this name"),
        "{warnings}"
    );
    if !Path::new("/etc/kubernetes/pki/ca.crt").exists() {
        assert!(warnings.contains("warning: no CA"), "{warnings}");
    }
}

const PAGE: &str = include_str!("../../../docs/reference/CONFIGURATION.md");

#[test]
fn the_configuration_page_documents_every_setting() {
    for about in Setting::all() {
        let setting = &about.key;
        let section = PAGE
            .split("\n### ")
            .find(|section| section.starts_with(&format!("{setting}\n")));
        let section = section
            .unwrap_or_else(|| panic!("no section on {setting}"))
            .replace('`', "");
        let reload = if about.is_reloadable {
            "A reload applies a change."
        } else {
            "A change needs a restart."
        };
        for part in [
            format!("--{} {}", about.flag, about.value),
            about.variable.clone(),
            format!("- Default: {}", about.default),
            reload.to_owned(),
        ] {
            assert!(
                section.contains(&part),
                "{setting}: {part:?} is missing in the page"
            );
        }
        assert_eq!(
            section.contains("(repeatable; a list)"),
            about.is_list,
            "{setting}"
        );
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
        let core = example.lines().any(|line| line.starts_with("apiservers:"));
        let keyring = if core { "k" } else { "r" };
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
    let everything = examples
        .iter()
        .find(|example| example.starts_with("# everything"))
        .expect("the example with everything");
    for about in Setting::all() {
        let setting = &about.key;
        let there = everything.lines().any(|line| {
            line.trim_start_matches("# ")
                .starts_with(&format!("{setting}:"))
        });
        assert!(there, "{setting} is missing in the example with everything");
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
    assert!(check("allow-cidr", "10.0.0.0/8,fd00::/8").contains("repeat the flag"));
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
