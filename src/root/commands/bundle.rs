//! `prismesh bundle`: one text file for a bug report. The file is plain text, so that the sender
//! can review all of it.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use tokio::process::Command;
use tokio::time::timeout;

use super::doctor;
use crate::config::{ConfigOptions, Sources};
use crate::report::admin::{admin_address, fetch};
use crate::report::output::{Failure, print, printable, to_json};
use crate::root::redirect;
use crate::world::real::runtime;
use crate::world::{Store as _, real};

const JOURNAL_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Args)]
pub(crate) struct Bundle {
    /// The file to write, with mode 0600; - for standard output
    #[arg(
        short,
        long,
        value_name = "FILE",
        default_value = "prismesh-bundle.txt"
    )]
    output: PathBuf,

    #[command(flatten)]
    settings: ConfigOptions,
}

impl Bundle {
    pub(crate) fn execute(self) -> Result<(), Failure> {
        let runtime = runtime()?;
        let text = runtime.block_on(collect(self.settings.sources()));
        if self.output.as_os_str() == "-" {
            return print(&text);
        }
        let path = self.output.display();
        runtime
            .block_on(real::Files.write(&self.output, text.as_bytes()))
            .with_context(|| format!("cannot write {path}"))?;
        print(&format!(
            "Wrote {path}. Read it before you publish it.\nIt has names and addresses of your nodes, and no keys.\n"
        ))
    }
}

async fn collect(sources: Sources) -> String {
    let page = async |path| fetch(admin_address(&sources).await?, path).await;
    let machine = ["/proc/version", "/etc/os-release"]
        .map(|path| fs::read_to_string(path).unwrap_or_default())
        .concat();
    let sections = [
        (
            "version",
            Ok(format!("prismesh {}\n{machine}", env!("CARGO_PKG_VERSION"))),
        ),
        // Use JSON, which keeps each message on one line: `redacted` removes a secret only up to
        // the end of its line.
        ("doctor", to_json(&doctor::examine(&sources).await)),
        (
            "configuration",
            sources
                .merge(&real::Files)
                .await
                .map(|settings| settings.to_commented_yaml())
                .map_err(Failure::from),
        ),
        ("status", page("/status").await),
        ("events", page("/events.json").await),
        ("metrics", page("/metrics").await),
        ("rules", redirect::describe().map_err(Failure::from)),
        ("log", journal("--unit=prismesh.service").await),
        (
            "log of the root service",
            journal("--unit=prismesh-root.service").await,
        ),
    ];
    let secrets = secrets(&sources).await;
    let section = |(name, content): (&str, Result<String, Failure>)| {
        let content = content.unwrap_or_else(|error| format!("not available: {error}"));
        format!(
            "===== {name}\n{}\n\n",
            content
                .lines()
                .map(|line| redacted(line, &secrets))
                .collect::<Vec<_>>()
                .join("\n")
        )
    };
    sections.map(section).concat()
}

async fn journal(filter: &str) -> Result<String, Failure> {
    let arguments = [
        filter,
        "--lines=2000",
        "--output=short-iso-precise",
        "--no-pager",
    ];
    let output = timeout(
        JOURNAL_TIMEOUT,
        Command::new("journalctl")
            .args(arguments)
            .kill_on_drop(true)
            .output(),
    )
    .await;
    let output = output.context("journalctl")?.context("journalctl")?;
    Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

/// The prefixes of the secrets to redact. The bundle includes no secret file, but an error message
/// may quote a secret that an operator has pasted in place of a path.
async fn secrets(sources: &Sources) -> Vec<String> {
    // How secrets begin: the two kinds of gossip key, PEM, base64-encoded PEM, and a JSON web
    // token.
    const KNOWN: [&str; 5] = [
        "prismesh-signing-1",
        "prismesh-verify-only-1",
        "-----BEGIN",
        "LS0tLS1",
        "eyJ",
    ];
    let settings = sources.merge(&real::Files).await.unwrap_or_default();
    let values = [&settings.keyring, &settings.probe_token_file];
    let misplaced = values
        .into_iter()
        .flatten()
        .filter(|value| !value.starts_with('/') && !Path::new(value).exists());
    misplaced
        .filter_map(|value| value.get(..12))
        .chain(KNOWN)
        .map(str::to_owned)
        .collect()
}

fn redacted(line: &str, secrets: &[String]) -> String {
    match secrets
        .iter()
        .filter_map(|beginning| line.find(beginning))
        .min()
    {
        Some(secret) => printable(&line[..secret]) + "[removed]",
        None => printable(line),
    }
}
