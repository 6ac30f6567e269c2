//! What the agent's files should hold. This module reads and writes nothing.
//!
//! One rule covers all failures: a file whose inputs are wrong or missing keeps its content. A
//! mistake therefore changes nothing for the agent, now or after a reboot.

use std::net::SocketAddr;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;

use anyhow::{Error, Result, anyhow};

use crate::config::{Bundle, ConfigError, OPERATOR_FILE, Settings, to_pem};
use crate::engine::verdict::Finding;
use crate::gossip::crypto::Keyring;
use crate::root::cluster::{Cluster, ClusterEndpoint};
use crate::root::keys::secret::{DEFAULT_CLUSTER, SealingKey, Shared};
use crate::root::state::File;

/// The inputs of a pass.
pub(crate) struct Observed {
    /// The operator's file, or why it cannot be used. A missing file is empty.
    pub(crate) operator: Result<Vec<u8>>,
    /// The last valid content of the operator's file.
    pub(crate) accepted: Option<Vec<u8>>,
    pub(crate) node: Node,
}

pub(crate) enum Node {
    /// Not enabled. `ca` is kubeadm's CA file; [`None`] if it does not exist.
    ConfiguredByHand {
        ca: Result<Option<Vec<u8>>>,
    },
    Member(Box<Membership>),
    /// Enabled, but the node has left its cluster, and knows no other cluster yet.
    Outside,
}

pub(crate) struct Membership {
    pub(crate) cluster: Cluster,
    /// [`None`] before the join, and while the kubeconfig cannot be read.
    pub(crate) ca: Option<NodeCa>,
    pub(crate) has_pods: bool,
    pub(crate) has_probe_token: bool,
    /// [`None`] while the cluster has no keys.
    pub(crate) secret: Option<Shared>,
    /// [`None`] on a worker.
    pub(crate) sealing_key: Result<Option<SealingKey>>,
    /// The full keyring that the agent has now.
    pub(crate) full_keyring: Option<Keyring>,
}

/// The CA of the node's kubeconfig.
pub(crate) struct NodeCa {
    pub(crate) pem: Vec<u8>,
    /// The file that is deleted when the node leaves.
    pub(crate) file: PathBuf,
}

#[derive(Default)]
pub(crate) struct Desired {
    /// In the order in which they must be written. [`None`] removes a file, and a file that is not
    /// listed stays as it is.
    pub(crate) files: Vec<(File, Option<Vec<u8>>)>,
    /// The first reason why an input is not in force.
    pub(crate) problem: Option<Error>,
}

pub(crate) fn desired(observed: Observed) -> Desired {
    let mut desired = Desired::default();
    let node = &observed.node;
    match node {
        Node::ConfiguredByHand { ca } => desired.files.push((File::Ca, copy_of_ca(ca))),
        Node::Member(member) => {
            if let Some(ca) = &member.ca {
                desired.files.push((File::Ca, Some(ca.pem.clone())));
                desired.files.push((
                    File::Joined,
                    Some(ca.file.clone().into_os_string().into_vec()),
                ));
            }
        }
        Node::Outside => {}
    }

    let current = observed
        .operator
        .and_then(|text| Ok((agent_settings(&text, node)?, text)));
    let settings = match current {
        Ok((settings, text)) => {
            desired.files.push((File::Accepted, Some(text)));
            settings
        }
        Err(error) => {
            let Some(accepted) = observed.accepted else {
                desired.problem = Some(error);
                return desired;
            };
            desired.problem = Some(error.context(format!(
                "{OPERATOR_FILE} is rejected, and its last valid content stays in force"
            )));
            // Keys and apiservers go on following the cluster while the operator's file is wrong.
            match agent_settings(&accepted, node) {
                Ok(settings) => settings,
                Err(_) => return desired,
            }
        }
    };
    let agent = format!(
        "# Written by the root service of prismesh. Make your changes in {OPERATOR_FILE}.\n{}",
        settings.to_yaml()
    );

    // A file is written before the agent's file names it, and removed afterwards.
    let mut removed: &[File] = &[];
    match node {
        Node::Member(member) => {
            let keyring = match settings.apiservers.as_deref() {
                Some([_, ..]) => member.core_keyring(),
                _ => member
                    .secret
                    .as_ref()
                    .and_then(|secret| secret.keyring(None).ok()),
            };
            desired.files.push((
                File::Keyring,
                keyring.map(|keyring| keyring.to_text().into()),
            ));
            desired.problem = desired.problem.or(member.problem_of_role(&settings));
        }
        Node::ConfiguredByHand { .. } => removed = &[File::Keyring],
        Node::Outside => removed = &File::LEARNED,
    }
    desired.files.push((File::Agent, Some(agent.into())));
    desired
        .files
        .extend(removed.iter().map(|file| (*file, None)));
    desired
}

/// The copy has only certificates, because some installers keep the CA's key in the same file.
fn copy_of_ca(ca: &Result<Option<Vec<u8>>>) -> Option<Vec<u8>> {
    // An empty copy tells the agent that the cluster has no CA yet. Without a copy the agent knows
    // that it cannot read the CA, and keeps the CA that it has.
    let Some(pem) = ca.as_ref().ok()? else {
        return Some(Vec::new());
    };
    Some(to_pem(&Bundle::parse(pem).ok()?.certificates).into())
}

/// The operator's settings on top of the found settings, validated.
fn agent_settings(operator: &[u8], node: &Node) -> Result<Settings, ConfigError> {
    let mut settings = Settings::from_yaml(OPERATOR_FILE.as_ref(), operator)?;
    match node {
        Node::ConfiguredByHand { .. } => {}
        Node::Member(member) => {
            if let (Some(own), Some(secret)) = (&settings.cluster, &member.secret)
                && *own != secret.cluster
            {
                let problem = format!("the Secret names the cluster {}", secret.cluster);
                return Err(settings.error("cluster", problem, "remove this setting"));
            }
            // A keyring that was made by hand would miss the next rotation.
            settings.keyring = None;
            settings = found_settings(node, &settings).overlay(&settings);
        }
        // Even the operator's addresses would lead the next join to the old cluster.
        Node::Outside => {
            settings = Settings {
                apiservers: None,
                local_apiserver: None,
                load_balancers: None,
                static_endpoints: None,
                service_endpoints: None,
                former_service_endpoints: None,
                redirect: None,
                steer_pods: None,
                ..settings.clone().overlay(&found_settings(node, &settings))
            };
        }
    }
    settings.validate(None)?;
    Ok(settings)
}

/// The settings that the root service has found, for a node whose `operator` has written these.
pub(crate) fn found_settings(node: &Node, operator: &Settings) -> Settings {
    let member = match node {
        Node::Member(member) => member,
        Node::ConfiguredByHand { .. } => return Settings::default(),
        Node::Outside => {
            return Settings {
                cluster: Some("none".into()),
                gossip_listen: Some("off".into()),
                ..Settings::default()
            };
        }
    };
    let cluster = &member.cluster;
    let name = member
        .secret
        .as_ref()
        .map_or(DEFAULT_CLUSTER, |secret| &secret.cluster);
    let mut found = Settings {
        cluster: Some(name.to_owned()),
        keyring: Some(File::Keyring.path()),
        seeds: Some(seeds(cluster, operator)),
        service_endpoints: Some(cluster.listed.iter().map(ToString::to_string).collect()),
        former_service_endpoints: Some(cluster.departed.keys().map(ToString::to_string).collect()),
        redirect: cluster.endpoint.redirect().map(str::to_owned),
        ca: Some(File::Ca.path()),
        ..Settings::default()
    };
    // A node with the sealing key takes its role before the cluster has keys, because a new role needs
    // a restart of the agent.
    let awaits_keys = member.secret.is_none() && matches!(member.sealing_key, Ok(Some(_)));
    if let Some(own) = cluster.own_apiserver
        && (awaits_keys || member.core_keyring().is_some())
    {
        found.apiservers = Some(vec![own.to_string()]);
    }
    if member.has_pods && !matches!(cluster.endpoint, ClusterEndpoint::Refused { .. }) {
        found.steer_pods = cluster.cluster_ip.map(|address| address.to_string());
    }
    if member.has_probe_token {
        found.probe_token_file = Some(File::ProbeToken.path());
    }
    found
}

/// The other apiservers' nodes, at the port on which this node gossips.
fn seeds(cluster: &Cluster, operator: &Settings) -> Vec<String> {
    let listen = operator
        .gossip_listen
        .clone()
        .or(Settings::fixed_defaults().gossip_listen);
    let Ok(listen) = listen.unwrap_or_default().parse::<SocketAddr>() else {
        return Vec::new();
    };
    let mut others = cluster.apiservers();
    // An agent whose only seed is its own address would report that it is isolated.
    others.retain(|apiserver| Some(*apiserver) != cluster.own_apiserver);
    others
        .iter()
        .map(|other| SocketAddr::new(other.ip(), listen.port()).to_string())
        .collect()
}

impl Membership {
    /// The full keyring from the Secret, or else the full keyring that the agent has.
    fn core_keyring(&self) -> Option<Keyring> {
        if let (Some(secret), Ok(Some(key))) = (&self.secret, &self.sealing_key)
            && let Ok(keyring) = secret.keyring(Some(key))
        {
            return Some(keyring);
        }
        self.full_keyring.clone()
    }

    /// Why a control-plane node cannot follow the Secret's full keyring.
    fn problem_of_role(&self, settings: &Settings) -> Option<Error> {
        const REMEDY: &str = "give `prismesh enable` the apiserver's --service-account-signing-key-file as \
                              --service-account-key, or give this node the chart's controlPlaneLabel";
        // A node that has joined again as a worker may have found its former apiserver still listed.
        let is_listed = self
            .cluster
            .own_apiserver
            .is_some_and(|own| self.cluster.listed.contains(&own));
        if !is_listed && settings.apiservers.is_none() {
            return None;
        }
        let reason = match &self.sealing_key {
            Ok(Some(key)) => self.secret.as_ref()?.keyring(Some(key)).err()?.to_string(),
            Ok(None) if self.full_keyring.is_some() => {
                "the key that opens the full keyring is gone".to_owned()
            }
            Ok(None) => {
                let reason = "this control-plane node has no key that opens the full keyring, so other nodes learn later \
                              that its apiserver has failed";
                return Some(anyhow!(Finding::warning(reason, REMEDY)));
            }
            Err(error) => format!("{error:#}"),
        };
        Some(anyhow!(Finding::degraded(reason, REMEDY)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BY_HAND: &str = "cluster: own\nkeyring: /k\nredirect: lb:6443\n";

    fn sealing_key(letter: u8) -> SealingKey {
        SealingKey::derive(vec![letter; 40]).unwrap()
    }

    fn worker() -> Membership {
        Membership {
            cluster: Cluster {
                listed: ["10.0.0.1:6443".parse().unwrap()].into(),
                departed: [("10.0.0.2:6443".parse().unwrap(), 0)].into(),
                endpoint: ClusterEndpoint::Redirected("lb:6443".into()),
                ..Cluster::default()
            },
            ca: None,
            has_pods: false,
            has_probe_token: true,
            secret: Shared::new(Some("prod"), &Keyring::random(), &sealing_key(b'a')).ok(),
            sealing_key: Ok(None),
            full_keyring: None,
        }
    }

    fn control_plane(key: Result<Option<u8>>) -> Membership {
        let mut node = worker();
        node.cluster.own_apiserver = "10.0.0.1:6443".parse().ok();
        node.sealing_key = key.map(|letter| letter.map(sealing_key));
        node
    }

    fn pass(membership: Option<Membership>, operator: &str, accepted: Option<&str>) -> Desired {
        desired(Observed {
            operator: Ok(operator.into()),
            accepted: accepted.map(Vec::from),
            node: match membership {
                Some(member) => Node::Member(member.into()),
                None => Node::ConfiguredByHand { ca: Ok(None) },
            },
        })
    }

    impl Desired {
        /// The new content of a file, `kept` or `removed`.
        fn text(&self, wanted: File) -> String {
            match self.files.iter().find(|(file, _)| *file == wanted) {
                Some((_, Some(content))) => String::from_utf8(content.clone()).unwrap(),
                Some((_, None)) => "removed".into(),
                None => "kept".into(),
            }
        }
    }

    #[test]
    fn the_agent_gets_the_operators_settings_on_top_of_the_found_ones() {
        #[rustfmt::skip]
        let table = [
            (None, BY_HAND, "keyring", "/k"),
            (None, BY_HAND, "redirect", "lb:6443"),
            (Some(worker()), "", "cluster", "prod"),
            (Some(worker()), "{}", "redirect", "lb:6443"),
            (Some(worker()), "", "seeds", "10.0.0.1:7447 10.0.0.2:7447"),
            (Some(worker()), "seeds: [cp:7447]", "seeds", "cp:7447"),
            (Some(worker()), "keyring: /k", "keyring", "/var/lib/prismesh-root/keyring"),
            (Some(worker()), "", "node", ""),
            (Some(worker()), "", "ca", "/var/lib/prismesh-root/ca.crt"),
            (Some(worker()), "", "service-endpoints", "10.0.0.1:6443"),
            (Some(worker()), "", "former-service-endpoints", "10.0.0.2:6443"),
            (Some(worker()), "gossip-listen: 0.0.0.0:8000", "seeds", "10.0.0.1:8000 10.0.0.2:8000"),
            (Some(worker()), "", "probe-token-file", "/var/lib/prismesh-root/probe-token"),
            (Some(Membership { secret: None, ..worker() }), "", "redirect", "lb:6443"),
            (Some(control_plane(Ok(Some(b'a')))), "", "apiservers", "10.0.0.1:6443"),
            (Some(control_plane(Ok(Some(b'a')))), "", "seeds", "10.0.0.2:7447"),
        ];
        for (membership, operator, key, expected) in table {
            let desired = pass(membership, operator, None);
            assert!(desired.problem.is_none(), "{:?}", desired.problem);
            assert_eq!(desired.text(File::Accepted), operator);
            let agent = Settings::from_yaml("a".as_ref(), desired.text(File::Agent).as_bytes());
            assert_eq!(
                agent.unwrap().values(key).join(" "),
                expected,
                "{key} of {operator:?}"
            );
        }
    }

    #[test]
    fn a_wrong_file_is_reported_and_its_last_valid_content_stays() {
        #[rustfmt::skip]
        let table = [
            (false, BY_HAND, "", "cluster"),
            (false, BY_HAND, "cluster: [", "config.yaml:1"),
            (true, "log-level: debug", "max-conections: 1", "max-connections"),
            (true, "log-level: debug", "\nadmin: nowhere", "config.yaml:2"),
            (true, "", "cluster: test", "the Secret names the cluster prod"),
        ];
        for (is_enabled, accepted, wrong, reason) in table {
            let before = pass(is_enabled.then(worker), accepted, None);
            let after = pass(is_enabled.then(worker), wrong, Some(accepted));
            assert_eq!(after.text(File::Agent), before.text(File::Agent));
            assert_eq!(after.text(File::Accepted), "kept");
            assert_eq!(
                after.text(File::Keyring).contains("prismesh-reader"),
                is_enabled
            );
            let problem = format!("{:#}", after.problem.unwrap());
            assert!(problem.contains(reason), "{problem}");

            let first = pass(is_enabled.then(worker), wrong, None);
            assert!(first.problem.is_some());
            assert_eq!(
                [File::Agent, File::Keyring].map(|file| first.text(file)),
                ["kept"; 2]
            );
        }
    }

    #[test]
    fn only_the_sealing_key_gives_the_full_keyring_and_its_loss_keeps_it() {
        for (key, had_full_keyring, gets_full_keyring, has_problem) in [
            (Ok(Some(b'a')), false, true, false),
            (Ok(None), false, false, true),
            (Ok(Some(b'b')), false, false, true),
            (Ok(None), true, true, true),
            (Ok(Some(b'b')), true, true, true),
            (Err(anyhow!("unreadable")), true, true, true),
        ] {
            let mut node = control_plane(key);
            node.full_keyring = had_full_keyring.then(Keyring::random);
            let desired = pass(Some(node), "", None);
            assert_eq!(
                desired.text(File::Keyring).contains("prismesh-full"),
                gets_full_keyring
            );
            assert_eq!(
                desired.text(File::Agent).contains("apiservers"),
                gets_full_keyring
            );
            assert_eq!(desired.problem.is_some(), has_problem);
        }
    }

    #[test]
    fn a_node_that_has_left_forgets_its_cluster_and_redirects_nothing() {
        let old = "redirect: lb:6443\nstatic-endpoints: [cp:6443]\n";
        for (operator, accepted) in [(old, None), ("typo: 1", Some(old.into()))] {
            let desired = desired(Observed {
                operator: Ok(operator.into()),
                accepted,
                node: Node::Outside,
            });
            let agent = desired.text(File::Agent);
            assert!(agent.contains("none") && !agent.contains("6443"), "{agent}");
            assert!(
                desired
                    .files
                    .ends_with(&File::LEARNED.map(|file| (file, None)))
            );
        }
    }

    #[test]
    fn a_kubeconfig_that_cannot_be_read_keeps_the_ca_and_the_membership() {
        let desired = pass(Some(worker()), "", None);
        assert_eq!(
            [File::Ca, File::Joined, File::Cluster].map(|file| desired.text(file)),
            ["kept"; 3]
        );
    }

    #[test]
    fn the_secret_cannot_add_a_setting() {
        for name in ["a\nadmin: 10.0.0.9:22", "a\"\nadmin: \"10.0.0.9:22", ""] {
            let mut node = worker();
            node.secret.as_mut().unwrap().cluster = name.into();
            assert!(
                !pass(Some(node), "", Some(""))
                    .text(File::Agent)
                    .contains("\nadmin")
            );
        }
    }

    #[test]
    fn the_copy_of_the_ca_has_no_key_and_tells_missing_from_unreadable() {
        let ca = rcgen::generate_simple_self_signed(["ca".to_owned()]).unwrap();
        let with_key = ca.signing_key.serialize_pem() + &ca.cert.pem();
        for (found, expected) in [
            (Ok(Some(with_key.into())), Some(to_pem([ca.cert.der()]))),
            (Ok(None), Some(String::new())),
            (Ok(Some("no certificate".into())), None),
            (Err(anyhow!("unreadable")), None),
        ] {
            assert_eq!(copy_of_ca(&found), expected.map(Vec::from));
        }
    }
}
