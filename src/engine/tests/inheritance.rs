//! Connections that the previous agent has handed over.

use super::*;

impl Harness {
    /// Takes over one connection to each of these endpoints.
    pub(super) fn inherit(&mut self, endpoints: &[Endpoint], configured: &[Configured]) {
        self.handle(Event::Inherited {
            endpoints: endpoints.iter().copied().collect(),
            configured: configured.to_vec(),
        });
        for endpoint in endpoints {
            self.set_connections(*endpoint, 1);
        }
    }
}

/// A worker that has just started. Its configuration names apiserver 1, and 1 to 3 answer.
fn restarted() -> Harness {
    let mut harness = Harness::worker(1);
    for n in 1..=3 {
        harness.set_server(apiserver(n), Server::Status(200));
    }
    harness.configure(&[(apiserver(1), Source::Static)]);
    harness
}

fn untrusted() -> Server {
    Server::Ends(ProbeOutcome::Untrusted("another CA".into()))
}

#[test]
fn an_endpoint_that_nothing_names_keeps_its_connections_until_it_hangs() {
    let mut harness = restarted();
    harness.inherit(&[apiserver(2)], &[]);
    harness.run_for(secs(100));
    assert_eq!(harness.ranked(), [apiserver(1)]);
    assert_eq!(harness.resets(apiserver(2), Moment::START), []);
    harness.set_server(apiserver(2), Server::Hung);
    harness.run_for(secs(8));
    assert_ne!(harness.resets(apiserver(2), Moment::START), []);
    harness.set_connections(apiserver(2), 0);
    assert!(!harness.is_known(apiserver(2)));
}

#[test]
fn a_late_source_makes_an_inherited_endpoint_eligible() {
    let mut harness = restarted();
    harness.inherit(&[apiserver(2)], &[]);
    harness.run_for(secs(10));
    harness.record(2, &[apiserver(2)]);
    assert_eq!(harness.ranked(), [apiserver(1), apiserver(2)]);
}

#[test]
fn a_load_balancer_is_probed_by_its_name_before_dns_answers() {
    let mut harness = restarted();
    let former = Configured {
        server_name: Some("api.example".into()),
        ..configured(apiserver(2), Source::LoadBalancer)
    };
    harness.inherit(&[apiserver(2)], std::slice::from_ref(&former));
    let (_, probe) = &harness.probes(apiserver(2), Moment::START)[0];
    assert_eq!(probe.server_name, former.server_name);
    assert!(harness.engine.last_configuration().contains(&former));
}

#[test]
fn only_a_rejected_first_certificate_resets_inherited_connections() {
    let mut harness = restarted();
    harness.set_server(apiserver(2), untrusted());
    harness.set_server(apiserver(3), Server::Ends(ProbeOutcome::Refused));
    let wrong_name = ProbeOutcome::WrongName("another name".into());
    harness.set_server(apiserver(4), Server::Ends(wrong_name));
    harness.inherit(&[1, 2, 3, 4].map(apiserver), &[]);
    harness.run_for(secs(30));
    // This certificate is of no concern to connections that were made with the last one.
    harness.set_server(apiserver(1), untrusted());
    harness.run_for(secs(30));
    let resets = harness.resets_for_trust(Moment::START);
    let reset: Vec<Endpoint> = resets.iter().map(|(_, endpoint)| *endpoint).collect();
    assert_eq!(reset, [2, 4].map(apiserver));
}

#[test]
fn allow_cidrs_excludes_inherited_endpoints_unless_they_were_configured() {
    let networks = || Event::AllowedNetworks(vec!["192.0.2.0/24".parse().unwrap()]);
    let former = [configured(apiserver(3), Source::Static)];
    for is_reloaded in [false, true] {
        let mut harness = restarted();
        if !is_reloaded {
            harness.handle(networks());
        }
        harness.inherit(&[1, 2, 3].map(apiserver), &former);
        harness.handle(networks());
        let resets = harness.resets_for_trust(Moment::START);
        assert_eq!(resets, [(Moment::START, apiserver(2))]);
    }
}
