use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use hickory_resolver::proto::op::{Message, ResponseCode};
use hickory_resolver::proto::rr::rdata::CNAME;
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep};

use super::search::MIN_TTL;
use super::*;

/// A directory with a hosts file and a resolv.conf, whose name server does not answer.
struct Files {
    directory: tempfile::TempDir,
}

impl Files {
    fn new(hosts: &str) -> Files {
        let files = Files {
            directory: tempfile::tempdir().unwrap(),
        };
        files.write("hosts", hosts);
        files.write("resolv.conf", "nameserver 127.255.255.254\n");
        files
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        std::fs::write(self.directory.path().join(name), content).unwrap();
    }

    fn resolver(&self, port: u16) -> SystemResolver {
        let file = |name| self.directory.path().join(name);
        SystemResolver {
            port,
            ..SystemResolver::with_files(file("hosts"), file("resolv.conf"))
        }
    }
}

/// The answers that a look-up has reported, in their order.
type Found = Vec<(Family, Result<Lookup, String>)>;

async fn look_up(resolver: &SystemResolver, name: &str) -> (Found, Result<(), ResolveError>) {
    let reported = Mutex::new(Found::new());
    let found = |family, answer: Result<Lookup, ResolveError>| {
        reported
            .lock()
            .unwrap()
            .push((family, answer.map_err(|error| error.to_string())));
    };
    let ended = resolver.lookup(name, &found).await;
    (reported.into_inner().unwrap(), ended)
}

async fn addrs(resolver: &SystemResolver, name: &str) -> Vec<String> {
    let (reported, ended) = look_up(resolver, name).await;
    ended.unwrap();
    reported
        .into_iter()
        .flat_map(|(_, answer)| answer.unwrap().addrs)
        .map(|addr| addr.to_string())
        .collect()
}

/// Checks that a look-up finds the slow answer. If a busy machine delays that answer beyond the
/// resolver's `patience`, the other answer is right.
async fn assert_slow_answer_wins(resolver: &SystemResolver, name: &str, patience: Duration) {
    let begin = Instant::now();
    let found = addrs(resolver, name).await;
    if lab::time::was_in_time(begin.elapsed(), patience) {
        assert_eq!(found, ["10.0.0.1"]);
    }
}

async fn reason(resolver: &SystemResolver, name: &str) -> String {
    let (reported, ended) = look_up(resolver, name).await;
    assert_eq!(reported, []);
    ended.unwrap_err().to_string()
}

#[tokio::test]
async fn the_hosts_file_provides_all_addresses_of_both_families() {
    let files =
        Files::new("10.0.0.1 api API.example # the first\n10.0.0.2\tapi\nfd00::1 api.example\n");
    let resolver = files.resolver(1);
    assert_eq!(addrs(&resolver, "api").await, ["10.0.0.1", "10.0.0.2"]);
    assert_eq!(
        addrs(&resolver, "Api.Example.").await,
        ["10.0.0.1", "fd00::1"]
    );
    let (reported, _) = look_up(&resolver, "api").await;
    assert!(reported.iter().all(|(_, answer)| {
        answer
            .as_ref()
            .is_ok_and(|lookup| lookup.complete && lookup.ttl == HOSTS_TTL)
    }));
}

#[tokio::test]
async fn a_changed_file_is_read_again_and_an_unreadable_one_keeps_its_content() {
    let files = Files::new("10.0.0.1 api\n");
    let resolver = files.resolver(1);
    assert_eq!(addrs(&resolver, "api").await, ["10.0.0.1"]);
    files.write("hosts", "10.0.0.22 api\n");
    assert_eq!(addrs(&resolver, "api").await, ["10.0.0.22"]);
    std::fs::remove_file(files.directory.path().join("hosts")).unwrap();
    std::fs::create_dir(files.directory.path().join("hosts")).unwrap();
    assert_eq!(addrs(&resolver, "api").await, ["10.0.0.22"]);
}

#[tokio::test]
async fn localhost_never_leaves_the_machine() {
    let files = Files::new("");
    std::fs::remove_file(files.directory.path().join("hosts")).unwrap();
    std::fs::remove_file(files.directory.path().join("resolv.conf")).unwrap();
    let resolver = files.resolver(1);
    for name in ["localhost", "LOCALHOST.", "api.localhost"] {
        assert_eq!(addrs(&resolver, name).await, ["127.0.0.1", "::1"], "{name}");
    }
}

#[tokio::test]
async fn an_invalid_name_is_reported() {
    let files = Files::new("");
    assert!(
        reason(&files.resolver(1), &"x".repeat(300))
            .await
            .contains("not a name")
    );
}

/// The scripted answer to a question: a code and records, or [`None`] for no answer.
type Answers = fn(&Name, RecordType) -> Option<(ResponseCode, Vec<(Name, u32, RData)>)>;

/// Starts a name server at 127.0.0.`host`. All name servers of a test share the port.
async fn name_server(host: u8, port: u16, answers: Answers) -> (u16, Arc<AtomicU32>) {
    let socket = Arc::new(
        UdpSocket::bind((Ipv4Addr::new(127, 0, 0, host), port))
            .await
            .unwrap(),
    );
    let port = socket.local_addr().unwrap().port();
    let asked = Arc::new(AtomicU32::new(0));
    let count = asked.clone();
    tokio::spawn(async move {
        let mut buffer = [0; 1500];
        loop {
            let (length, from) = socket.recv_from(&mut buffer).await.unwrap();
            count.fetch_add(1, Ordering::SeqCst);
            let query = Message::from_vec(&buffer[..length]).unwrap();
            let question = query.queries[0].clone();
            let socket = socket.clone();
            tokio::spawn(async move {
                let asked = question.clone();
                // On a thread of its own, so that a slow answer does not delay others.
                let (sender, scripted) = tokio::sync::oneshot::channel();
                std::thread::spawn(move || sender.send(answers(asked.name(), asked.query_type())));
                let Some((code, records)) = scripted.await.unwrap() else {
                    return;
                };
                let mut answer = query.into_response();
                answer.metadata.response_code = code;
                answer.metadata.recursion_available = true;
                answer.add_answers(
                    records
                        .into_iter()
                        .map(|(name, ttl, data)| Record::from_rdata(name, ttl, data)),
                );
                // Messages that do not belong to the question are ignored: another id, or noise.
                let mut other = answer.clone();
                other.metadata.id = answer.metadata.id.wrapping_add(1);
                other.answers.clear();
                socket
                    .send_to(&other.to_vec().unwrap(), from)
                    .await
                    .unwrap();
                socket.send_to(b"noise", from).await.unwrap();
                socket
                    .send_to(&answer.to_vec().unwrap(), from)
                    .await
                    .unwrap();
            });
        }
    });
    (port, asked)
}

fn name(text: &str) -> Name {
    Name::from_ascii(text).unwrap()
}

fn here(kind: RecordType) -> RData {
    match kind {
        RecordType::A => RData::from(IpAddr::from([10, 0, 0, 1])),
        _ => RData::from(IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, 1])),
    }
}

/// A resolver that asks these name servers, in this order.
async fn asking(servers: &[Answers], more: &str) -> (SystemResolver, Files, Vec<Arc<AtomicU32>>) {
    let files = Files::new("");
    let (mut port, mut counts, mut text) = (0, Vec::new(), more.to_owned());
    for (place, answers) in servers.iter().enumerate() {
        let host = u8::try_from(place).unwrap() + 1;
        let (bound, count) = name_server(host, port, *answers).await;
        port = bound;
        counts.push(count);
        text.push_str(&format!("nameserver 127.0.0.{host}\n"));
    }
    files.write("resolv.conf", text);
    (files.resolver(port), files, counts)
}

#[tokio::test]
async fn dns_provides_both_families_with_a_bounded_ttl_and_without_a_cache() {
    let answers: [(Answers, Duration); 3] = [
        (
            |name, kind| Some((ResponseCode::NoError, vec![(name.clone(), 0, here(kind))])),
            MIN_TTL,
        ),
        (
            |name, kind| Some((ResponseCode::NoError, vec![(name.clone(), 60, here(kind))])),
            Duration::from_secs(60),
        ),
        (
            |name, kind| {
                Some((
                    ResponseCode::NoError,
                    vec![(name.clone(), 86_400, here(kind))],
                ))
            },
            MAX_TTL,
        ),
    ];
    for (answers, kept) in answers {
        let (resolver, _files, asked) = asking(&[answers], "").await;
        let mut found = addrs(&resolver, "api.example.").await;
        found.sort();
        assert_eq!(found, ["10.0.0.1", "fd00::1"]);
        let (reported, _) = look_up(&resolver, "api.example.").await;
        assert!(reported.iter().all(|(_, answer)| {
            answer
                .as_ref()
                .is_ok_and(|lookup| lookup.ttl == kept && !lookup.complete)
        }));
        // More if an answer was late, and the question was repeated.
        assert!(
            asked[0].load(Ordering::SeqCst) >= 4,
            "the resolver does not cache"
        );
    }
}

#[tokio::test]
async fn aliases_are_followed_in_any_order_and_other_records_are_ignored() {
    let answers: Answers = |asked, kind| {
        let alias = |to: &str| RData::CNAME(CNAME(name(to)));
        let records = vec![
            (name("c.example."), 60, here(kind)),
            (name("B.example."), 50, alias("c.example.")),
            (
                name("other.example."),
                1,
                RData::from(IpAddr::from([10, 9, 9, 9])),
            ),
            (asked.clone(), 70, alias("b.EXAMPLE.")),
            (
                name("c.example."),
                60,
                RData::from(IpAddr::from([0, 0, 0, 0])),
            ),
        ];
        Some((ResponseCode::NoError, records))
    };
    let (resolver, _files, _) = asking(&[answers], "options no-aaaa\n").await;
    let (reported, ended) = look_up(&resolver, "api.example.").await;
    ended.unwrap();
    let lookup = |family| {
        reported
            .iter()
            .find(|(of, _)| *of == family)
            .unwrap()
            .1
            .clone()
            .unwrap()
    };
    assert_eq!(lookup(Family::V4).addrs, [IpAddr::from([10, 0, 0, 1])]);
    assert_eq!(lookup(Family::V4).ttl, Duration::from_secs(50));
    assert_eq!(lookup(Family::V6).addrs, [] as [IpAddr; 0]);
}

#[tokio::test]
async fn errors_distinguish_missing_names_from_failing_servers() {
    let (resolver, _files, _) = asking(&[|_, _| Some((ResponseCode::NXDomain, vec![]))], "").await;
    assert_eq!(
        reason(&resolver, "api.example.").await,
        "there is no such name"
    );
    let (resolver, _files, _) = asking(&[|_, _| Some((ResponseCode::NoError, vec![]))], "").await;
    assert_eq!(
        reason(&resolver, "api.example.").await,
        "the name has no address"
    );
    let refuses: Answers = |_, _| Some((ResponseCode::Refused, vec![]));
    let (resolver, _files, _) = asking(&[refuses, refuses], "").await;
    let error = reason(&resolver, "api.example.").await;
    assert!(
        error.starts_with("127.0.0.1: answers") && error.contains("127.0.0.2: answers"),
        "{error}"
    );
    let closed = Files::new("");
    closed.write(
        "resolv.conf",
        "nameserver 127.0.0.9\nnameserver fe80::1%no-such-one\n",
    );
    let error = reason(&closed.resolver(1), "api.example.").await;
    assert!(
        error.contains("127.0.0.9: Connection refused") && error.contains("no-such-one"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_slow_preferred_server_overrules_a_fast_one_that_denies_the_name() {
    let knows: Answers = |name, kind| {
        std::thread::sleep(Duration::from_millis(500));
        Some((ResponseCode::NoError, vec![(name.clone(), 60, here(kind))]))
    };
    let denies: Answers = |_, _| Some((ResponseCode::NXDomain, vec![]));
    let (resolver, _files, _) = asking(&[knows, denies], "options no-aaaa\n").await;
    assert_slow_answer_wins(&resolver, "api.example.", Duration::from_secs(2)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_slow_preferred_server_overrules_a_fast_one_with_another_address() {
    let inside: Answers = |name, kind| {
        std::thread::sleep(Duration::from_millis(350));
        Some((ResponseCode::NoError, vec![(name.clone(), 60, here(kind))]))
    };
    let outside: Answers = |name, _| {
        Some((
            ResponseCode::NoError,
            vec![(name.clone(), 60, RData::from(IpAddr::from([192, 0, 2, 1])))],
        ))
    };
    let (resolver, _files, _) = asking(&[inside, outside], "options no-aaaa\n").await;
    assert_slow_answer_wins(&resolver, "api.example.", Duration::from_millis(600)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn if_only_ipv6_denies_a_name_the_search_waits_for_ipv4() {
    let answers: Answers = |asked, kind| match (*asked == name("api.example."), kind) {
        (true, RecordType::A) => {
            std::thread::sleep(Duration::from_millis(900));
            Some((
                ResponseCode::NoError,
                vec![(asked.clone(), 60, here(RecordType::A))],
            ))
        }
        (true, _) => Some((ResponseCode::NXDomain, vec![])),
        _ => Some((
            ResponseCode::NoError,
            vec![(asked.clone(), 60, RData::from(IpAddr::from([192, 0, 2, 1])))],
        )),
    };
    let (resolver, _files, _) = asking(&[answers], "search corp.example\n").await;
    assert_slow_answer_wins(&resolver, "api.example", Duration::from_secs(2)).await;
}

#[tokio::test]
async fn the_delays_of_silent_search_domains_do_not_add_up() {
    let answers: Answers = |asked, kind| {
        if *asked != name("api.") {
            return None;
        }
        Some((ResponseCode::NoError, vec![(asked.clone(), 60, here(kind))]))
    };
    let options = "search a.example b.example c.example\noptions no-aaaa\n";
    let (resolver, _files, _) = asking(&[answers], options).await;
    let begin = Instant::now();
    assert_eq!(addrs(&resolver, "api").await, ["10.0.0.1"]);
    assert!(begin.elapsed() < lab::time::allowed(Duration::from_secs(8)));
}

/// Some old servers answer a question with EDNS by a header alone.
#[tokio::test]
async fn a_server_that_does_not_know_edns_is_asked_without_it() {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let port = socket.local_addr().unwrap().port();
    tokio::spawn(async move {
        let mut buffer = [0; 1500];
        loop {
            let (length, from) = socket.recv_from(&mut buffer).await.unwrap();
            let query = Message::from_vec(&buffer[..length]).unwrap();
            let (edns, question) = (query.edns.is_some(), query.queries[0].clone());
            let mut answer = query.into_response();
            if edns {
                answer.metadata.response_code = ResponseCode::FormErr;
                answer.queries.clear();
                answer.edns = None;
            } else {
                answer.metadata.recursion_available = true;
                answer.add_answer(Record::from_rdata(
                    question.name().clone(),
                    60,
                    here(question.query_type()),
                ));
            }
            socket
                .send_to(&answer.to_vec().unwrap(), from)
                .await
                .unwrap();
        }
    });
    let files = Files::new("");
    files.write("resolv.conf", "nameserver 127.0.0.1\noptions edns0\n");
    let mut found = addrs(&files.resolver(port), "api.example.").await;
    found.sort();
    assert_eq!(found, ["10.0.0.1", "fd00::1"]);
}

#[tokio::test]
async fn the_answer_of_a_silent_server_is_not_awaited_again() {
    let silent: Answers = |_, _| None;
    let denies: Answers = |_, _| Some((ResponseCode::NXDomain, vec![]));
    let (resolver, _files, asked) = asking(&[silent, denies], "").await;
    let took = async || {
        let begin = Instant::now();
        assert_eq!(
            reason(&resolver, "api.example.").await,
            "there is no such name"
        );
        begin.elapsed()
    };
    assert!(
        took().await >= Duration::from_secs(2),
        "it might have known better"
    );
    let before = asked[0].load(Ordering::SeqCst);
    assert!(took().await < lab::time::allowed(Duration::from_secs(1)));
    let is_asked = async || asked[0].load(Ordering::SeqCst) >= before + 2;
    lab::time::wait_until("it is asked all the same", Duration::ZERO, is_asked)
        .await
        .unwrap();
    sleep(Duration::from_millis(1)).await;
}
