//! The README's commands for seed peers, as a reader pastes them.

use std::os::unix::fs::symlink;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use lab::needs::Need;

#[test]
fn a_worker_with_one_seed_outlasts_the_seeds_apiserver() -> Result<()> {
    if Need::Curl.is_missing() {
        return Ok(());
    }
    // The addresses are fixed, so the programs get a network of their own.
    lab::netns::run_test_inside(|| {
        let readme = include_str!("../../README.md");
        let section = readme.split("## Deploy with seed peers").nth(1);
        let block = section.and_then(|text| text.split("```").nth(1)?.strip_prefix("sh"));
        let block = block.context("a block of commands")?;
        let clone = tempfile::tempdir()?;
        let programs = clone.path().join("target/debug");
        std::fs::create_dir_all(&programs)?;
        symlink(lab::programs::prismesh()?, programs.join("prismesh"))?;
        symlink(
            env!("CARGO_BIN_EXE_simulations"),
            programs.join("simulations"),
        )?;

        let script =
            format!("set -e; trap 'kill -9 $(jobs -pr); wait; cat ./*.log >&2' EXIT{block}");
        let output = Command::new("bash")
            .args(["-c", &script])
            .current_dir(&clone)
            .env("TMPDIR", clone.path())
            .output()?;
        let printed = String::from_utf8_lossy(&output.stdout);
        let answers: Vec<&str> = printed.lines().collect();
        ensure!(output.status.success(), "{output:?}");
        ensure!(
            answers.len() == 2 && answers[1].contains("cp-2"),
            "{output:?}"
        );
        let logs = String::from_utf8_lossy(&output.stderr);
        ensure!(!logs.contains("WARN") && !logs.contains("ERROR"), "{logs}");
        Ok(())
    })
}
