//! The executables that the lab starts: `prismesh` itself, and the lab's own servers.
//!
//! The servers have no executable of their own, because cargo builds the executables of a package
//! only for the tests of that package. Instead the running executable starts itself again. A test
//! executable provides the entry point with [`server_entry_point!`](crate::server_entry_point), and
//! any other program calls [`serve_if_asked`] first in `main`.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::{apiserver, load_balancer};

/// Names the `prismesh` to run, instead of the one in the target directory.
pub const PRISMESH_BINARY: &str = "PRISMESH_BINARY";
/// The lab starts a server by running the test executable again. These arguments make the test
/// harness run only `lab_server`, a pseudo-test that starts the server. The server's settings
/// follow as JSON, which the harness takes for another test name that matches nothing.
const ENTRY_POINT: [&str; 6] = [
    "lab_server",
    "--exact",
    "--ignored",
    "--quiet",
    "--nocapture",
    "--test-threads=1",
];

/// The directory of the programs of this profile, such as `target/debug`. Cargo keeps its lock
/// there, and test executables somewhere below.
pub(crate) fn directory() -> Result<PathBuf> {
    let this = std::env::current_exe()?;
    let locked = this
        .ancestors()
        .find(|dir| dir.join(".cargo-lock").exists());
    Ok(locked.or(this.parent()).context("a directory")?.to_owned())
}

/// The executable in [`PRISMESH_BINARY`], or else the one that was built with the same profile as
/// this program.
pub fn prismesh() -> Result<PathBuf> {
    let program = match std::env::var_os(PRISMESH_BINARY) {
        Some(program) => std::path::absolute(program)?,
        None => directory()?.join("prismesh"),
    };
    let release = if cfg!(debug_assertions) {
        ""
    } else {
        " --release"
    };
    ensure!(
        program.is_file(),
        "{} does not exist. Build it with `cargo build --workspace{release}`",
        program.display()
    );
    Ok(program)
}

/// What a server of the lab is told on its command line.
#[derive(Serialize, Deserialize)]
pub(crate) enum ServerSettings {
    Apiserver(apiserver::Options),
    LoadBalancer {
        listen: SocketAddr,
        backends: Vec<SocketAddr>,
    },
}

impl ServerSettings {
    pub(crate) fn command(&self) -> Result<Command> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(ENTRY_POINT).arg(serde_json::to_string(self)?);
        Ok(command)
    }
}

/// If this process was started as a server of the lab, serves and never returns.
pub fn serve_if_asked() {
    let args: Vec<OsString> = std::env::args_os().skip(1).collect();
    let Some((json, _)) = args
        .split_last()
        .filter(|(_, before)| *before == ENTRY_POINT)
    else {
        return;
    };
    // One thread, because the processes of the lab share few cores.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    let served =
        match serde_json::from_slice(json.as_encoded_bytes()).expect("the options of a server") {
            ServerSettings::Apiserver(options) => runtime.block_on(apiserver::serve(options)),
            ServerSettings::LoadBalancer { listen, backends } => {
                runtime.block_on(load_balancer::serve(listen, backends))
            }
        };
    panic!("the server has ended: {served:?}");
}

/// Lets the lab start its servers from this test executable. Belongs at the root of the crate.
#[macro_export]
macro_rules! server_entry_point {
    () => {
        #[test]
        #[ignore = "not a test: the lab starts its servers with it"]
        fn lab_server() {
            $crate::programs::serve_if_asked();
        }
    };
}
