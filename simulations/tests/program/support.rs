//! Runs the program in a temporary directory.

use std::process::Command;

use tempfile::TempDir;

/// Runs the simulator in `dir` with these words as arguments, checks its exit code, and returns
/// what it printed.
#[track_caller]
pub(crate) fn simulate_in(dir: &TempDir, arguments: &str, code: i32) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_simulations"));
    let output = command
        .current_dir(dir)
        .args(arguments.split_whitespace())
        .output()
        .expect("it starts");
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_eq!(output.status.code(), Some(code), "{arguments}: {printed}");
    printed
}

#[track_caller]
pub(crate) fn simulate(arguments: &str, code: i32) -> String {
    simulate_in(&with_plan(""), arguments, code)
}

/// A directory that contains `plan.yaml`.
pub(crate) fn with_plan(plan: &str) -> TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    write(&dir, "plan.yaml", plan);
    dir
}

pub(crate) fn write(dir: &TempDir, name: &str, text: &str) {
    std::fs::write(dir.path().join(name), text).expect("written");
}

pub(crate) fn read(dir: &TempDir, name: &str) -> String {
    std::fs::read_to_string(dir.path().join(name)).expect("a file")
}
