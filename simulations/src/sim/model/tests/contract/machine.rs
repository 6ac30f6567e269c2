//! Names, files and the wall clock.

use std::io;
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use prismesh::internal::world::{Family, Lookup, ResolveError};
use tokio::time::sleep;

use super::ground::{Fixture, KNOWN_NAME};

super::holds_everywhere! {
    names_are_case_insensitive_and_may_end_in_a_dot
    an_unknown_name_is_an_error_with_a_reason
    a_written_file_is_readable_only_by_its_owner
    a_second_write_replaces_the_whole_file
    a_file_longer_than_the_limit_is_an_error
    a_missing_file_is_not_found
    a_directory_is_not_a_file
    the_wall_clock_advances_with_the_monotonic_clock
}

async fn names_are_case_insensitive_and_may_end_in_a_dot(ground: Fixture) {
    for name in [KNOWN_NAME, "API.Cluster.Example", "api.cluster.example."] {
        let answers = Mutex::new(Vec::new());
        let found = |family, answer: Result<Lookup, ResolveError>| {
            let answer = answer.expect("both families are known");
            assert!(answer.ttl > Duration::ZERO);
            answers
                .lock()
                .expect("no panic")
                .push((family, answer.addrs));
        };
        ground
            .here
            .resolver
            .lookup(name, &found)
            .await
            .expect("known");
        let mut answers = answers.into_inner().expect("no panic");
        answers.sort();
        assert_eq!(
            answers,
            [
                (Family::V4, vec![[10, 0, 0, 77].into()]),
                (Family::V6, vec![])
            ]
        );
    }
}

async fn an_unknown_name_is_an_error_with_a_reason(ground: Fixture) {
    let error = ground
        .here
        .resolver
        .lookup("unknown.example", &|_, _| panic!("there is no address"))
        .await
        .expect_err("unknown");
    assert!(!error.to_string().is_empty());
}

async fn a_written_file_is_readable_only_by_its_owner(ground: Fixture) {
    let path = ground.here.directory.join("some/where/file");
    ground
        .here
        .store
        .write(&path, b"text")
        .await
        .expect("written, its directories made");
    assert_eq!(
        ground.here.store.read(&path, 100).await.expect("read"),
        b"text"
    );
    assert_eq!(
        ground.here.store.access(&path).await.expect("there").mode,
        0o600
    );
}

async fn a_second_write_replaces_the_whole_file(ground: Fixture) {
    let path = ground.here.directory.join("file");
    for text in ["a long first text", "short", ""] {
        ground
            .here
            .store
            .write(&path, text.as_bytes())
            .await
            .expect("written");
        assert_eq!(
            ground.here.store.read(&path, 100).await.expect("read"),
            text.as_bytes()
        );
    }
}

async fn a_file_longer_than_the_limit_is_an_error(ground: Fixture) {
    let path = ground.here.directory.join("file");
    ground
        .here
        .store
        .write(&path, b"12345")
        .await
        .expect("written");
    assert_eq!(
        ground.here.store.read(&path, 5).await.expect("read"),
        b"12345"
    );
    let error = ground
        .here
        .store
        .read(&path, 4)
        .await
        .expect_err("too long");
    assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
}

async fn a_missing_file_is_not_found(ground: Fixture) {
    let path = ground.here.directory.join("nothing");
    assert_eq!(
        ground
            .here
            .store
            .read(&path, 5)
            .await
            .expect_err("missing")
            .kind(),
        io::ErrorKind::NotFound
    );
    assert_eq!(
        ground
            .here
            .store
            .access(&path)
            .await
            .expect_err("missing")
            .kind(),
        io::ErrorKind::NotFound
    );
}

async fn a_directory_is_not_a_file(ground: Fixture) {
    let store = &ground.here.store;
    let path = ground.here.directory.join("directory/file");
    store.write(&path, b"kept").await.expect("written");
    let directory = path.parent().map(Path::to_owned).expect("a parent");
    store.read(&directory, 100).await.expect_err("a directory");
    store
        .write(&directory, b"new")
        .await
        .expect_err("a directory");
    store
        .write(&path.join("below"), b"new")
        .await
        .expect_err("a file is no directory");
    assert_eq!(store.read(&path, 100).await.expect("read"), b"kept");
}

async fn the_wall_clock_advances_with_the_monotonic_clock(ground: Fixture) {
    let before = ground.here.wall.now();
    let after = Duration::from_millis(40);
    sleep(after).await;
    let passed = ground
        .here
        .wall
        .now()
        .duration_since(before)
        .expect("it goes on");
    assert!(
        (after..after + Duration::from_secs(5)).contains(&passed),
        "{passed:?}"
    );
}
