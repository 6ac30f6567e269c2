//! Tests that idle, slow or flooding clients of the admin port do not delay other clients.

use socket2::{Domain, Socket, Type};
use tokio::task::JoinSet;

use super::*;
use crate::world::real::RealListener;

#[tokio::test(crate = "lab::virtual_time")]
async fn a_client_without_a_complete_head_is_closed() {
    for sent in [
        "",
        "GET /healthz HT",
        "GET /healthz HTTP/1.1\r\nHost: localhost\r\n",
    ] {
        let begun = Instant::now();
        ask(HEALTHY, sent).await;
        assert_eq!(
            begun.elapsed().as_secs(),
            CONNECTION_LIFETIME.as_secs(),
            "{sent:?}"
        );
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn idle_clients_delay_no_other_and_the_oldest_is_evicted_first() {
    let (clients, rejections) = served_at(address(), HEALTHY);
    let mut silent = Vec::new();
    for _ in 0..MAX_CONNECTIONS {
        silent.push(connect(&clients).await);
    }
    silent[1]
        .write_all(b"GET /healthz HTTP/1.1\r\n")
        .await
        .unwrap();
    let begun = Instant::now();
    for _ in 0..3 {
        assert!(healthz(&clients).await.ends_with("ok\n"));
    }
    assert_eq!(
        (begun.elapsed(), count(&rejections, "evicted")),
        (Duration::ZERO, 1),
        "one eviction makes room for all three"
    );
    assert_eq!(silent[0].read(&mut [0; 1]).await.unwrap(), 0);
    assert_eq!(
        begun.elapsed(),
        Duration::ZERO,
        "the oldest client was evicted"
    );
    for _ in 0..10 * MAX_CONNECTIONS {
        silent.push(connect(&clients).await);
        assert!(healthz(&clients).await.ends_with("ok\n"));
    }
    assert_eq!(begun.elapsed(), Duration::ZERO);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_flood_of_requests_does_not_evict_a_check_that_is_on_its_way() {
    let clients = served(HEALTHY);
    let mut check = connect(&clients).await;
    let mut flood = Vec::new();
    for _ in 0..2 * MAX_CONNECTIONS {
        let mut client = connect(&clients).await;
        client
            .write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n")
            .await
            .unwrap();
        client.read_u8().await.unwrap();
        flood.push(client);
    }
    check
        .write_all(b"GET /healthz HTTP/1.0\r\n\r\n")
        .await
        .expect("the connection is open");
    let mut answer = String::new();
    check.read_to_string(&mut answer).await.unwrap();
    assert!(answer.ends_with("ok\n"), "{answer}");
}

#[tokio::test(crate = "lab::virtual_time")]
async fn clients_that_do_not_read_their_answer_delay_no_other() {
    let clients = served(HEALTHY);
    let mut stuck = Vec::new();
    for _ in 0..2 * MAX_CONNECTIONS {
        let (mut near, far) = duplex(64);
        clients.send(Some(far)).await.unwrap();
        near.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")
            .await
            .unwrap();
        yield_now().await;
        stuck.push(near);
    }
    let begun = Instant::now();
    assert!(healthz(&clients).await.ends_with("ok\n"));
    assert_eq!(begun.elapsed(), Duration::ZERO);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn liveness_checks_of_others_are_evicted_like_any_connection() {
    let (clients, rejections) = served_at(
        address(),
        FakeBackend {
            healthy: None,
            ..HEALTHY
        },
    );
    let mut asking = Vec::new();
    for _ in 0..MAX_CONNECTIONS {
        let mut client = connect(&clients).await;
        client.write_all(CHECK.repeat(10).as_bytes()).await.unwrap();
        asking.push(client);
    }
    sleep(Duration::from_millis(1)).await;
    let answer = healthz(&clients).await;
    assert!(answer.starts_with("HTTP/1.0 503"), "{answer}");
    assert_eq!(count(&rejections, "evicted"), 1);
    assert_eq!(asking[0].read(&mut [0; 1]).await.unwrap(), 0);
}

const CHECK: &str = "GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n";

#[tokio::test(crate = "lab::virtual_time")]
async fn only_the_first_request_of_a_connection_is_answered() {
    let answer = ask(HEALTHY, &CHECK.repeat(10)).await;
    assert_eq!(answer.matches("200 OK").count(), 1, "{answer}");
    assert!(answer.contains("connection: close"), "{answer}");
}

#[tokio::test(crate = "lab::virtual_time")]
async fn expensive_requests_get_a_fifth_of_the_thread_and_delay_no_check() {
    let cost = Duration::from_millis(20);
    for request in [
        "GET /metrics HTTP/1.0\r\n\r\n",
        "GET /status HTTP/1.0\r\n\r\n",
        "GET /cluster.json HTTP/1.0\r\n\r\n",
    ] {
        let (clients, begun) = (served(FakeBackend { cost, ..HEALTHY }), Instant::now());
        let mut flood = JoinSet::new();
        for _ in 0..10 {
            let clients = clients.clone();
            flood.spawn(async move {
                for _ in 0..20 {
                    let mut client = connect(&clients).await;
                    client.write_all(request.as_bytes()).await.unwrap();
                    client.read_u8().await.unwrap();
                }
            });
        }
        sleep(Duration::from_secs(2)).await;
        let asked = Instant::now();
        assert!(healthz(&clients).await.ends_with("ok\n"));
        assert!(asked.elapsed() <= 2 * cost, "{:?}", asked.elapsed());
        flood.join_all().await;
        // 200 requests of 20 ms are 4 s of work. Limited to a fifth of the thread's time, they take
        // 20 s, or slightly less because the first few are not throttled.
        let took = begun.elapsed().as_secs();
        assert!((18..=20).contains(&took), "{took} s for {request}");
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn simultaneous_expensive_requests_leave_the_thread_between_them() {
    let cost = Duration::from_millis(100);
    let clients = served(FakeBackend { cost, ..HEALTHY });
    let mut waiting = Vec::new();
    for _ in 0..MAX_CONNECTIONS {
        waiting.push(connect(&clients).await);
    }
    sleep(Duration::from_millis(1)).await;
    for client in &mut waiting {
        client.write_all(STATUS).await.unwrap();
    }
    for _ in 0..100 {
        let begun = Instant::now();
        sleep(Duration::from_millis(1)).await;
        assert!(begun.elapsed() < 3 * cost, "{:?}", begun.elapsed());
    }
}

const STATUS: &[u8] = b"GET /status HTTP/1.0\r\n\r\n";

#[tokio::test(crate = "lab::virtual_time")]
async fn a_fifth_status_waits_until_one_of_four_has_been_read() {
    let clients = served(HEALTHY);
    let mut slow = Vec::new();
    for _ in 0..5 {
        let (mut near, far) = duplex(64);
        clients.send(Some(far)).await.unwrap();
        near.write_all(STATUS).await.unwrap();
        sleep(Duration::from_millis(1)).await;
        slow.push(near);
    }
    assert!(
        timeout(Duration::from_secs(1), slow[4].read_u8())
            .await
            .is_err()
    );
    assert!(healthz(&clients).await.ends_with("ok\n"));
    slow[0].read_to_end(&mut Vec::new()).await.unwrap();
    slow[4].read_u8().await.unwrap();
}

/// Sends each request from its source address before the admin port starts accepting. Returns the
/// responses, with an empty string for each connection that was reset.
#[expect(
    clippy::disallowed_methods,
    reason = "the paused clock has to stand still during the reads"
)]
async fn answers_to_flood(backend: FakeBackend, requests: &[([u8; 4], &str)]) -> Vec<String> {
    let listener = RealListener::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let admin = listener.local_addr().unwrap();
    let connect = |(from, request): &([u8; 4], &str)| {
        let mut socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from((*from, 0)).into()).unwrap();
        socket.set_read_timeout(Some(CONNECTION_LIFETIME)).unwrap();
        socket.connect(&admin.into()).unwrap();
        io::Write::write_all(&mut socket, request.as_bytes()).unwrap();
        socket
    };
    let clients: Vec<_> = requests.iter().map(connect).collect();
    serve(Box::new(listener), admin, Arc::new(backend), Arc::default());
    let answers = clients.into_iter().map(io::read_to_string);
    let read = move || answers.map(Result::unwrap_or_default).collect();
    tokio::task::spawn_blocking(read).await.unwrap()
}

#[tokio::test(crate = "lab::virtual_time")]
async fn beyond_its_quota_a_flood_gets_answers_only_to_liveness_checks() {
    let (help, own, other) = ("GET / HTTP/1.0\r\n\r\n", [127, 0, 0, 1], [127, 0, 0, 2]);
    let mut requests = vec![(own, help); MAX_CONNECTIONS];
    requests.extend([(own, help), (own, CHECK), (own, "G"), (other, help)]);
    let answers = answers_to_flood(HEALTHY, &requests).await;
    let (within, beyond) = answers.split_at(MAX_CONNECTIONS);
    assert!(within.iter().all(|answer| answer.ends_with(HELP)));
    assert_eq!([&beyond[0], &beyond[2]], ["", ""]);
    assert!(beyond[1].starts_with("HTTP/1.0 200 ") && beyond[1].ends_with("\r\n\r\nok\n"));
    assert!(beyond[3].ends_with(HELP), "another address is served");

    let healthy = Some(Err(Unavailable::AcceptLoopStuck));
    let answers = answers_to_flood(FakeBackend { healthy, ..HEALTHY }, &requests).await;
    assert_eq!(answers[MAX_CONNECTIONS + 1], "", "the agent is stuck");
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_head_that_is_too_long_is_rejected() {
    let answer = ask(
        HEALTHY,
        &format!("GET / HTTP/1.1\r\nX: {}", "x".repeat(2 * MAX_HEAD)),
    )
    .await;
    assert!(answer.starts_with("HTTP/1.1 431 "), "{answer}");
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_failed_accept_does_not_end_the_listener() {
    let clients = served(HEALTHY);
    clients.send(None).await.unwrap();
    let mut client = connect(&clients).await;
    client
        .write_all(b"GET /healthz HTTP/1.0\r\n\r\n")
        .await
        .unwrap();
    let mut answer = String::new();
    client.read_to_string(&mut answer).await.unwrap();
    assert!(answer.ends_with("ok\n"), "{answer}");
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_client_that_never_reads_is_closed() {
    let (mut near, far) = duplex(16);
    served(HEALTHY).send(Some(far)).await.unwrap();
    near.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")
        .await
        .unwrap();
    sleep(CONNECTION_LIFETIME + Duration::from_secs(1)).await;
    let mut some = Vec::new();
    near.read_to_end(&mut some).await.unwrap();
    assert!(some.len() <= 16);
}
