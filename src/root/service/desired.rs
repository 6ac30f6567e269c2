//! What the agent's files should hold. This module reads and writes nothing.
//!
//! One rule covers all failures: a file whose inputs are wrong or missing keeps its content. A
//! mistake therefore changes nothing for the agent, now or after a reboot.

use anyhow::{Context as _, Error, Result, anyhow};

use crate::config::{Bundle, ConfigError, HostPort, OPERATOR_FILE, Settings, to_pem};
use crate::root::keys::secret::{SealingKey, Shared};
use crate::root::state::{Enrolment, File};

/// The inputs of a pass.
pub(crate) struct Observed {
    /// The operator's file, or why it cannot be used. A missing file is empty.
    pub(crate) operator: Result<Vec<u8>>,
    /// The last valid content of the operator's file.
    pub(crate) accepted: Option<Vec<u8>>,
    /// [`None`] if the agent is configured by hand.
    pub(crate) membership: Option<Membership>,
    /// kubeadm's CA file; [`None`] if it does not exist.
    pub(crate) ca: Result<Option<Vec<u8>>>,
}

/// The inputs that only an enabled node has.
pub(crate) struct Membership {
    pub(crate) enrolment: Enrolment,
    pub(crate) secret: Shared,
    /// [`None`] on a worker.
    pub(crate) sealing_key: Result<Option<SealingKey>>,
    /// `enable` has stored the cluster's CA, and the node has not joined since.
    pub(crate) is_before_join: bool,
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
    desired.files.push((File::Ca, copy_of_ca(observed.ca)));

    let membership = observed.membership.as_ref();
    let current = observed
        .operator
        .and_then(|text| Ok((agent_file(&text, membership)?, text)));
    let agent = match current {
        Ok((agent, text)) => {
            desired.files.push((File::Accepted, Some(text)));
            agent
        }
        Err(error) => {
            let Some(accepted) = observed.accepted else {
                desired.problem = Some(error);
                return desired;
            };
            desired.problem = Some(error.context(format!(
                "{OPERATOR_FILE} is rejected, and its last valid content stays in force"
            )));
            // Keys and seeds go on following the Secret while the operator's file is wrong.
            match agent_file(&accepted, membership) {
                Ok(agent) => agent,
                Err(_) => return desired,
            }
        }
    };

    // The agent's file must never name a keyring or a CA that is not there.
    match membership.map(keyring) {
        Some(Ok(keyring)) => desired.files.push((File::Keyring, Some(keyring))),
        Some(Err(error)) => desired.problem = desired.problem.or(Some(error)),
        None => {}
    }
    desired.files.push((File::Agent, Some(agent.into())));
    if membership.is_none() {
        desired.files.push((File::Keyring, None));
    }
    if !membership.is_some_and(|membership| membership.is_before_join) {
        desired.files.push((File::JoinCa, None));
    }
    desired
}

/// The copy has only certificates, because some installers keep the CA's key in the same file.
fn copy_of_ca(ca: Result<Option<Vec<u8>>>) -> Option<Vec<u8>> {
    // An empty copy tells the agent that the cluster has no CA yet. Without a copy the agent knows
    // that it cannot read the CA, and keeps the CA that it has.
    let Some(pem) = ca.ok()? else {
        return Some(Vec::new());
    };
    Some(to_pem(&Bundle::parse(&pem).ok()?.certificates).into())
}

/// The full keyring on a control-plane node, and the reader keyring on a worker.
fn keyring(membership: &Membership) -> Result<Vec<u8>> {
    let keyring = match &membership.sealing_key {
        Ok(key) => membership.secret.keyring(key.as_ref()),
        Err(error) => Err(anyhow!("{error:#}")),
    };
    Ok(keyring
        .context("the keyring is not updated")?
        .to_text()
        .into())
}

/// The operator's settings on top of the found settings, validated, as YAML.
fn agent_file(operator: &[u8], membership: Option<&Membership>) -> Result<String, ConfigError> {
    let mut settings = Settings::from_yaml(OPERATOR_FILE.as_ref(), operator)?;
    if let Some(membership) = membership {
        let cluster = &membership.secret.cluster;
        if settings.cluster.as_ref().is_some_and(|own| own != cluster) {
            let problem = format!("the Secret names the cluster {cluster}");
            return Err(settings.error("cluster", problem, "remove this setting"));
        }
        // A keyring that was made by hand would miss the next rotation.
        settings.keyring = None;
        settings = found_settings(membership).overlay(&settings);
    }
    let config = settings.validate(None)?;
    if config.is_core() && membership.is_some_and(|node| node.enrolment.apiserver.is_none()) {
        return Err(ConfigError::new(
            OPERATOR_FILE,
            "it makes this node a core member, but only control-plane nodes get the full keyring",
            "remove the settings apiservers and gossip-core",
        ));
    }
    Ok(format!(
        "# Written by the root service of prismesh. Make your changes in {OPERATOR_FILE}.\n{}",
        settings.to_yaml()
    ))
}

/// What `enable` and the Secret say.
pub(crate) fn found_settings(membership: &Membership) -> Settings {
    let Membership {
        enrolment, secret, ..
    } = membership;
    // An agent whose only seed is its own address would report that it is isolated.
    let own_ip = enrolment.apiserver.map(|apiserver| apiserver.ip());
    let others = secret.seeds.iter().filter(|seed| Some(seed.ip()) != own_ip);
    let mut seeds: Vec<String> = others.map(ToString::to_string).collect();
    // Seeds come from agents. An invalid seed must not keep the next keys from this node.
    seeds.retain(|seed| seed.parse::<HostPort>().is_ok());

    Settings {
        cluster: Some(secret.cluster.clone()),
        keyring: Some(File::Keyring.path()),
        seeds: Some(seeds),
        apiservers: enrolment.apiserver.map(|own| vec![own.to_string()]),
        redirect: enrolment.redirect.clone(),
        redirect_pods: enrolment.redirect_pods.map(|address| address.to_string()),
        // After the join the agent uses kubeadm's file, which follows a rotation of the CA.
        ca: membership.is_before_join.then(|| File::JoinCa.path()),
        ..Settings::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::crypto::Keyring;
    use crate::root::state::Access;

    const BY_HAND: &str = "cluster: own\nkeyring: /k\nredirect: lb:6443\n";

    fn sealing_key(letter: u8) -> SealingKey {
        SealingKey::derive(vec![letter; 40]).unwrap()
    }

    fn worker() -> Membership {
        let mut secret = Shared::new(Some("prod"), &Keyring::random(), &sealing_key(b'a')).unwrap();
        secret.seeds = ["10.0.0.1:7447", "10.0.0.2:7447", "0.0.0.0:0"]
            .map(|seed| seed.parse().unwrap())
            .into();
        Membership {
            enrolment: Enrolment {
                access: Access::Machine {
                    kubeconfig: "/kubelet.conf".into(),
                },
                apiserver: None,
                redirect: Some("lb:6443".into()),
                redirect_pods: None,
                was_configured_by_hand: false,
            },
            secret,
            sealing_key: Ok(None),
            is_before_join: false,
        }
    }

    fn control_plane(key: Result<u8>) -> Membership {
        let mut node = worker();
        node.enrolment.apiserver = "10.0.0.1:6443".parse().ok();
        node.sealing_key = key.map(|letter| Some(sealing_key(letter)));
        node
    }

    fn joining() -> Membership {
        Membership {
            is_before_join: true,
            ..worker()
        }
    }

    fn pass(membership: Option<Membership>, operator: &str, accepted: Option<&str>) -> Desired {
        desired(Observed {
            operator: Ok(operator.into()),
            accepted: accepted.map(Vec::from),
            membership,
            ca: Ok(None),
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
            (Some(worker()), "", "ca", ""),
            (Some(joining()), "", "ca", "/var/lib/prismesh-root/join-ca.crt"),
            (Some(control_plane(Ok(b'a'))), "", "apiservers", "10.0.0.1:6443"),
            (Some(control_plane(Ok(b'a'))), "", "seeds", "10.0.0.2:7447"),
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
            (true, "rebalance: true", "max-conections: 1", "max-connections"),
            (true, "rebalance: true", "\nadmin: nowhere", "config.yaml:2"),
            (true, "", "cluster: test", "the Secret names the cluster prod"),
            (true, "", "gossip-core: true", "only control-plane nodes"),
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
        for (node, expected) in [
            (worker(), "prismesh-reader"),
            (control_plane(Ok(b'a')), "prismesh-full"),
            (control_plane(Ok(b'b')), "kept"),
            (control_plane(Err(anyhow!("unreadable"))), "kept"),
        ] {
            let desired = pass(Some(node), "", None);
            assert!(desired.text(File::Keyring).contains(expected), "{expected}");
            assert_eq!(desired.problem.is_some(), expected == "kept");
        }
    }

    #[test]
    fn the_agents_file_never_names_a_file_that_is_not_there() {
        let files = pass(Some(worker()), "", None).files;
        let order: Vec<File> = files.into_iter().map(|(file, _)| file).collect();
        assert!(order.ends_with(&[File::Keyring, File::Agent, File::JoinCa]));
        assert_eq!(pass(Some(joining()), "", None).text(File::JoinCa), "kept");
        let order = pass(None, BY_HAND, None).files;
        assert!(order.ends_with(&[(File::Keyring, None), (File::JoinCa, None)]));
    }

    #[test]
    fn the_secret_cannot_add_a_setting() {
        for name in ["a\nadmin: 10.0.0.9:22", "a\"\nadmin: \"10.0.0.9:22", ""] {
            let mut node = worker();
            node.secret.cluster = name.into();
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
            assert_eq!(copy_of_ca(found), expected.map(Vec::from));
        }
    }
}
