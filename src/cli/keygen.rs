//! `prismesh keygen`: a new full keyring.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use clap::Args;

use super::output::{Failure, print};
use crate::gossip::crypto::Keyring;
use crate::world::real::Place;

#[derive(Debug, Args)]
pub(super) struct Keygen {
    /// The file to create, with mode 0600; an existing file is not overwritten. Without it the
    /// keyring goes to standard output
    file: Option<PathBuf>,
}

impl Keygen {
    pub(super) fn execute(self) -> Result<(), Failure> {
        let text = Keyring::generate();
        let Some(path) = self.file else {
            return print(&text);
        };
        create(&path, &text)?;
        print(&format!(
            "{path} holds a new full keyring, readable by its owner only.\n\
             \n\
             Next:\n\
             1. Copy it to every control-plane node.\n\
             2. Make the reader keyring, and copy that to every worker:\n\
             \x20  (umask 077; prismesh key public {path} > reader-keyring)\n\
             3. On each node, put its file where the setting `keyring` says. For the package:\n\
             \x20  install -m 0640 -g prismesh FILE /etc/prismesh/keyring\n\
             \n\
             Keep both secret. The full keyring can sign for every control-plane node; the\n\
             reader keyring can read gossip and take part as a worker.\n",
            path = path.display()
        ))
    }
}

fn create(path: &Path, text: &str) -> anyhow::Result<()> {
    // The directory gets the usual permissions, because the agent may run as another user. Only the
    // keyring itself is secret.
    let name = path.display();
    match Place::of(path, Some(0o777)).and_then(|place| place.create(text.as_bytes(), None)) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Err(anyhow!(
            "{name} exists and was not changed; to change its keys: prismesh key add {name}"
        )),
        created => created
            .map(drop)
            .with_context(|| format!("cannot write {name}")),
    }
}
