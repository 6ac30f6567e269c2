//! A configuration file. What `prismesh config check` prints for a valid one has the same meaning.
#![no_main]

use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use libfuzzer_sys::fuzz_target;
use prismesh::internal::config::{Config, ConfigError, Loaded, Sources};
use prismesh::internal::world::{BoxFuture, Store};

const FILE: &str = "config.yaml";

/// A disk with the configuration file. Every other file exists and is a keyring, except for
/// certificates.
struct Disk<'a>(&'a [u8]);

impl Store for Disk<'_> {
    fn read<'a>(&'a self, path: &'a Path, max: usize) -> BoxFuture<'a, io::Result<Vec<u8>>> {
        Box::pin(async move {
            let content = match path.to_str() {
                Some(FILE) => self.0,
                Some(path) if path.ends_with(".crt") => return Err(io::ErrorKind::NotFound.into()),
                _ => b"MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=\n",
            };
            if content.len() > max {
                Err(io::ErrorKind::FileTooLarge.into())
            } else {
                Ok(content.to_vec())
            }
        })
    }

    fn write<'a>(&'a self, _: &'a Path, _: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async { Err(io::ErrorKind::ReadOnlyFilesystem.into()) })
    }
}

fn load(file: &[u8]) -> Result<Loaded, ConfigError> {
    let sources = Sources {
        file: Some(PathBuf::from(FILE)),
        hostname: Some("node".to_owned()),
        ..Sources::default()
    };
    let disk = Disk(file);
    // The disk answers at once, so that no runtime is needed.
    match pin!(Config::load(&sources, &disk)).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(loaded) => loaded,
        Poll::Pending => unreachable!("nothing waits"),
    }
}

fuzz_target!(|bytes: &[u8]| {
    match load(bytes) {
        Ok(loaded) => {
            let printed = loaded.effective.to_commented_yaml();
            let again =
                load(printed.as_bytes()).unwrap_or_else(|error| panic!("{error}\n{printed}"));
            // Only the texts are equal: a default value counts as configured once it is in a file.
            assert_eq!(
                again.effective.to_map(),
                loaded.effective.to_map(),
                "{printed}"
            );
        }
        Err(error) => assert!(
            !error.to_string().contains('\n'),
            "an error is one line: {error}"
        ),
    }
});
