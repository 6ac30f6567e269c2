//! `prismesh key`: makes keyrings, prints the reader keyring and key IDs, and rotates the keys of a
//! running cluster.
//!
//! A rotation has three steps: add, promote, remove. Each step is completed on all nodes before the
//! next. So every node has the new key before any node uses that key, and the old key is removed
//! after its last use.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use clap::{Args, Subcommand};
use serde_json::json;

use self::readiness::{not_ready, warn_of_absent_nodes};
use self::rotate::Rotate;
use crate::agent::runtime::runtime;
use crate::config::MAX_FILE_BYTES;
use crate::gossip::crypto::{EditError, Edited, KeyId, Keyring};
use crate::report::admin::{AgentOptions, NoAgent};
use crate::report::output::{Failure, Text, print, print_error, print_json};
use crate::root::state::File;
use crate::world::real::Place;

mod readiness;
mod rotate;
pub(super) mod secret;
pub(super) mod store;

#[derive(Debug, Subcommand)]
pub(crate) enum Key {
    /// Make a new full keyring. `enable` and the Helm chart do that by themselves.
    Generate {
        /// The file to create, with mode 0600; an existing file is not overwritten. Without it the
        /// keyring goes to standard output
        file: Option<PathBuf>,
    },
    /// Rotate the keys of all nodes that were enabled. Run it on one control-plane node.
    ///
    /// Waits in each step until all live nodes have followed, and names those that have not. Nodes
    /// that are off follow when they return. Run the command again to continue after an interruption.
    Rotate(Rotate),
    /// Print the reader keyring, for all nodes that are not core members. It is secret too.
    Reader(KeyringFile),
    /// Print the IDs of the keys in a keyring, the one in use first.
    List {
        /// The keyring's file
        file: PathBuf,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// First step of a rotation by hand: add a new key, which is accepted but not used yet.
    Add(KeyringFile),
    /// Second step: use a key; the others are still accepted.
    Promote(RotationStep),
    /// Last step: remove a key, which is not accepted any more.
    Remove(RotationStep),
}

#[derive(Debug, Args)]
pub(crate) struct KeyringFile {
    /// The keyring's file
    file: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct RotationStep {
    /// The ID of the key, as `key list` prints it
    #[arg(value_name = "KEYID")]
    id: KeyId,
    /// The keyring's file
    file: PathBuf,
    #[command(flatten)]
    readiness: Readiness,
}

/// Options of the steps for which all nodes must be ready.
#[derive(Debug, Args)]
struct Readiness {
    /// Continue although some nodes are not ready
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    agent: AgentOptions,
}

impl Key {
    pub(crate) fn execute(self) -> Result<(), Failure> {
        match self {
            Key::Rotate(rotate) => rotate.execute(),
            Key::Generate { file: None } => print(&Keyring::generate()),
            Key::Generate { file: Some(file) } => generate(&file),
            Key::Reader(KeyringFile { file }) => print(&read_keyring(&file)?.reader_text()),
            Key::List { file, json } => {
                let keyring = read_keyring(&file)?;
                let ids: Vec<_> = keyring.key_ids().iter().map(KeyId::to_string).collect();
                if json {
                    return print_json(&json!({"keys": ids, "full_keyring": keyring.is_full()}));
                }
                let kind = if keyring.is_full() { "full" } else { "reader" };
                print(
                    &ids.iter()
                        .map(|id| format!("{id} {kind}\n"))
                        .collect::<String>(),
                )
            }
            Key::Add(KeyringFile { file }) => {
                let Edited { key, left, .. } = rewrite(&file, Keyring::append)?;
                let then = format!(
                    "When all nodes have it: `prismesh key promote {key} {}`",
                    file.display()
                );
                report(
                    &file,
                    &format!("has the new key {key}, which is accepted but not used yet"),
                    &left,
                    &then,
                )
            }
            Key::Promote(RotationStep {
                id,
                file,
                readiness,
            }) => {
                readiness.check(&format!("do not have the key {id} yet"), |keys| {
                    keys.contains(&id.to_string())
                })?;
                let Edited { key, left, .. } =
                    rewrite(&file, |old| Keyring::promote(old, Some(id)))?;
                // The previous first key is second now, unless the promoted key was first already.
                let then = left.get(1).map_or_else(String::new, |old| {
                    format!(
                        "When all nodes have it: `prismesh key remove {old} {}`",
                        file.display()
                    )
                });
                report(
                    &file,
                    &format!("uses the key {key}; the others are still accepted"),
                    &left,
                    &then,
                )
            }
            Key::Remove(RotationStep {
                id,
                file,
                readiness,
            }) => {
                let other =
                    |keys: &[String]| keys.first().is_some_and(|first| *first != id.to_string());
                readiness.check(&format!("still use the key {id}"), other)?;
                let Edited { key, left, .. } = rewrite(&file, |old| Keyring::remove(old, id))?;
                let then = if left.len() == 1 {
                    "When all nodes have it, the rotation is complete."
                } else {
                    ""
                };
                report(&file, &format!("no longer has the key {key}"), &left, then)
            }
        }
    }
}

fn generate(path: &Path) -> Result<(), Failure> {
    let (name, text) = (path.display(), Keyring::generate());
    // The directory gets the usual permissions, because the agent may run as another user. Only the
    // keyring itself is secret.
    match Place::of(path, Some(0o777)).and_then(|place| place.create(text.as_bytes(), None)) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Err(anyhow!(
            "{name} exists and was not changed; to change its keys: prismesh key add {name}"
        )),
        created => created.with_context(|| format!("cannot write {name}")),
    }?;
    Text::from(format!(
        "{name} holds a new full keyring, for the control-plane nodes. Make the reader keyring for the \
         workers with `(umask 077; prismesh key reader {name} > reader-keyring)`. Keep both secret.\n\n\
         Install each with `install -m 0640 -g prismesh FILE /etc/prismesh/keyring`."
    ))
    .print()
}

impl Readiness {
    /// Asks the local agent whether all live nodes are `ready`. `problem` says what the others
    /// lack. If no agent runs, the check is skipped with a message.
    fn check(&self, problem: &str, ready: impl Fn(&[String]) -> bool) -> Result<(), Failure> {
        if self.force {
            return Ok(());
        }
        let refuse = |reason: String| {
            Err(
                anyhow!("the keyring was not changed: {reason}; use --force to change it anyway")
                    .into(),
            )
        };
        let runtime = runtime()?;
        let status = match runtime.block_on(self.agent.client().status()) {
            Ok(status) => status.parsed,
            // Another user must not be able to switch the check off.
            Err(Failure::Runtime(error)) if !error.is::<NoAgent>() => {
                return refuse(format!("{error:#}"));
            }
            Err(Failure::Runtime(error)) => {
                print_error(&format!(
                    "not checked whether all nodes are ready: {error:#}"
                ));
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        if status.gossip.is_none() {
            print_error(
                "not checked whether all nodes are ready: gossip does not run on this node",
            );
            return Ok(());
        }
        if !status.core {
            return refuse("a worker does not know the keys of other nodes, so run this on a control-plane node".to_owned());
        }
        warn_of_absent_nodes(&status, problem, &ready, "give them the keyring too");
        not_ready(&status, problem, ready).map_or(Ok(()), refuse)
    }
}

/// Prints what was done to a keyring, its keys and the next steps.
fn report(path: &Path, done: &str, left: &[KeyId], then: &str) -> Result<(), Failure> {
    let keys = crate::support::text::list(left);
    Text::from(format!(
        "{} {done}.\n\
         Its keys, the one in use first: {keys}\n\n\
         Next: copy the full keyring to all control-plane nodes, and the output of `prismesh key reader` \
         to all other nodes. A running agent loads its keyring within 5 s, or at once on SIGHUP. Include \
         the nodes that are off: no check covers them, and they would return isolated.\n\
         {then}",
        path.display()
    ))
    .print()
}

pub(crate) fn read_keyring(path: &Path) -> anyhow::Result<Keyring> {
    let file = Place::of(path, None).and_then(|place| place.read(MAX_FILE_BYTES));
    let (_, file) = file.with_context(|| format!("cannot read {}", path.display()))?;
    Keyring::parse(&file).with_context(|| format!("{} is not a keyring", path.display()))
}

/// Replaces the content of a file. After an error the old content is still there.
fn rewrite(
    path: &Path,
    change: impl FnOnce(&[u8]) -> Result<Edited, EditError>,
) -> anyhow::Result<Edited> {
    let name = path.display();
    ensure!(
        !path
            .canonicalize()
            .is_ok_and(|path| path == *File::Keyring.path()),
        "{name} follows the cluster's Secret; use `prismesh key rotate` on a control-plane node"
    );
    let place = Place::of(path, None).with_context(|| format!("cannot read {name}"))?;
    let (file, old) = place
        .read(MAX_FILE_BYTES)
        .with_context(|| format!("cannot read {name}"))?;
    let new = change(&old).with_context(|| format!("{name} was not changed"))?;
    place
        .replace((&file, &old), new.text.as_bytes())
        .with_context(|| format!("cannot write {name}"))?;
    Ok(new)
}
