//! Computes the config file that the root service generates for the agent. This module does no I/O.
//!
//! If an input is invalid or missing, the files generated from it stay unchanged. So the agent
//! keeps its last working configuration, even after a reboot.

use std::net::SocketAddr;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;

use anyhow::{Error, Result, anyhow, bail};

use crate::config::{
    AGENT_FILE, ConfigError, HostPort, MAX_FILE_BYTES, OPERATOR_FILE, Settings, ca,
};
use crate::gossip::crypto::Keyring;
use crate::protection::verdict::Finding;
use crate::root::cluster::{Cluster, ClusterEndpoint};
use crate::root::keys::secret::{DEFAULT_CLUSTER, SealingKey, Shared};
use crate::root::node::choices::Choices;
use crate::root::node::state::File;
use crate::world::address::{dialable, wildcard_for};

/// The inputs that the root service has read from disk. `desired` computes the agent's config from
/// them.
pub(crate) struct Observed {
    /// The operator's config file, parsed and as raw text. A missing file counts as empty.
    pub(crate) operator: Result<(Settings, Vec<u8>)>,
    /// The last valid settings from the operator's config file.
    pub(crate) accepted: Option<Settings>,
    pub(crate) node: Node,
}

pub(crate) enum Node {
    /// The agent was set up without `prismesh enable`. `last_ca` is the CA that it uses now.
    ConfiguredByHand {
        last_ca: Option<String>,
    },
    Member(Box<MemberNode>),
    /// prismesh is enabled, but the node has left its cluster and has not joined another.
    Outside,
}

pub(crate) struct MemberNode {
    pub(crate) cluster: Cluster,
    /// The last known CA of the node's kubeconfig, as PEM.
    pub(crate) ca: Vec<u8>,
    /// The CA file, whose deletion shows that the node has left the cluster. [`None`] before the
    /// node joins, and while the kubeconfig cannot be read.
    pub(crate) ca_file: Option<PathBuf>,
    pub(crate) choices: Choices,
    pub(crate) probe_token: Option<Vec<u8>>,
    /// The content of the Secret that holds the gossip keys; [`None`] until the keys exist.
    pub(crate) secret: Option<Shared>,
    /// The key that decrypts the signing keyring in the Secret; [`None`] on a worker.
    pub(crate) sealing_key: Result<Option<SealingKey>>,
    /// The signing keyring that the agent has now.
    pub(crate) signing_keyring: Option<Keyring>,
}

#[derive(Default)]
pub(crate) struct Desired {
    /// The files to write, in this order. A content of [`None`] removes the file. Other files stay
    /// unchanged.
    pub(crate) files: Vec<(File, Option<Vec<u8>>)>,
    /// The first error that kept an input from being applied.
    pub(crate) problem: Option<Error>,
}

pub(crate) fn desired(observed: Observed) -> Desired {
    let mut desired = Desired::default();
    let node = &observed.node;
    if let Node::Member(member) = node
        && let Some(ca_file) = &member.ca_file
    {
        let path = ca_file.clone().into_os_string().into_vec();
        desired.files.push((File::Ca, Some(member.ca.clone())));
        desired.files.push((File::Joined, Some(path)));
    }

    let current = observed
        .operator
        .and_then(|(settings, text)| Ok((agent_settings(settings, node)?, text)));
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
                "{OPERATOR_FILE} cannot be applied, and its last valid content stays in force"
            )));
            // While the operator's file is invalid, use its last valid settings, so that the agent
            // still gets updates of keys and apiservers.
            match agent_settings(accepted, node) {
                Ok(settings) => settings,
                Err(_) => return desired,
            }
        }
    };

    desired
        .files
        .push((File::Agent, Some(agent_file(settings.clone()).into())));
    match node {
        Node::Member(member) => {
            desired.problem = desired.problem.or(member.problem_of_role(&settings));
        }
        Node::Outside => desired.files.extend(File::LEARNED.map(|file| (file, None))),
        Node::ConfiguredByHand { .. } => {}
    }
    desired
}

/// Merges the operator's settings over the discovered settings, and validates the result.
pub(crate) fn agent_settings(mut settings: Settings, node: &Node) -> Result<Settings> {
    match node {
        // Keep the previous CA if its file has vanished. Without a CA, the agent would trust any
        // server.
        Node::ConfiguredByHand { last_ca } => {
            settings
                .ca_data
                .get_or_insert(last_ca.clone().unwrap_or_default());
        }
        Node::Member(member) => {
            if let (Some(own), Some(secret)) = (&settings.cluster, &member.secret)
                && *own != secret.cluster
            {
                let problem = format!("the Secret names the cluster {}", secret.cluster);
                bail!(settings.error("cluster", problem, "remove this setting"));
            }
            // On loopback, the setting may name this node's own apiserver, so it needs a check first.
            settings.redirect.take_if(|server| {
                server
                    .parse()
                    .is_ok_and(|server: HostPort| server.is_localhost())
                    && member.cluster.endpoint.redirect() != Some(server)
            });
            settings = found_settings(member, &settings)?.overlay(&settings);
            let keyring = match (settings.apiservers.as_deref(), &member.secret) {
                (Some([_, ..]), _) => member.control_plane_keyring(),
                (_, Some(secret)) => secret.keyring(None).ok(),
                (_, None) => None,
            };
            settings.keyring_data = Some(keyring.map(|keys| keys.to_text()).unwrap_or_default());
        }
        // The node has left its cluster. Clear all endpoints, including the operator's, so that the
        // next join does not reach the old cluster.
        Node::Outside => {
            settings = Settings {
                cluster: Some("none".into()),
                gossip_listen: Some("off".into()),
                ca_data: Some(String::new()),
                apiservers: None,
                local_apiserver: None,
                load_balancers: None,
                static_endpoints: None,
                service_endpoints: None,
                former_service_endpoints: None,
                redirect: None,
                steer_pods: None,
                ..settings
            };
        }
    }
    settings.validate(None)?;
    let file = agent_file(settings.clone());
    if file.len() > MAX_FILE_BYTES
        || Settings::from_yaml(AGENT_FILE.as_ref(), file.as_bytes()).is_err()
    {
        bail!(ConfigError::new(
            OPERATOR_FILE,
            format!(
                "with the CA, the keys and the token, the settings are too large for the agent's file: {} of {MAX_FILE_BYTES} bytes",
                file.len()
            ),
            "name a CA file that has only the cluster's certificates",
        ));
    }
    Ok(settings)
}

fn agent_file(mut settings: Settings) -> String {
    // Drop the paths: the generated config embeds the CA, keyring and token, so the agent reads no
    // other file.
    settings.ca = None;
    settings.keyring = None;
    settings.probe_token_file = None;
    format!(
        "# Written by the root service of prismesh. Make your changes in {OPERATOR_FILE}.\n{}",
        settings.to_yaml()
    )
}

/// The agent's settings that the root service derives from the cluster, such as the seeds and the
/// CA. `operator` holds the settings that the operator wrote; the seeds' port is taken from there.
fn found_settings(member: &MemberNode, operator: &Settings) -> Result<Settings> {
    let cluster = &member.cluster;
    let name = member
        .secret
        .as_ref()
        .map_or(DEFAULT_CLUSTER, |secret| &secret.cluster);
    let mut found = Settings {
        cluster: Some(name.to_owned()),
        node: member.choices.node.clone(),
        seeds: Some(seeds(cluster, operator)),
        service_endpoints: Some(cluster.listed.iter().map(ToString::to_string).collect()),
        redirect: cluster.endpoint.redirect().map(str::to_owned),
        ca_data: Some(ca::to_pem(ca::parse(&member.ca)?)),
        ..Settings::default()
    };
    if found.redirect.is_none() && operator.redirect.is_none() {
        found.server_name.clone_from(&cluster.common_name);
    }
    // This setting tells the agent that the list comes from the API, where it can be forged. An
    // operator's own list needs no signatures.
    if operator.service_endpoints.is_none() {
        let departed = cluster.departed.keys().map(ToString::to_string);
        found.former_service_endpoints = Some(departed.collect());
    }
    // Setting `apiservers` gives the agent the control-plane role, which needs the signing keyring.
    // Also set it if the keyring's Secret does not exist yet, but this node will be able to decrypt
    // it. Waiting for the Secret would change the role later, and that restarts the agent.
    let awaits_keys = member.secret.is_none() && matches!(member.sealing_key, Ok(Some(_)));
    if let Some(own) = cluster.own_apiserver
        && (awaits_keys || member.control_plane_keyring().is_some())
    {
        found.apiservers = Some(vec![own.to_string()]);
        if cluster.is_behind_nat {
            let loopback = dialable(wildcard_for(own)).ip();
            found.local_apiserver = Some(SocketAddr::new(loopback, own.port()).to_string());
        }
    }
    if member.choices.pods && !matches!(cluster.endpoint, ClusterEndpoint::Refused { .. }) {
        found.steer_pods = cluster.cluster_ip.map(|address| address.to_string());
    }
    // Omit a damaged token: it would invalidate the whole config, and so block updates of keys and
    // apiservers.
    if let Some(token) = &member.probe_token
        && token.iter().all(u8::is_ascii_graphic)
    {
        found.probe_token_data = String::from_utf8(token.clone()).ok();
    }
    Ok(found)
}

/// The gossip seeds: the IP addresses of the other apiservers, with this node's gossip port.
fn seeds(cluster: &Cluster, operator: &Settings) -> Vec<String> {
    let listen = operator
        .gossip_listen
        .clone()
        .or(Settings::fixed_defaults().gossip_listen);
    let Ok(listen) = listen.unwrap_or_default().parse::<SocketAddr>() else {
        return Vec::new();
    };
    let mut others = cluster.apiservers();
    // Exclude this node: an agent whose only seed is its own address would report that it is
    // isolated.
    others.retain(|apiserver| Some(*apiserver) != cluster.own_apiserver);
    others
        .iter()
        .map(|other| SocketAddr::new(other.ip(), listen.port()).to_string())
        .collect()
}

impl MemberNode {
    /// The signing keyring from the Secret. If this node cannot read or decrypt that, falls back to
    /// the signing keyring that the agent already has.
    fn control_plane_keyring(&self) -> Option<Keyring> {
        if let (Some(secret), Ok(Some(key))) = (&self.secret, &self.sealing_key)
            && let Ok(keyring) = secret.keyring(Some(key))
        {
            return Some(keyring);
        }
        self.signing_keyring.clone()
    }

    /// Why this control-plane node cannot decrypt the signing keyring in the Secret, if it cannot.
    fn problem_of_role(&self, settings: &Settings) -> Option<Error> {
        const REMEDY: &str = "give `prismesh enable` the apiserver's --service-account-signing-key-file as \
                              --service-account-key, or give this node the chart's controlPlaneLabel";
        // Report nothing on a worker, which needs no signing keyring. A former control-plane node
        // can still have `own_apiserver`, so also require that the Service `kubernetes` lists that
        // address.
        let is_listed = self
            .cluster
            .own_apiserver
            .is_some_and(|own| self.cluster.listed.contains(&own));
        if !is_listed && settings.apiservers.is_none() {
            return None;
        }
        let reason = match &self.sealing_key {
            Ok(Some(key)) => self.secret.as_ref()?.keyring(Some(key)).err()?.to_string(),
            Ok(None) if self.signing_keyring.is_some() => {
                "the key that opens the signing keyring is gone".to_owned()
            }
            Ok(None) => {
                let reason = "this control-plane node has no key that opens the signing keyring, so other nodes learn later \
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
    use std::sync::LazyLock;

    use super::*;

    const BY_HAND: &str = "cluster: own\nkeyring-data: ''\nredirect: lb:6443\n";

    /// A CA file in PEM that contains the private key as well as the certificate.
    static CA: LazyLock<String> = LazyLock::new(|| {
        let ca = rcgen::generate_simple_self_signed(["ca".to_owned()]).unwrap();
        ca.signing_key.serialize_pem() + &ca.cert.pem()
    });
    static KEYS: LazyLock<Keyring> = LazyLock::new(Keyring::random);

    fn sealing_key(letter: u8) -> SealingKey {
        SealingKey::derive(vec![letter; 40]).unwrap()
    }

    fn worker() -> MemberNode {
        MemberNode {
            cluster: Cluster {
                listed: ["10.0.0.1:6443".parse().unwrap()].into(),
                departed: [("10.0.0.2:6443".parse().unwrap(), 0)].into(),
                endpoint: ClusterEndpoint::Redirected("lb:6443".into()),
                ..Cluster::default()
            },
            ca: CA.clone().into(),
            ca_file: None,
            choices: Choices::default(),
            probe_token: Some("a.token".into()),
            secret: Shared::new(Some("prod"), &KEYS, &sealing_key(b'a')).ok(),
            sealing_key: Ok(None),
            signing_keyring: None,
        }
    }

    fn control_plane(key: Result<Option<u8>>) -> MemberNode {
        let mut node = worker();
        node.cluster.own_apiserver = "10.0.0.1:6443".parse().ok();
        node.sealing_key = key.map(|letter| letter.map(sealing_key));
        node
    }

    fn reconcile(
        membership: Option<MemberNode>,
        operator: &str,
        accepted: Option<&str>,
    ) -> Desired {
        let node = match membership {
            Some(member) => Node::Member(member.into()),
            None => Node::ConfiguredByHand { last_ca: None },
        };
        reconcile_node(node, operator, accepted)
    }

    fn reconcile_node(node: Node, operator: &str, accepted: Option<&str>) -> Desired {
        let parse = |text: &str| Settings::from_yaml(OPERATOR_FILE.as_ref(), text.as_bytes());
        desired(Observed {
            operator: parse(operator)
                .map(|parsed| (parsed, operator.into()))
                .map_err(Error::from),
            accepted: accepted.map(|text| parse(text).unwrap()),
            node,
        })
    }

    impl Desired {
        /// The new content of a file, or else the word "kept" or "removed".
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
        let with_endpoint = |endpoint| {
            let mut node = worker();
            node.cluster.endpoint = endpoint;
            Some(node)
        };
        #[rustfmt::skip]
        let table = [
            (with_endpoint(ClusterEndpoint::Unknown), "redirect: lb:443", "redirect", "lb:443"),
            (with_endpoint(ClusterEndpoint::Unknown), "redirect: 127.0.0.1:6444", "redirect", ""),
            (with_endpoint(ClusterEndpoint::OwnApiserver), "redirect: localhost:6443", "redirect", ""),
            (with_endpoint(ClusterEndpoint::Redirected("[::1]:6444".into())), "redirect: '[::1]:6444'", "redirect", "[::1]:6444"),
            (None, BY_HAND, "redirect", "lb:6443"),
            (Some(worker()), "", "cluster", "prod"),
            (Some(worker()), "{}", "redirect", "lb:6443"),
            (Some(worker()), "", "seeds", "10.0.0.1:7447 10.0.0.2:7447"),
            (Some(worker()), "seeds: [cp:7447]", "seeds", "cp:7447"),
            (Some(worker()), "keyring: /k", "keyring", ""),
            (Some(worker()), "", "node", ""),
            (Some(worker()), "", "service-endpoints", "10.0.0.1:6443"),
            (Some(worker()), "", "former-service-endpoints", "10.0.0.2:6443"),
            (Some(worker()), "gossip-listen: 0.0.0.0:8000", "seeds", "10.0.0.1:8000 10.0.0.2:8000"),
            (Some(worker()), "", "probe-token-data", "a.token"),
            (Some(MemberNode { secret: None, ..worker() }), "", "redirect", "lb:6443"),
            (Some(control_plane(Ok(Some(b'a')))), "", "apiservers", "10.0.0.1:6443"),
            (Some(control_plane(Ok(Some(b'a')))), "", "seeds", "10.0.0.2:7447"),
        ];
        for (membership, operator, key, expected) in table {
            let desired = reconcile(membership, operator, None);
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
    fn the_agent_is_told_whether_the_list_comes_from_the_api() {
        for (operator, expected) in [
            ("", true),
            ("allow-cidrs: []", true),
            ("service-endpoints: [10.0.0.1:6443]", false),
        ] {
            let mut node = worker();
            node.cluster.departed.clear();
            let text = reconcile(Some(node), operator, None).text(File::Agent);
            let agent = Settings::from_yaml("a".as_ref(), text.as_bytes()).unwrap();
            let config = agent.validate(None).unwrap();
            assert_eq!(config.follows_service, expected, "{operator}");
            assert!(config.allow_cidrs.0.is_empty());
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
            let before = reconcile(is_enabled.then(worker), accepted, None);
            let after = reconcile(is_enabled.then(worker), wrong, Some(accepted));
            assert_eq!(after.text(File::Agent), before.text(File::Agent));
            assert_eq!(after.text(File::Accepted), "kept");
            assert_eq!(
                after.text(File::Agent).contains("prismesh-verify-only"),
                is_enabled
            );
            let problem = format!("{:#}", after.problem.unwrap());
            assert!(problem.contains(reason), "{problem}");

            let first = reconcile(is_enabled.then(worker), wrong, None);
            assert!(first.problem.is_some());
            assert_eq!(first.text(File::Agent), "kept");
        }
    }

    #[test]
    fn only_the_sealing_key_gives_the_signing_keyring_and_its_loss_keeps_it() {
        for (key, had_signing_keyring, gets_signing_keyring, has_problem) in [
            (Ok(Some(b'a')), false, true, false),
            (Ok(None), false, false, true),
            (Ok(Some(b'b')), false, false, true),
            (Ok(None), true, true, true),
            (Ok(Some(b'b')), true, true, true),
            (Err(anyhow!("unreadable")), true, true, true),
        ] {
            let mut node = control_plane(key);
            node.signing_keyring = had_signing_keyring.then(Keyring::random);
            let desired = reconcile(Some(node), "", None);
            assert_eq!(
                desired.text(File::Agent).contains("prismesh-signing"),
                gets_signing_keyring
            );
            assert_eq!(
                desired.text(File::Agent).contains("apiservers"),
                gets_signing_keyring
            );
            assert_eq!(desired.problem.is_some(), has_problem);
        }
    }

    #[test]
    fn a_node_that_has_left_forgets_its_cluster_and_redirects_nothing() {
        let old = "redirect: lb:6443\nstatic-endpoints: [cp:6443]\n";
        for (operator, accepted) in [(old, None), ("typo: 1", Some(old))] {
            let desired = reconcile_node(Node::Outside, operator, accepted);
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
        let desired = reconcile(Some(worker()), "", None);
        assert_eq!(
            [File::Ca, File::Joined, File::Cluster].map(|file| desired.text(file)),
            ["kept"; 3]
        );
    }

    #[test]
    fn a_file_that_the_agent_could_not_read_is_not_written() {
        let large = format!("probe-token-data: {}", "a".repeat(MAX_FILE_BYTES - 100));
        let after = reconcile(Some(worker()), &large, Some(""));
        assert_eq!(
            after.text(File::Agent),
            reconcile(Some(worker()), "", None).text(File::Agent)
        );
        assert_eq!(after.text(File::Accepted), "kept");
        assert!(format!("{:#}", after.problem.unwrap()).contains("too large"));
    }

    #[test]
    fn the_secret_cannot_add_a_setting() {
        for name in ["a\nadmin: 10.0.0.9:22", "a\"\nadmin: \"10.0.0.9:22", ""] {
            let mut node = worker();
            node.secret.as_mut().unwrap().cluster = name.into();
            assert!(
                !reconcile(Some(node), "", Some(""))
                    .text(File::Agent)
                    .contains("\nadmin")
            );
        }
    }

    #[test]
    fn the_agent_gets_the_certificate_of_the_ca_and_not_its_key() {
        let agent = reconcile(Some(worker()), "", None).text(File::Agent);
        assert!(agent.contains("CERTIFICATE") && !agent.contains("PRIVATE"));
    }

    #[test]
    fn a_ca_that_has_vanished_stays_in_force() {
        let last_ca = Some(CA.clone());
        let desired = reconcile_node(Node::ConfiguredByHand { last_ca }, BY_HAND, None);
        assert!(desired.text(File::Agent).contains("CERTIFICATE"));
    }
}
