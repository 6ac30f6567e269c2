//! Tests of the whole path from sources to a valid configuration, with files in memory.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use clap::{Args as _, Command, FromArgMatches as _};

use super::files::DEFAULT_CA;
use super::reload::needs_restart;
use super::*;
use crate::world::{Access, BoxFuture, Store};

/// Files in memory: content and mode; one without content cannot be read.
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

fn pem() -> (String, String) {
    let made = rcgen::generate_simple_self_signed(["kubernetes".to_owned()]).unwrap();
    (made.cert.pem(), made.signing_key.serialize_pem())
}

/// A valid keyring, CA and probe credentials.
fn files() -> Files {
    let (cert, key) = pem();
    Files::default()
        .with("/k", 0o600, "key\n")
        .with("/ca", 0o644, cert.clone())
        .with("/cert", 0o644, cert)
        .with("/key", 0o600, key)
        .with("/token", 0o600, "abc.def\n")
}

/// Parses `--a b --c d`. The last of several values for a single setting wins.
fn flags(line: &str) -> Settings {
    let command = Command::new("run")
        .no_binary_name(true)
        .args_override_self(true);
    let matches = Settings::augment_args(command).try_get_matches_from(line.split_whitespace());
    Settings::from_arg_matches(&matches.unwrap()).unwrap()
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

fn load(line: &str) -> Result<Loaded, String> {
    block_on(Config::load(&sources(line), &files())).map_err(|error| error.to_string())
}

const GOOD: &str = "--cluster prod --keyring /k --ca /ca";

fn good(more: &str) -> Config {
    load(&format!("{GOOD} {more}")).unwrap().config
}

fn rejected(more: &str) -> String {
    let error = load(&format!("{GOOD} {more}")).expect_err(more);
    assert_eq!(error.lines().count(), 1, "{error}");
    error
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
fn flags_override_the_environment_which_overrides_the_file() {
    let files = files().with(
        "/c.yaml",
        0o644,
        "cluster: file\nnode: file\nlog-level: warn\nseeds: [\"f1:1\", \"f2:2\"]\nkeyring: /k\n",
    );
    let environment = [
        ("PRISMESH_NODE", "env"),
        ("PRISMESH_LOG_LEVEL", "error"),
        ("PRISMESH_CA", "/ca"),
    ];
    let sources = Sources {
        file: Some("/c.yaml".into()),
        environment: environment
            .map(|(name, value)| (OsString::from(name), OsString::from(value)))
            .to_vec(),
        flags: flags("--log-level debug --seed x:9"),
        found: flags("--cluster found --hosts-fallback false"),
        hostname: None,
    };
    let loaded = block_on(Config::load(&sources, &files)).unwrap();
    let origin = |setting| loaded.effective.origin(setting).to_string();
    assert_eq!(
        (loaded.config.cluster.as_str(), origin("cluster").as_str()),
        ("file", "/c.yaml:1")
    );
    assert_eq!(
        (loaded.config.node.as_str(), origin("node").as_str()),
        ("env", "environment PRISMESH_NODE")
    );
    assert_eq!(
        (
            loaded.config.log_level.as_str(),
            origin("log-level").as_str()
        ),
        ("debug", "flag --log-level")
    );
    assert!(!loaded.config.hosts_fallback);
    assert_eq!(origin("hosts-fallback"), "found by the root service");
    assert_eq!(origin("state-dir"), "default");
    let seeds: Vec<String> = loaded
        .config
        .gossip
        .unwrap()
        .seeds
        .iter()
        .map(ToString::to_string)
        .collect();
    assert_eq!(seeds, ["x:9"], "a list replaces the one of a lower source");
    assert_eq!(loaded.config.file.as_deref(), Some(Path::new("/c.yaml")));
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
        // The flags provide what is required, so that each text has only one fault.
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
        let error = block_on(Config::load(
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
        block_on(Config::load(&sources, &files))
            .unwrap_err()
            .to_string()
    };
    assert!(
        with(files())
            .starts_with("/c: the configuration file (--config, PRISMESH_CONFIG) does not exist; ")
    );
    assert!(with(files().with_unreadable("/c")).contains("permission denied"));
    assert!(with(files().with("/c", 0o644, vec![b'#'; 2 * 1024 * 1024])).contains("longer than"));
}

#[test]
fn the_cluster_is_required_and_a_node_name_is_printable() {
    assert!(
        load("--keyring /k").unwrap_err().starts_with(
            "cluster: not set, and it is required; give --cluster ID, PRISMESH_CLUSTER"
        )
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
            .config
            .gossip,
        None
    );
}

#[test]
fn a_keyring_that_others_can_read_is_rejected() {
    for mode in [0o640, 0o604, 0o644, 0o620, 0o601] {
        let error = block_on(Config::load(
            &sources(GOOD),
            &files().with("/k", mode, "key"),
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
            block_on(Config::load(
                &sources(GOOD),
                &files().with("/k", mode, "key")
            ))
            .is_ok()
        );
    }
}

#[test]
fn an_unreadable_keyring_is_missing_and_an_empty_one_is_rejected() {
    let missing = load(&format!("{GOOD} --keyring /none")).unwrap().missing;
    let message = missing[0].error.to_string();
    assert_eq!(
        message,
        "flag --keyring: /none does not exist; write the path of an existing file"
    );
    let missing = block_on(Config::load(&sources(GOOD), &files().with_unreadable("/k")))
        .unwrap()
        .missing;
    assert!(
        missing[0]
            .error
            .to_string()
            .contains("cannot be read: permission denied")
    );
    let with = |files: Files| {
        block_on(Config::load(&sources(GOOD), &files))
            .unwrap_err()
            .to_string()
    };
    assert!(with(files().with("/k", 0o600, " \n")).contains("is empty"));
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
fn a_probe_token_implies_the_default_ca_even_if_it_is_missing() {
    let expects = load("--cluster a --keyring /k --probe-token-file /token")
        .unwrap()
        .config
        .ca;
    assert_eq!(expects, Some(DEFAULT_CA.into()));
    assert_eq!(
        good("--probe-token-file /token").probe_token_file,
        Some("/token".into())
    );
}

#[test]
fn a_ca_file_may_be_missing_but_not_wrong() {
    assert!(rejected("--ca /k").contains("/k holds no certificate in PEM"));
    assert_eq!(
        good("--ca /none").ca,
        Some("/none".into()),
        "it may appear later"
    );
}

#[test]
fn the_ca_of_kubeadm_is_the_default_and_having_none_is_a_warning() {
    let without = load("--cluster a --keyring /k").unwrap();
    assert_eq!(without.config.ca, None);
    assert!(
        without
            .warnings
            .iter()
            .any(|warning| warning.starts_with("no CA")),
        "{:?}",
        without.warnings
    );
    let files = files().with("/etc/kubernetes/pki/ca.crt", 0o644, pem().0);
    let with = block_on(Config::load(&sources("--cluster a --keyring /k"), &files)).unwrap();
    assert_eq!(
        (with.config.ca.as_deref(), with.warnings.len()),
        (Some(Path::new("/etc/kubernetes/pki/ca.crt")), 0)
    );
}

#[test]
fn a_reload_applies_what_it_can_and_names_what_needs_a_restart() {
    let old = good("--seed a:1");
    let new = good(
        "--seed b:2 --load-balancer lb:6443 --static-endpoint e:1 --allow-cidr 10.0.0.0/8 --server-name x --probe-token-file /token",
    );
    let reload = old.reload(new.clone());
    assert_eq!((&reload.config, reload.needs_restart.len()), (&new, 0));

    let elsewhere = good(
        "--listen 127.0.0.1:1 --node other --gossip-listen off --log-level debug --seed c:3 --load-balancer lb:1",
    );
    let reload = old.reload(elsewhere);
    assert_eq!(
        reload.needs_restart,
        ["node", "listen", "gossip-listen", "log-level"]
    );
    assert_eq!(
        reload.config,
        Config {
            load_balancers: vec!["lb:1".parse().unwrap()],
            ..old
        },
        "other settings stay"
    );
}

#[test]
fn a_reload_never_removes_the_ca() {
    let old = good("");
    let reload = old.reload(load("--cluster prod --keyring /k").unwrap().config);
    assert_eq!(
        (reload.config.ca, reload.needs_restart),
        (old.ca, vec!["ca"])
    );
}

#[test]
fn a_reload_applies_exactly_the_settings_marked_reloadable() {
    let changes = [
        "--cluster x",
        "--node x",
        "--listen 127.0.0.1:1",
        "--admin 127.0.0.1:1",
        "--max-connections 5",
        "--state-dir /x",
        "--gossip-listen 127.0.0.1:1",
        "--gossip-advertise 10.0.0.1:1",
        "--seed x:1",
        "--keyring /token",
        "--allow-cidr 10.0.0.0/8",
        "--apiserver 10.0.0.1:1",
        "--apiserver 10.0.0.9:9 --local-apiserver 10.0.0.1:1",
        "--load-balancer x:1",
        "--static-endpoint x:1",
        "--service-endpoint 10.0.0.1:1",
        "--redirect x:1",
        "--steer-pods 10.96.0.1:443",
        "--hosts-fallback false",
        "--ca /cert",
        "--server-name x",
        "--probe-token-file /token",
        "--log-format json",
        "--log-level warn",
    ];
    let files = files().with("/key2", 0o600, pem().1);
    for (setting, change) in Setting::all().iter().zip(changes) {
        let kept: String = ["--cluster prod", "--keyring /k", "--ca /ca"]
            .into_iter()
            .filter(|kept| !change.starts_with(&kept[..5]))
            .collect::<Vec<_>>()
            .join(" ");
        let old = if setting.key == "local-apiserver" {
            good("--apiserver 10.0.0.9:9")
        } else {
            good("")
        };
        let new = block_on(Config::load(&sources(&format!("{kept} {change}")), &files))
            .unwrap()
            .config;
        let restart = needs_restart(&old, &new);
        assert_eq!(
            restart.contains(&setting.key.as_str()),
            !setting.is_reloadable,
            "{change}: {restart:?}"
        );
    }
}

#[test]
fn a_change_of_any_watched_file_changes_the_fingerprint() {
    let config = good("--probe-token-file /key");
    let before =
        block_on(config.fingerprint(&files().with("/ca", 0o644, "x").with("/key", 0o600, "x")));
    let after = |path: &str| {
        let same = files().with("/ca", 0o644, "x").with("/key", 0o600, "x");
        block_on(config.fingerprint(&same.with(path, 0o600, "changed")))
    };
    for path in ["/k", "/ca", "/key"] {
        assert_ne!(after(path), before, "{path}");
    }
    assert_eq!(after("/token"), before, "not named by this configuration");
}

#[test]
fn the_default_ca_is_watched_before_it_exists() {
    let config = load("--cluster a --keyring /k").unwrap().config;
    assert!(
        config
            .watched_files()
            .contains(&PathBuf::from("/etc/kubernetes/pki/ca.crt"))
    );
}

/// A file that grows by one byte with each read.
#[derive(Default)]
struct Growing(std::sync::atomic::AtomicUsize);

impl Store for Growing {
    fn read<'a>(&'a self, _: &'a Path, _: usize) -> BoxFuture<'a, io::Result<Vec<u8>>> {
        let length = self.0.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        Box::pin(async move { Ok(vec![b'#'; length]) })
    }

    fn write<'a>(&'a self, _: &'a Path, _: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        unreachable!("loading a configuration writes nothing")
    }

    fn access<'a>(&'a self, _: &'a Path) -> BoxFuture<'a, io::Result<Access>> {
        Box::pin(async {
            Ok(Access {
                owner: self.user(),
                mode: 0o600,
                link_owners: [].into(),
            })
        })
    }
}

#[test]
fn the_fingerprint_covers_the_bytes_that_were_loaded() {
    let config = good("");
    let growing = std::sync::Arc::new(Growing::default());
    let loaded = Snapshot::new(growing.clone());
    let (bytes, later) = (
        block_on(loaded.read(Path::new("/ca"), 100)).unwrap(),
        block_on(loaded.read(Path::new("/ca"), 100)).unwrap(),
    );
    assert_eq!(
        bytes, later,
        "each read through the snapshot returns the same"
    );
    let fingerprint = block_on(config.fingerprint(&loaded));
    assert_eq!(block_on(config.fingerprint(&loaded)), fingerprint);
    assert_ne!(
        block_on(config.fingerprint(&Snapshot::new(growing))),
        fingerprint,
        "the next snapshot sees the change"
    );
    block_on(loaded.release());
    assert_ne!(
        block_on(loaded.read(Path::new("/ca"), 100)).unwrap(),
        bytes,
        "a released snapshot reads the current file"
    );
}

#[test]
fn a_file_that_may_appear_later_is_missing_and_not_an_error() {
    let loaded = load("--cluster prod --keyring /none --ca /ca --probe-token-file /none").unwrap();
    let missing: Vec<&str> = loaded
        .missing
        .iter()
        .map(|missing| missing.setting)
        .collect();
    assert_eq!(missing, ["keyring", "probe-token-file"]);
    let unreadable = files().with_unreadable("/k");
    let loaded = block_on(Config::load(&sources(GOOD), &unreadable)).unwrap();
    assert_eq!(loaded.missing[0].setting, "keyring");
    let error = block_on(Config::load(
        &Sources {
            file: Some("/none".into()),
            ..sources(GOOD)
        },
        &files(),
    ))
    .unwrap_err();
    assert!(error.is_missing_file, "{error}");
    let long = files().with("/k", 0o600, vec![b'x'; 2 << 20]);
    let error = block_on(Config::load(&sources(GOOD), &long)).unwrap_err();
    assert!(!error.is_missing_file, "{error}");
}

#[test]
fn a_node_is_unnamed_until_its_machine_has_a_hostname() {
    let named = |hostname: Option<&str>| {
        let sources = Sources {
            hostname: hostname.map(str::to_owned),
            ..sources(GOOD)
        };
        block_on(Config::load(&sources, &files())).unwrap().config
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
    let reload = named(None).reload(named(Some("worker-7")));
    assert_eq!(
        (reload.config.node.as_str(), reload.needs_restart.as_slice()),
        ("worker-7", [].as_slice())
    );
    let reload = reload.config.reload(named(Some("worker-8")));
    assert_eq!(
        (reload.config.node.as_str(), reload.needs_restart.as_slice()),
        ("worker-7", ["node"].as_slice())
    );
    assert!(
        rejected("--node localhost")
            .starts_with("flag --node: localhost is the name of every machine; ")
    );
    assert!(!named(Some("localhosting")).is_unnamed());
}

#[test]
fn core_members_are_the_nodes_with_an_apiserver() {
    assert!(!good("").is_core());
    assert!(good("--apiserver 10.0.0.1:6443").is_core());
}

#[test]
fn written_settings_leave_out_defaults_and_give_the_same_configuration() {
    let loaded = load(&format!("{GOOD} --seed [::1]:1 --redirect lb:1")).unwrap();
    let text = loaded.effective.to_yaml();
    assert_eq!(
        text,
        "cluster: \"prod\"\nseeds: [\"[::1]:1\"]\nkeyring: \"/k\"\nredirect: \"lb:1\"\nca: \"/ca\"\n"
    );
    let again = Settings::from_yaml(Path::new("f"), text.as_bytes()).unwrap();
    assert_eq!(again.validate(Some("host")), Ok(loaded.config));
}

#[test]
fn the_service_may_list_an_own_listener_but_not_33_addresses() {
    let own = "--service-endpoint 127.0.0.1:7445";
    assert_eq!(good(own).service_endpoints.len(), 1);
    assert!(rejected(&[own; 33].join(" ")).contains("at most 32"));
}
