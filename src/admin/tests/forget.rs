//! Removals of a node: `POST /forget`.

use super::*;

/// Sends a removal. Returns the status code and the body of the answer.
async fn forget(head: &str, body: &[u8]) -> (u16, String) {
    let (clients, rejections) = served_at(address(), HEALTHY);
    let mut client = connect(&clients).await;
    let head = format!("POST /forget HTTP/1.1\r\nConnection: close\r\n{head}\r\n");
    client.write_all(head.as_bytes()).await.unwrap();
    // The server may answer and close before it has read everything.
    let _ = client.write_all(body).await;
    let mut answer = Vec::new();
    let _ = client.read_to_end(&mut answer).await;
    let answer = String::from_utf8(answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    let code = head.split(' ').nth(1).unwrap().parse().unwrap();
    assert_eq!(count(&rejections, "signed_item"), u64::from(code == 403));
    (code, body.to_owned())
}

const REMOVAL_HEADERS: &str = "Host: localhost\r\nContent-Type: application/octet-stream\r\n";

#[tokio::test(crate = "lab::virtual_time")]
async fn only_a_signed_removal_is_accepted() {
    let length = |bytes: usize| format!("{REMOVAL_HEADERS}Content-Length: {bytes}\r\n");
    assert_eq!(
        forget(&length(6), b"signed").await,
        (200, "cp-3 is removed up to generation 7\n".to_owned())
    );
    assert_eq!(
        forget(&length(6), b"forged").await,
        (403, "the signature does not verify\n".to_owned())
    );
    assert_eq!(forget(&length(0), b"").await.0, 503);
    for head in [
        "Host: localhost\r\n",
        "Host: localhost\r\nContent-Type: text/plain\r\n",
    ] {
        assert_eq!(
            forget(&format!("{head}Content-Length: 6\r\n"), b"signed")
                .await
                .0,
            415,
            "{head:?}"
        );
    }
    let elsewhere =
        "Host: evil.example\r\nContent-Type: application/octet-stream\r\nContent-Length: 6\r\n";
    assert_eq!(forget(elsewhere, b"signed").await.0, 421);
    let answer = ask(
        HEALTHY,
        "GET /forget HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n",
    )
    .await;
    assert!(
        answer.starts_with("HTTP/1.1 405 ") && answer.contains("allow: POST"),
        "{answer}"
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_large_a_slow_and_an_endless_removal_are_refused_in_time() {
    let begun = Instant::now();
    let megabyte = vec![b'x'; 1 << 20];
    assert_eq!(
        forget(
            &format!("{REMOVAL_HEADERS}Content-Length: {}\r\n", megabyte.len()),
            &megabyte
        )
        .await
        .0,
        413
    );
    let chunk = [b"1000\r\n".as_slice(), &megabyte[..0x1000], b"\r\n"]
        .concat()
        .repeat(16);
    assert_eq!(
        forget(
            &format!("{REMOVAL_HEADERS}Transfer-Encoding: chunked\r\n"),
            &chunk
        )
        .await
        .0,
        413
    );
    assert_eq!(begun.elapsed(), Duration::ZERO);
    assert_eq!(
        forget(&format!("{REMOVAL_HEADERS}Content-Length: 6\r\n"), b"sig")
            .await
            .0,
        408
    );
    assert_eq!(begun.elapsed().as_secs(), 2);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn removals_that_never_arrive_delay_no_other_client() {
    let clients = served(HEALTHY);
    let mut slow = Vec::new();
    for _ in 0..2 * MAX_CONNECTIONS {
        let mut client = connect(&clients).await;
        let head = format!("POST /forget HTTP/1.1\r\n{REMOVAL_HEADERS}Content-Length: 6\r\n\r\n");
        client.write_all(head.as_bytes()).await.unwrap();
        yield_now().await;
        slow.push(client);
    }
    let begun = Instant::now();
    assert!(healthz(&clients).await.ends_with("ok\n"));
    assert_eq!(begun.elapsed(), Duration::ZERO);
}
