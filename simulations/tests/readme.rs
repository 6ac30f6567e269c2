//! The README's commands for seed peers, as a reader pastes them.

use std::os::unix::fs::symlink;
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// Stops the agents at the end. On a busy machine they may need longer than the README waits.
const AFTERWARDS: &str = "
trap 'kill $(jobs -p); wait' EXIT
for _ in $(seq 60); do
    prismesh peers --admin 127.0.0.21:7446 | grep 'cp-2 .* down' && exit
    sleep 1
done
tail ./*.log >&2
exit 1";

#[test]
fn a_worker_learns_the_control_plane_from_one_seed() -> Result<()> {
    // The addresses are fixed, so the agents get a network of their own.
    lab::netns::run_test_inside(|| {
        let readme = include_str!("../../../README.md");
        let section = readme.split("## Deploy with seed peers").nth(1);
        let block = section.and_then(|text| text.split("```").nth(1)?.strip_prefix("sh"));
        let clone = tempfile::tempdir()?;
        let programs = clone.path().join("target/debug");
        std::fs::create_dir_all(&programs)?;
        symlink(env!("CARGO_BIN_EXE_prismesh"), programs.join("prismesh"))?;

        let script = format!("{}{AFTERWARDS}", block.context("a block of commands")?);
        let output = Command::new("bash")
            .args(["-c", &script])
            .current_dir(&clone)
            .env("TMPDIR", clone.path())
            .output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(())
    })
}
