use std::collections::VecDeque;
use std::sync::Mutex;

use tokio::time::{Instant, advance, sleep};

use super::*;
use crate::world::BoxFuture;

/// A resolver that gives scripted answers and then fails. It records the time of each look-up.
#[derive(Default)]
struct Script {
    answers: Mutex<VecDeque<Answer>>,
    lookups: Mutex<Vec<Instant>>,
}

enum Answer {
    /// A DNS answer: addresses, and their TTL in seconds.
    Addresses(&'static [&'static str], u64),
    /// An answer from `/etc/hosts`, which replaces all previously known addresses.
    File(&'static [&'static str]),
    Fails,
    Hangs,
}

impl Script {
    fn of(answers: impl Into<VecDeque<Answer>>) -> Arc<Script> {
        Arc::new(Script {
            answers: Mutex::new(answers.into()),
            lookups: Mutex::default(),
        })
    }

    fn lookup_times(&self) -> Vec<u64> {
        let lookups = self.lookups.lock().unwrap();
        lookups
            .iter()
            .map(|at| (*at - lookups[0]).as_secs())
            .collect()
    }
}

impl Resolver for Script {
    fn lookup<'a>(&'a self, _: &'a str) -> BoxFuture<'a, io::Result<Lookup>> {
        self.lookups.lock().unwrap().push(Instant::now());
        let scripted = self.answers.lock().unwrap().pop_front();
        Box::pin(async move {
            let (addrs, ttl, complete) = match scripted.unwrap_or(Answer::Fails) {
                Answer::Addresses(addrs, ttl) => (addrs, ttl, false),
                Answer::File(addrs) => (addrs, 10, true),
                Answer::Fails => return Err(io::Error::other("scripted")),
                Answer::Hangs => std::future::pending().await,
            };
            Ok(Lookup {
                addrs: addrs.iter().map(|addr| addr.parse().unwrap()).collect(),
                ttl: Duration::from_secs(ttl),
                complete,
            })
        })
    }
}

fn named(name: &str) -> HostPort {
    HostPort {
        host: Host::Name(name.to_owned()),
        port: 6443,
    }
}

fn literal(ip: &str) -> HostPort {
    HostPort {
        host: Host::Ip(ip.parse().unwrap()),
        port: 6443,
    }
}

fn addresses(names: &Names, target: &HostPort) -> Option<Vec<String>> {
    Some(
        names
            .resolved
            .borrow()
            .get(target)?
            .iter()
            .map(ToString::to_string)
            .collect(),
    )
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_ip_address_is_available_at_once_and_a_name_once_it_resolves() {
    let script = Script::of([Answer::Addresses(&["10.0.0.2", "10.0.0.1", "fd00::1"], 60)]);
    let (_targets, watched) = watch::channel(vec![literal("10.1.1.1"), named("api")]);
    let names = Names::start(script, watched);
    assert_eq!(
        addresses(&names, &literal("10.1.1.1")).unwrap(),
        ["10.1.1.1:6443"]
    );
    assert_eq!(addresses(&names, &named("api")), None);
    names.resolved.clone().changed().await.unwrap();
    assert_eq!(
        addresses(&names, &named("api")).unwrap(),
        ["10.0.0.1:6443", "10.0.0.2:6443", "[fd00::1]:6443"]
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_name_is_looked_up_again_when_its_ttl_ends() {
    let script = Script::of([
        Answer::Addresses(&["10.0.0.1"], 60),
        Answer::Addresses(&["10.0.0.2"], 600),
    ]);
    let (_targets, watched) = watch::channel(vec![named("api")]);
    let names = Names::start(script.clone(), watched);
    sleep(Duration::from_secs(59)).await;
    assert_eq!(addresses(&names, &named("api")).unwrap(), ["10.0.0.1:6443"]);
    sleep(Duration::from_secs(2)).await;
    assert_eq!(
        addresses(&names, &named("api")).unwrap(),
        ["10.0.0.1:6443", "10.0.0.2:6443"]
    );
    assert_eq!(script.lookup_times(), [0, 60]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn known_addresses_stay_while_dns_fails_and_retries_back_off() {
    let script = Script::of([Answer::Addresses(&["10.0.0.1"], 10)]);
    let (_targets, watched) = watch::channel(vec![named("api")]);
    let names = Names::start(script.clone(), watched);
    sleep(Duration::from_secs(3600)).await;
    assert_eq!(addresses(&names, &named("api")).unwrap(), ["10.0.0.1:6443"]);
    assert_eq!(
        script.lookup_times()[..9],
        [0, 10, 11, 13, 17, 25, 41, 71, 101]
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_name_without_an_address_is_looked_up_every_2_s() {
    let script = Script::of([]);
    let (_targets, watched) = watch::channel(vec![named("api")]);
    let _names = Names::start(script.clone(), watched);
    sleep(Duration::from_secs(60)).await;
    assert_eq!(script.lookup_times()[..6], [0, 1, 3, 5, 7, 9]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_look_up_that_hangs_delays_no_other_name() {
    let script = Script::of([Answer::Hangs, Answer::Addresses(&["10.0.0.2"], 600)]);
    let (_targets, watched) = watch::channel(vec![named("a"), named("b")]);
    let names = Names::start(script, watched);
    sleep(Duration::from_millis(1)).await;
    assert_eq!(addresses(&names, &named("a")), None);
    assert_eq!(addresses(&names, &named("b")).unwrap(), ["10.0.0.2:6443"]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_change_of_targets_causes_look_ups_of_new_names_only() {
    let script = Script::of([
        Answer::Addresses(&["10.0.0.1"], 600),
        Answer::Addresses(&["10.0.0.2"], 600),
    ]);
    let (targets, watched) = watch::channel(vec![named("a")]);
    let names = Names::start(script.clone(), watched);
    sleep(Duration::from_secs(5)).await;
    targets.send_replace(vec![named("a"), named("b"), literal("10.0.0.3")]);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(script.lookup_times(), [0, 5]);
    assert_eq!(names.resolved.borrow().len(), 3);
    targets.send_replace(vec![named("b")]);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(
        names.resolved.borrow().keys().cloned().collect::<Vec<_>>(),
        [named("b")]
    );
    drop(targets);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(addresses(&names, &named("b")).unwrap(), ["10.0.0.2:6443"]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_answer_without_a_change_is_not_published() {
    let script = Script::of([
        Answer::Addresses(&["10.0.0.1", "10.0.0.2"], 10),
        Answer::Addresses(&["10.0.0.2", "10.0.0.1"], 600),
    ]);
    let (_targets, watched) = watch::channel(vec![named("a")]);
    let names = Names::start(script, watched);
    let mut resolved = names.resolved.clone();
    resolved.changed().await.unwrap();
    resolved.mark_unchanged();
    advance(Duration::from_secs(11)).await;
    sleep(Duration::from_secs(1)).await;
    assert!(!resolved.has_changed().unwrap());
}

#[tokio::test(crate = "lab::virtual_time")]
async fn rotating_answers_change_nothing_once_all_addresses_are_known() {
    let turns: [&[&str]; 3] = [
        &["10.0.0.1", "10.0.0.2"],
        &["10.0.0.3", "10.0.0.4"],
        &["10.0.0.5", "fd00::1"],
    ];
    for ttl in [5, 60, 300] {
        let script = Script::of(
            (0..1000)
                .map(|n| Answer::Addresses(turns[n % 3], ttl))
                .collect::<Vec<_>>(),
        );
        let (_targets, watched) = watch::channel(vec![named("api")]);
        let names = Names::start(script, watched);
        sleep(Duration::from_secs(3 * ttl)).await;
        let mut resolved = names.resolved.clone();
        resolved.mark_unchanged();
        assert_eq!(
            addresses(&names, &named("api")).unwrap().len(),
            6,
            "TTL {ttl}"
        );
        sleep(Duration::from_secs(900)).await;
        assert!(!resolved.has_changed().unwrap(), "TTL {ttl}");
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_address_goes_after_5_minutes_and_3_answers_without_it() {
    for (ttl, goes) in [(5, 300..=306), (60, 300..=361), (200, 600..=601)] {
        let mut answers = vec![Answer::Addresses(&["10.0.0.1"], ttl)];
        answers.extend((0..100).map(|_| Answer::Addresses(&["10.0.0.2"], ttl)));
        let (_targets, watched) = watch::channel(vec![named("api")]);
        let names = Names::start(Script::of(answers), watched);
        sleep(Duration::from_millis(1)).await;
        let mut after = 0;
        while addresses(&names, &named("api"))
            .unwrap()
            .contains(&"10.0.0.1:6443".to_owned())
        {
            sleep(Duration::from_secs(1)).await;
            after += 1;
        }
        assert!(goes.contains(&after), "TTL {ttl}: {after} s");
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_complete_answer_replaces_all_addresses_at_once() {
    let script = Script::of([
        Answer::Addresses(&["10.0.0.1", "fd00::1"], 10),
        Answer::File(&["10.0.0.2"]),
        Answer::File(&["10.0.0.3"]),
    ]);
    let (_targets, watched) = watch::channel(vec![named("api")]);
    let names = Names::start(script, watched);
    sleep(Duration::from_secs(11)).await;
    assert_eq!(addresses(&names, &named("api")).unwrap(), ["10.0.0.2:6443"]);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(addresses(&names, &named("api")).unwrap(), ["10.0.0.3:6443"]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn the_number_of_addresses_is_bounded() {
    let many: Vec<String> = (0..40)
        .map(|n| format!("10.0.0.{n}"))
        .chain((0..40).map(|n| format!("fd00::{n:x}")))
        .collect();
    let all: &'static [&'static str] = many
        .leak()
        .iter()
        .map(String::as_str)
        .collect::<Vec<_>>()
        .leak();
    let answers = (0..200).map(|n| {
        let from = n * 10 % 40;
        Answer::Addresses(if n == 0 { all } else { &all[from..from + 10] }, 5)
    });
    let (_targets, watched) = watch::channel(vec![named("api")]);
    let names = Names::start(Script::of(answers.collect::<Vec<_>>()), watched);
    sleep(Duration::from_millis(1)).await;
    sleep(Duration::from_secs(60)).await;
    assert_eq!(addresses(&names, &named("api")).unwrap().len(), 48);
}
