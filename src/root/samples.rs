//! Tests that what a release has stored or sent opens with all its values, and that this build writes
//! all of it again, for a rollback and for scripts. `tests/samples/README.md` describes the files.

use k8s_openapi::api::core::v1::Secret;
use lab::samples::{round_trip, texts};
use serde::{Deserialize, Serialize};

use super::cluster::{Cluster, ClusterEndpoint};
use super::keys::secret::{SealingKey, Shared};
use super::node::state::{AgentCredentials, ApiAccess, Enrolment};
use crate::admin::Status;
use crate::admin::cluster::{ClusterView, FindingKind};
use crate::admin::events::ClusterEvent;
use crate::admin::status::{PeerStatus, RedirectState};
use crate::agent::process::root_link::{AgentReport, Request};
use crate::config::{LogFormat, Settings};
use crate::engine::Source;
use crate::engine::event::{ApiserverState, HealthState, Role};
use crate::gossip::Keyring;
use crate::protection::verdict::Level;
use crate::support::text::list;

fn settings(name: &str) -> Settings {
    Settings::from_yaml(name.as_ref(), texts(name)[0].as_bytes()).unwrap()
}

#[test]
fn each_setting_keeps_its_meaning() {
    for text in texts("files/config.yaml") {
        Settings::from_yaml("config.yaml".as_ref(), text.as_bytes()).unwrap();
    }
    let agent = settings("files/agent.yaml");
    let given = Settings {
        ca_data: agent.ca_data,
        keyring_data: agent.keyring_data,
        probe_token_data: Some("a.token".into()),
        ..settings("files/config.yaml")
    };
    assert_eq!(
        given.to_map().len(),
        30,
        "the settings of the first release"
    );
    let paths = [&given.ca, &given.keyring, &given.probe_token_file];
    let config = given.validate(None).unwrap();
    let gossip = config.gossip.as_ref().unwrap();
    let networks = config.allow_cidrs.0.iter();

    #[rustfmt::skip]
    let table = [
        (list(paths.into_iter().flatten()), "/etc/prismesh/ca.crt, /etc/prismesh/keyring, /etc/prismesh/token"),
        (list([&config.cluster, &config.node, &config.server_name]), "prod, cp-1.example, api.example"),
        (list(config.listen.iter().map(|listen| listen.addr)), "127.0.0.1:8445, [::1]:8445"),
        (list([config.admin.addr, gossip.listen.addr]), "0.0.0.0:8446, 0.0.0.0:8447"),
        (list(gossip.advertise), "192.0.2.11:9447"),
        (list(&gossip.seeds), "cp.example:8447, [fd00::12]:8447"),
        (list(networks.map(|allowed| format!("{} {}", allowed.network, allowed.port))), "10.0.0.0/24 6443, fd00::/64 8443"),
        (list(&config.apiservers), "10.0.0.11:6443, [fd00::11]:8443"),
        (list(config.local_apiserver), "127.0.0.1:6443"),
        (list(&config.load_balancers), "api.example:6443, lb.example:443,server-name=other.example"),
        (list(&config.static_endpoints), "10.0.0.14:6443"),
        (list(&config.service_endpoints), "10.0.0.11:6443, 10.0.0.12:6443"),
        (list(&config.former_service_endpoints), "10.0.0.13:6443"),
        (list([config.evict, config.hosts_fallback]), "false, false"),
        (list(config.rebalance_after.map(|age| age.as_secs())), "5400"),
        (list(&config.redirect), "api.example:6443"),
        (list(config.steer_pods), "10.96.0.1:443"),
        (list(config.max_connections), "5000"),
        (config.state_dir.display().to_string(), "/srv/prismesh"),
        (config.log_level.clone(), "info,prismesh::gossip=debug"),
    ];
    for (found, expected) in table {
        assert_eq!(found, expected);
    }
    assert_eq!(config.log_format, LogFormat::Json);
    assert_eq!(config.probe_token.unwrap(), "Bearer a.token");
}

#[test]
fn the_agents_file_opens_and_is_written_in_the_same_way() {
    for text in texts("files/agent.yaml") {
        let settings = Settings::from_yaml("agent.yaml".as_ref(), text.as_bytes()).unwrap();
        assert_eq!(text.split_once('\n').unwrap().1, settings.to_yaml());
    }
    let config = settings("files/agent.yaml").validate(None).unwrap();
    assert_eq!(config.keyring(), Some(&keyring(0, "package")));
    assert!(config.is_control_plane() && config.follows_service && config.ca.is_some());
}

#[test]
fn the_agents_keys_and_ca_are_found_beside_a_setting_of_a_newer_build() {
    let text = texts("files/agent.yaml").remove(0) + "later: [1]\n";
    let (found, expected) = (
        AgentCredentials::parse(text.as_bytes()),
        settings("files/agent.yaml"),
    );
    assert!(found.ca_data.is_some() && found.keyring_data.is_some());
    assert_eq!(
        (found.ca_data, found.keyring_data),
        (expected.ca_data, expected.keyring_data)
    );
}

#[test]
fn the_root_services_files_keep_all_their_values() {
    let nodes: Vec<Enrolment> = round_trip("files/enrolment.json");
    assert!(nodes[0].choices.pods && nodes[0].choices.control_plane);
    assert!(matches!(
        nodes[2].access,
        ApiAccess::Pod {
            manages_keys: true,
            ..
        }
    ));

    let clusters: Vec<Cluster> = round_trip("files/cluster.json");
    assert_eq!(
        list(clusters[0].apiservers()),
        "10.88.0.11:6443, 10.88.0.12:6443"
    );
    assert_eq!(
        clusters[0].endpoint,
        ClusterEndpoint::Redirected("10.88.0.10:6443".into())
    );
}

fn keyring(release: usize, installer: &str) -> Keyring {
    Keyring::parse(texts(&format!("secrets/{installer}-keyring"))[release].as_bytes()).unwrap()
}

fn secret(release: usize, name: &str) -> Secret {
    serde_json::from_str(&texts(name)[release]).unwrap()
}

#[test]
fn the_secrets_of_the_package_and_the_chart_give_their_keys() {
    for (release, sa_key) in texts("secrets/sa.key").iter().enumerate() {
        let of_package = || SealingKey::from_signing_key(sa_key.clone().into());
        let mut of_chart = secret(release, "secrets/chart-sealing-key.json")
            .data
            .unwrap();
        let of_chart = SealingKey::derive(of_chart.remove("key").unwrap().0);
        for (name, key, installer) in [
            ("secrets/package.json", of_package(), "package"),
            ("files/secret.json", of_package(), "package"),
            ("secrets/chart.json", of_chart, "chart"),
        ] {
            let (secret, key) = (secret(release, name), key.unwrap());
            let shared = Shared::parse(&secret).unwrap().unwrap();
            assert_eq!(shared.cluster, "kubernetes");
            let expected = keyring(release, installer).verify_only_text();
            for key in [Some(&key), None] {
                let opened = shared.keyring(key).unwrap();
                assert_eq!(opened.can_sign(), key.is_some(), "{name}");
                assert_eq!(opened.verify_only_text(), expected);
            }

            // Otherwise control-plane nodes of two builds would overwrite each other's Secret.
            let repaired = Shared::repaired(&secret, &key, None).unwrap().unwrap();
            assert_eq!(repaired.to_secret().data, secret.data);
        }
    }
}

#[test]
fn the_agent_and_the_root_service_understand_a_release_and_speak_like_it() {
    let requests: Vec<Request> = round_trip("messages/to-agent.json");
    assert!(matches!(
        requests[..],
        [Request::Status, Request::Report(_), ..]
    ));
    let reports: Vec<AgentReport> = round_trip("messages/from-agent.json");
    assert_eq!(list(reports[1].orders.evicted.keys()), "10.88.0.12:6443");
}

#[test]
fn the_status_of_a_release_is_read_and_scripts_keep_its_fields() {
    /// All values of the fields that hold one of several words.
    #[derive(Serialize, Deserialize)]
    struct Words {
        state: Vec<HealthState>,
        sources: Vec<Source>,
        role: Vec<Role>,
        apiserver: Vec<ApiserverState>,
        redirect: Vec<RedirectState>,
        level: Vec<Level>,
        kind: Vec<FindingKind>,
    }
    round_trip::<Words>("output/words.json");
    round_trip::<Status>("output/status.json");
    round_trip::<ClusterView>("output/status-cluster.json");
    round_trip::<Vec<PeerStatus>>("output/peers.json");
    round_trip::<Vec<ClusterEvent>>("output/events.json");
}
