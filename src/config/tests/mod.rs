//! Tests of reading, merging and validating the configuration, with files in memory.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use serde_json::{Value, json};

use super::keyring::Keyring;
use super::*;
use crate::world::{Access, BoxFuture, Store};

/// An in-memory file system that maps paths to content and mode. `None` makes a file unreadable.
#[derive(Default)]
struct Files(BTreeMap<PathBuf, (Option<Vec<u8>>, u32)>);

impl Files {
    fn with(mut self, path: &str, mode: u32, content: impl Into<Vec<u8>>) -> Files {
        self.0.insert(path.into(), (Some(content.into()), mode));
        self
    }

    fn with_unreadable(mut self, path: &str) -> Files {
        self.0.insert(path.into(), (None, 0o000));
        self
    }
}

impl Store for Files {
    fn read<'a>(&'a self, path: &'a Path, max: usize) -> BoxFuture<'a, io::Result<Vec<u8>>> {
        let answer = match self.0.get(path) {
            None => Err(io::ErrorKind::NotFound.into()),
            Some((None, _)) => Err(io::ErrorKind::PermissionDenied.into()),
            Some((Some(content), _)) if content.len() > max => {
                Err(io::ErrorKind::FileTooLarge.into())
            }
            Some((Some(content), _)) => Ok(content.clone()),
        };
        Box::pin(async { answer })
    }

    fn write<'a>(&'a self, _: &'a Path, _: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        unreachable!("loading a configuration writes nothing")
    }

    fn access<'a>(&'a self, path: &'a Path) -> BoxFuture<'a, io::Result<Access>> {
        let access = self.0.get(path).map(|(_, mode)| Access {
            owner: self.user(),
            mode: *mode,
            link_owners: [].into(),
        });
        Box::pin(async { access.ok_or_else(|| io::ErrorKind::NotFound.into()) })
    }
}

static CA: LazyLock<String> = LazyLock::new(|| {
    let made = rcgen::generate_simple_self_signed(["kubernetes".to_owned()]);
    made.unwrap().cert.pem()
});
static KEYS: LazyLock<String> = LazyLock::new(Keyring::generate);

/// A valid keyring, CA and probe credentials.
fn files() -> Files {
    Files::default()
        .with("/k", 0o600, KEYS.clone())
        .with("/ca", 0o644, CA.clone())
        .with("/token", 0o600, "abc.def\n")
}

/// Parses `--a b --c d`, as if every setting had a flag. Repeating a flag appends to a list
/// setting, and overwrites any other setting.
fn flags(line: &str) -> Settings {
    let mut values = json!({});
    for pair in Vec::from_iter(line.split_whitespace()).chunks(2) {
        let name = &pair[0][2..];
        let key = Settings::keys()
            .into_iter()
            .find(|key| key == name || *key == format!("{name}s"))
            .unwrap();
        match &mut values[&key] {
            Value::Array(list) => list.push(pair[1].into()),
            value if key != name || key == "listen" => *value = json!([pair[1]]),
            value => *value = pair[1].into(),
        }
    }
    serde_json::from_value(values).unwrap()
}

fn sources(line: &str) -> Sources {
    Sources {
        flags: flags(line),
        hostname: Some("host".to_owned()),
        ..Sources::default()
    }
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap()
        .block_on(future)
}

fn load(line: &str) -> Result<Config, String> {
    block_on(Sources::load(&sources(line), &files())).map_err(|error| error.to_string())
}

const GOOD: &str = "--cluster prod --keyring /k --ca /ca";

fn good(more: &str) -> Config {
    load(&format!("{GOOD} {more}")).unwrap()
}

fn rejected(more: &str) -> String {
    let error = load(&format!("{GOOD} {more}")).expect_err(more);
    assert_eq!(error.lines().count(), 1, "{error}");
    error
}

#[test]
fn an_address_without_a_port_is_told_the_port_of_its_setting() {
    for (flag, port) in [("listen", 7445), ("admin", 7446), ("gossip-listen", 7447)] {
        let error = rejected(&format!("--{flag} 127.0.0.2"));
        assert!(error.contains(&format!("127.0.0.1:{port}")), "{error}");
    }
}

#[test]
fn the_defaults_are_the_documented_ones() {
    let config = good("");
    let shown = |listen: &Listen| (listen.addr.to_string(), listen.is_explicit);
    let listen: Vec<_> = config.listen.iter().map(shown).collect();
    assert_eq!(
        listen,
        [
            ("127.0.0.1:7445".to_owned(), false),
            ("[::1]:7445".to_owned(), false)
        ]
    );
    assert_eq!(shown(&config.admin), ("127.0.0.1:7446".to_owned(), false));
    assert_eq!(
        shown(&config.gossip.as_ref().unwrap().listen),
        ("[::]:7447".to_owned(), false)
    );
    assert_eq!(
        (
            config.node.as_str(),
            config.server_name.as_str(),
            config.log_level.as_str()
        ),
        ("host", "kubernetes", "info")
    );
    assert_eq!(
        (config.state_dir.as_path(), config.log_format),
        (Path::new("/var/lib/prismesh"), LogFormat::Human)
    );
    assert_eq!(
        (
            config.apiservers.len(),
            config.local_apiserver,
            config.max_connections
        ),
        (0, None, None)
    );
}

#[test]
fn flags_override_the_file_and_replace_its_lists() {
    let text = "cluster: file\nlog-level: warn\nseeds: [f1:1, f2:2]\nkeyring: /k\n";
    let sources = Sources {
        file: Some("/c".into()),
        ..sources("--log-level debug --seed x:9")
    };
    let settings = block_on(sources.read(&files().with("/c", 0o644, text))).unwrap();
    for (key, value, origin) in [
        ("cluster", "file", "/c:1"),
        ("log-level", "debug", "flag --log-level"),
        ("seeds", "x:9", "flag --seed"),
        ("node", "host", "default"),
    ] {
        assert_eq!(settings.values(key), [value]);
        assert_eq!(settings.origin(key).to_string(), origin);
    }
}

#[test]
fn an_invalid_value_in_the_file_is_reported_with_its_line() {
    for (text, complaint) in [
        (
            "cluster: a\nlisten:\n  - 127.0.0.1:1\n  - 127.0.0.1:70000\n",
            "/c.yaml:4: listen: \"70000\" is not a port, which is 0 to 65535; ",
        ),
        (
            "max-connections: many\n",
            "/c.yaml:1: max-connections: \"many\" is not a number of connections; ",
        ),
        (
            "\n\nallow-cidrs: [\"10.0.0.0/40\"]\n",
            "/c.yaml:3: allow-cidrs: \"10.0.0.0/40\" is not a network; ",
        ),
        ("colour: red\n", "/c.yaml:1: unknown setting \"colour\"; "),
        (
            "listen: []\n",
            "/c.yaml:1: listen: no address to listen on; ",
        ),
    ] {
        // Pass the required settings as flags, so that the only error is the one under test.
        let sources = Sources {
            file: Some("/c.yaml".into()),
            ..sources("--keyring /k --ca /ca")
        };
        let sources = if text.contains("cluster") {
            sources
        } else {
            Sources {
                flags: flags(GOOD),
                ..sources
            }
        };
        let error = block_on(Sources::load(
            &sources,
            &files().with("/c.yaml", 0o644, text),
        ))
        .unwrap_err()
        .to_string();
        assert!(error.starts_with(complaint), "{error}");
    }
}

#[test]
fn a_missing_unreadable_or_too_long_file_is_rejected_by_name() {
    let with = |files: Files| {
        let sources = Sources {
            file: Some("/c".into()),
            ..sources(GOOD)
        };
        block_on(Sources::load(&sources, &files))
            .unwrap_err()
            .to_string()
    };
    assert!(with(files()).starts_with("/c: the configuration file does not exist; "));
    assert!(with(files().with_unreadable("/c")).contains("permission denied"));
    assert!(with(files().with("/c", 0o644, vec![b'#'; 2 * 1024 * 1024])).contains("too large"));
}

#[test]
fn the_cluster_is_required_and_a_node_name_is_printable() {
    assert!(
        load("--keyring /k")
            .unwrap_err()
            .starts_with("cluster: not set, and it is required; give --cluster")
    );
    assert!(
        rejected(&format!("--cluster {}", "c".repeat(65)))
            .starts_with("flag --cluster: the cluster's ID has 65 bytes")
    );
    assert!(rejected("--node knöten").contains("is not a node name"));
}

#[test]
fn gossip_needs_a_keyring_unless_it_is_off() {
    let error = load("--cluster a").unwrap_err();
    assert!(
        error.starts_with("keyring: not set") && error.contains("--gossip-listen off"),
        "{error}"
    );
    assert_eq!(
        load("--cluster a --gossip-listen off --seed a:1")
            .unwrap()
            .gossip,
        None
    );
}

#[test]
fn a_keyring_that_others_can_read_is_rejected() {
    for mode in [0o640, 0o604, 0o644, 0o620, 0o601] {
        let error = block_on(Sources::load(
            &sources(GOOD),
            &files().with("/k", mode, KEYS.clone()),
        ))
        .unwrap_err()
        .to_string();
        assert!(
            error.contains("is open to others") && error.ends_with("chmod 600 /k"),
            "{error}"
        );
    }
    for mode in [0o600, 0o400] {
        assert!(
            block_on(Sources::load(
                &sources(GOOD),
                &files().with("/k", mode, KEYS.clone())
            ))
            .is_ok()
        );
    }
}

#[test]
fn a_named_file_that_is_missing_or_wrong_is_rejected_without_its_content() {
    for flag in ["--ca", "--keyring", "--probe-token-file"] {
        for files in [
            files(),
            files().with_unreadable("/x"),
            files().with("/x", 0o600, " \n"),
            files().with("/x", 0o600, "top secret"),
        ] {
            let sources = sources(&format!("{GOOD} {flag} /x"));
            let error = block_on(sources.load(&files)).unwrap_err().to_string();
            assert!(error.starts_with(&format!("flag {flag}: ")), "{error}");
            assert!(!error.contains("secret"), "{error}");
        }
        assert!(!rejected(&format!("{flag} top.secret")).contains("secret"));
    }
}

#[test]
fn a_dialled_address_names_one_host_and_port() {
    for setting in [
        "--apiserver",
        "--load-balancer",
        "--static-endpoint",
        "--seed",
        "--gossip-advertise",
    ] {
        assert!(
            rejected(&format!("{setting} 10.0.0.1:0")).contains("port 0 cannot be dialled"),
            "{setting}"
        );
        assert!(
            rejected(&format!("{setting} 10.0.0.1:70000")).contains("is not a port"),
            "{setting}"
        );
        assert!(
            rejected(&format!("{setting} 0.0.0.0:6443")).contains("cannot be dialled"),
            "{setting}"
        );
        assert!(
            rejected(&format!("{setting} [::]:6443")).contains("cannot be dialled"),
            "{setting}"
        );
    }
    let config = good(
        "--listen 127.0.0.1:0 --listen [::1]:0 --admin 127.0.0.1:0 --gossip-listen 127.0.0.1:0",
    );
    assert!(
        config
            .listen
            .iter()
            .chain([&config.admin])
            .all(|listen| listen.is_explicit && listen.addr.port() == 0)
    );
}

#[test]
fn an_address_given_to_two_listeners_is_rejected() {
    assert!(
        rejected("--listen 127.0.0.1:7000 --admin 127.0.0.1:7000")
            .contains("is a listen address too")
    );
    assert!(rejected("--admin 127.0.0.1:7445").contains("is a listen address too"));
    assert!(rejected("--listen 127.0.0.1:7000 --listen 127.0.0.1:7000").contains("is given twice"));
}

#[test]
fn the_own_proxy_listener_is_rejected_as_an_endpoint() {
    for line in [
        "--static-endpoint 127.0.0.1:7445",
        "--load-balancer 127.0.0.1:7445,server-name=x",
        "--static-endpoint [::1]:7445",
        "--static-endpoint [::ffff:127.0.0.1]:7445",
        "--apiserver 10.0.0.1:6443 --local-apiserver 127.0.0.1:7445",
        "--listen 10.0.0.1:6443 --apiserver 10.0.0.1:6443",
        "--listen 0.0.0.0:6443 --static-endpoint 127.0.0.1:6443",
        "--listen [::]:6443 --static-endpoint 127.0.0.1:6443",
        "--listen [::]:6443 --static-endpoint [::1]:6443",
    ] {
        assert!(
            rejected(line).contains("is our own proxy listener"),
            "{line}"
        );
    }
    for line in [
        "--static-endpoint 127.0.0.1:6443",
        "--static-endpoint 127.0.0.2:7445",
        "--listen 0.0.0.0:6443 --static-endpoint 10.0.0.1:6443",
        "--listen 0.0.0.0:6443 --static-endpoint [::1]:6443",
        "--listen 127.0.0.1:0 --static-endpoint 127.0.0.1:7445",
        "--static-endpoint localhost:7445",
    ] {
        good(line);
    }
}

#[test]
fn an_address_that_other_nodes_cannot_use_is_not_announced() {
    assert!(rejected("--apiserver 127.0.0.1:6443").contains("is a loopback address"));
    assert!(rejected("--apiserver [fe80::1]:6443").contains("is a link-local address"));
    assert!(rejected("--apiserver 169.254.0.1:6443").contains("is a link-local address"));
    good("--apiserver 127.0.0.1:6443 --gossip-listen 127.0.0.1:0");
    good("--apiserver 127.0.0.1:6443 --gossip-advertise 127.0.0.1:7447");
    good("--apiserver 127.0.0.1:6443 --gossip-listen off");
    for ours in [
        "--gossip-listen 127.0.0.1:7447",
        "--gossip-listen [::1]:7447",
        "--gossip-advertise 127.0.0.1:7447",
    ] {
        assert!(
            rejected(&format!("{ours} --seed 10.0.0.1:7447"))
                .contains("the seed 10.0.0.1:7447 on another machine cannot answer")
        );
        good(&format!("{ours} --seed 127.0.0.1:7448"));
        good(&format!("{ours} --seed localhost:7448"));
    }
    let nine: String = (1..=9)
        .map(|host| format!("--apiserver 10.0.0.{host}:6443 "))
        .collect();
    assert!(rejected(&nine).contains("9 addresses; give at most 8"));
}

#[test]
fn the_local_apiserver_defaults_to_the_first_apiserver() {
    let config = good("--apiserver 10.0.0.1:6443 --apiserver [fd00::1]:6443");
    assert_eq!(
        config.local_apiserver,
        Some("10.0.0.1:6443".parse().unwrap())
    );
    let config = good("--apiserver 10.0.0.1:6443 --local-apiserver 127.0.0.1:6443");
    assert_eq!(
        config.local_apiserver,
        Some("127.0.0.1:6443".parse().unwrap())
    );
    assert!(
        rejected("--local-apiserver 127.0.0.1:6443")
            .starts_with("flag --local-apiserver: given without apiservers; ")
    );
}

#[test]
fn the_redirect_is_the_default_load_balancer_and_server_name() {
    for (address, name) in [
        ("10.0.0.10:6443", "10.0.0.10"),
        ("[fd00::10]:6443", "fd00::10"),
        ("API.example:6443", "api.example"),
    ] {
        let config = good(&format!("--redirect {address}"));
        assert_eq!(config.server_name, name);
        assert_eq!(
            Some(&config.load_balancers[0].address),
            config.redirect.as_ref()
        );
        assert_eq!(
            good(&format!("--redirect {address} --server-name {name}")),
            config
        );
        let error = rejected(&format!("--redirect {address} --server-name other"));
        assert!(error.contains("redirected clients expect"), "{error}");
    }
    assert!(rejected("--redirect api.example").contains("--redirect"));
    assert!(rejected("--redirect api.example:7445").contains("heartbeats"));
}

#[test]
fn more_than_64_endpoints_are_rejected() {
    let line = |number: usize| {
        (0..number)
            .map(|host| format!("--static-endpoint e{host}:6443 "))
            .collect::<String>()
    };
    good(&line(64));
    assert!(rejected(&line(65)).contains("65 endpoints; name at most 64"));
}

#[test]
fn the_ca_of_kubeadm_is_the_default_and_having_none_is_a_warning() {
    let load = |files| block_on(sources("--cluster a --gossip-listen off").load(&files));
    assert!(load(files()).unwrap().warnings()[0].starts_with("no CA"));
    let config = load(files().with(DEFAULT_CA, 0o644, CA.clone())).unwrap();
    assert_eq!((config.warnings().len(), config.ca), (0, good("").ca));
    load(files().with_unreadable(DEFAULT_CA)).unwrap_err();
}

#[test]
fn a_reload_never_removes_the_ca() {
    let without = load("--cluster prod --keyring /k").unwrap();
    assert_eq!(good("").needs_restart(&without), Some("ca"));
    assert_eq!(without.needs_restart(&good("")), None);
}

#[test]
fn a_node_is_unnamed_until_its_machine_has_a_hostname() {
    let named = |hostname: Option<&str>| {
        let sources = Sources {
            hostname: hostname.map(str::to_owned),
            ..sources(GOOD)
        };
        block_on(Sources::load(&sources, &files())).unwrap()
    };
    for hostname in [
        None,
        Some(""),
        Some("(none)"),
        Some("localhost"),
        Some("LOCALHOST.localdomain"),
        Some("localhost6.localdomain6"),
    ] {
        assert!(named(hostname).is_unnamed(), "{hostname:?}");
    }
    assert_eq!(named(None).needs_restart(&named(Some("worker-7"))), None);
    assert!(
        rejected("--node localhost")
            .starts_with("flag --node: localhost is the name of every machine; ")
    );
    assert!(!named(Some("localhosting")).is_unnamed());
}

#[test]
fn control_plane_members_are_the_nodes_with_an_apiserver() {
    assert!(!good("").is_control_plane());
    assert!(good("--apiserver 10.0.0.1:6443").is_control_plane());
}

#[test]
fn written_settings_give_the_same_configuration_without_other_files() {
    let more = "--seed [::1]:1 --redirect lb:1 --probe-token-file /token";
    let settings = block_on(sources(&format!("{GOOD} {more}")).read(&files())).unwrap();
    let again = Settings::from_yaml(Path::new("f"), settings.to_yaml().as_bytes()).unwrap();
    assert_eq!(again.validate(Some("host")), Ok(good(more)));
    let shown = settings.to_commented_yaml();
    assert!(!shown.contains("abc.def") && !shown.contains("prismesh-signing"));
}

#[test]
fn the_service_may_list_an_own_listener_but_not_33_addresses() {
    let own = "--service-endpoint 127.0.0.1:7445";
    assert_eq!(good(own).service_endpoints.len(), 1);
    assert!(rejected(&[own; 33].join(" ")).contains("at most 32"));
}
