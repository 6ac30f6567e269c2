//! The lab's stand-in for kube-apiserver as a command, for trying agents by hand.

use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use lab::apiserver::{self, Options};
use lab::ca::{Ca, CertificateFiles};

/// Command line of `simulations stand-in`.
#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Write ca.crt, and a certificate for the servers, to the current directory.
    Certificates,
    /// Answer requests with NAME, and /readyz with 200, using that certificate.
    Serve { name: String, address: SocketAddr },
}

#[expect(clippy::print_stderr, reason = "a command-line program")]
pub fn main(command: &Command) -> ExitCode {
    let result = match command {
        Command::Certificates => write_certificates(),
        Command::Serve { name, address } => serve(name, *address),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("simulations: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn write_certificates() -> Result<()> {
    ensure!(
        !Path::new("ca.crt").exists(),
        "ca.crt exists already; use an empty directory"
    );
    Ca::create(Path::new("."), "ca")?.server_certificate("apiserver", &[])?;
    Ok(())
}

fn serve(name: &str, address: SocketAddr) -> Result<()> {
    let certificate = CertificateFiles {
        cert: "ca-apiserver.crt".into(),
        key: "ca-apiserver.key".into(),
    };
    certificate
        .load()
        .context("first run `simulations stand-in certificates` in this directory")?;
    let options = Options {
        shutdown_delay_ms: 0,
        ..Options::with_certificate(name, address, certificate)
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime
        .block_on(apiserver::serve_healthily(options))
        .with_context(|| format!("cannot serve on {address}"))
}
