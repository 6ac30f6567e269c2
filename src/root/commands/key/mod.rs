//! `prismesh key`: makes keyrings, prints the verify-only keyring and key IDs, and rotates the keys of a
//! running cluster.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use clap::Subcommand;
use serde_json::json;

use self::rotate::Rotate;
use crate::config::MAX_FILE_BYTES;
use crate::gossip::crypto::{KeyId, Keyring};
use crate::report::output::{Failure, Text, print, print_json};
use crate::support::text::shell_word;
use crate::world::real::{Place, Readers};

mod readiness;
mod rotate;

#[derive(Debug, Subcommand)]
pub(crate) enum KeyCommand {
    /// Make a new signing keyring. `enable` and the Helm chart do that by themselves.
    Generate {
        /// The file to create, with mode 0600; an existing file is not overwritten. Without it the
        /// keyring goes to standard output
        file: Option<PathBuf>,
    },
    /// Rotate the keys of all nodes that were enabled. Run it on one control-plane node.
    ///
    /// Waits in each step until all live nodes have followed, and names those that have not. Nodes
    /// that are off follow when they return. After an interruption, run the command again.
    Rotate(Rotate),
    /// Print the verify-only keyring, for workers. It is secret too.
    VerifyOnly {
        /// The keyring's file
        file: PathBuf,
    },
    /// Print the IDs of the keys in a keyring, the one in use first.
    List {
        /// The keyring's file
        file: PathBuf,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

impl KeyCommand {
    pub(crate) fn execute(self) -> Result<(), Failure> {
        match self {
            KeyCommand::Rotate(rotate) => rotate.execute(),
            KeyCommand::Generate { file: None } => print(&Keyring::generate()),
            KeyCommand::Generate { file: Some(file) } => generate(&file),
            KeyCommand::VerifyOnly { file } => print(&read_keyring(&file)?.verify_only_text()),
            KeyCommand::List { file, json } => {
                let keyring = read_keyring(&file)?;
                let ids: Vec<_> = keyring.key_ids().iter().map(KeyId::to_string).collect();
                if json {
                    return print_json(
                        &json!({"keys": ids, "signing_keyring": keyring.can_sign()}),
                    );
                }
                let kind = if keyring.can_sign() {
                    "signing"
                } else {
                    "verify-only"
                };
                print(
                    &ids.iter()
                        .map(|id| format!("{id} {kind}\n"))
                        .collect::<String>(),
                )
            }
        }
    }
}

fn generate(path: &Path) -> Result<(), Failure> {
    let (name, text) = (path.display(), Keyring::generate());
    // The directory gets the usual permissions, because the agent may run as another user. Only the
    // keyring itself is secret.
    match Place::of(path, Some(0o777))
        .and_then(|place| place.create(text.as_bytes(), Readers::Owner))
    {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            Err(anyhow!("{name} exists and was not changed"))
        }
        created => created.with_context(|| format!("cannot write {name}")),
    }?;
    let word = shell_word(path);
    Text::from(format!(
        "{name} holds a new signing keyring, for the control-plane nodes. Make the verify-only keyring for the \
         workers with `(umask 077; prismesh key verify-only {word} > verify-only-keyring)`. Keep both secret.\n\n\
         Install each with `install -m 0640 -g prismesh FILE /etc/prismesh/keyring`."
    ))
    .print()
}

fn read_keyring(path: &Path) -> anyhow::Result<Keyring> {
    let file = Place::of(path, None).and_then(|place| place.read(MAX_FILE_BYTES));
    let (_, file) = file.with_context(|| format!("cannot read {}", path.display()))?;
    Keyring::parse(&file).with_context(|| format!("{} is not a keyring", path.display()))
}
