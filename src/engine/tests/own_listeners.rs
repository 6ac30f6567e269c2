//! This agent's own listeners are not endpoints, whichever source names them.

use super::*;

/// The address of a listener of this agent.
fn own() -> Endpoint {
    address([10, 0, 0, 9])
}

fn set_own_listeners(harness: &mut Harness, listeners: &[Endpoint]) {
    harness.handle(Event::OwnListeners(listeners.iter().copied().collect()));
}

/// Number of notices that an own listener was ignored.
fn notices(harness: &Harness) -> usize {
    let is_ignored = |effect: &&(Moment, Effect)| {
        matches!(effect.1, Effect::Notice(Notice::OwnListenerIgnored { .. }))
    };
    harness.effects.iter().filter(is_ignored).count()
}

fn probes_to(harness: &Harness, endpoint: Endpoint) -> usize {
    let to = |effect: &&(Moment, Effect)| matches!(&effect.1, Effect::Probe(request) if request.endpoint == endpoint);
    harness.effects.iter().filter(to).count()
}

#[test]
fn an_own_listener_is_ignored_from_every_source_and_reported_once() {
    type AddOwnListener = fn(&mut Harness);
    let sources: [(Source, AddOwnListener); 5] = [
        (Source::Gossip, |harness| harness.record(1, &[own()])),
        (Source::Cache, |harness| {
            let endpoints = vec![cached(own(), None, secs(1))];
            harness.handle(Event::Cached {
                endpoints,
                cluster_size: 3,
            });
        }),
        (Source::Local, |harness| {
            harness.configure(&[(own(), Source::Local)]);
        }),
        (Source::Static, |harness| {
            harness.configure(&[(own(), Source::Static)]);
        }),
        (Source::LoadBalancer, |harness| {
            harness.configure(&[(own(), Source::LoadBalancer)]);
        }),
    ];
    for (source, add) in sources {
        let mut harness = Harness::worker(1);
        harness.set_server(own(), Server::Status(200));
        set_own_listeners(&mut harness, &[own()]);
        add(&mut harness);
        add(&mut harness);
        harness.run_for(secs(10));
        assert!(
            !harness.is_known(own()) && harness.ranked().is_empty(),
            "{source:?}"
        );
        assert_eq!(
            (notices(&harness), probes_to(&harness, own())),
            (1, 0),
            "{source:?}"
        );
        assert_eq!(harness.engine.ignored_listeners(), [(own(), source)]);
    }
}

#[test]
fn an_apiserver_at_another_port_of_the_same_address_is_used() {
    let mut harness = Harness::worker(1);
    let listener = Endpoint::from(SocketAddr::new(own().addr().ip(), 7445));
    set_own_listeners(&mut harness, &[listener]);
    harness.set_server(own(), Server::Status(200));
    harness.record(1, &[own(), listener]);
    harness.run_for(secs(5));
    assert_eq!(harness.ranked(), [own()]);
}

#[test]
fn a_new_own_listener_is_removed_even_as_the_last_endpoint() {
    let mut harness = Harness::worker(1);
    harness.set_server(own(), Server::Status(200));
    harness.record(1, &[own()]);
    harness.run_for(secs(5));
    assert_eq!(harness.ranked(), [own()]);
    set_own_listeners(&mut harness, &[own()]);
    assert!(harness.ranked().is_empty() && !harness.is_known(own()));
    let before = probes_to(&harness, own());
    harness.record(1, &[own()]);
    harness.run_for(secs(60));
    assert_eq!((notices(&harness), probes_to(&harness, own())), (1, before));
}

#[test]
fn an_address_that_this_machine_has_lost_is_an_endpoint_again() {
    let mut harness = Harness::worker(1);
    harness.set_server(own(), Server::Status(200));
    set_own_listeners(&mut harness, &[own()]);
    harness.record(1, &[own()]);
    harness.run_for(secs(1));
    set_own_listeners(&mut harness, &[]);
    harness.run_for(secs(5));
    assert_eq!(harness.ranked(), [own()]);
    assert_eq!(harness.engine.ignored_listeners(), []);
    set_own_listeners(&mut harness, &[own()]);
    assert_eq!(
        (notices(&harness), harness.ranked()),
        (2, vec![]),
        "it is reported again when the address returns"
    );
}

#[test]
fn an_ignored_listener_is_listed_only_while_a_source_names_it() {
    let mut harness = Harness::worker(1);
    set_own_listeners(&mut harness, &[own(), apiserver(8)]);
    harness.configure(&[(own(), Source::Static)]);
    harness.record(1, &[apiserver(8)]);
    assert_eq!(harness.engine.ignored_listeners().len(), 2);
    harness.configure(&[]);
    harness.record(1, &[apiserver(1)]);
    assert_eq!(harness.engine.ignored_listeners(), []);
}
