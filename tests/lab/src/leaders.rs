//! Controllers that hold leases on real API servers, with client-go's leader election and its
//! default times. Each has an HTTP/2 connection of its own.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context, Result};

use crate::cluster::Cluster;
use crate::fault::Target;
use crate::kubernetes::{DEFINITIONS, create};
use crate::process::{self, Process};

/// What the program prints for each lease that it loses.
const LOST: &str = "lost the lease";

/// The leaders run until this value is dropped.
pub struct Leaders {
    process: Process,
    /// Losses in the log that earlier leaders of the same name have left.
    lost_earlier: usize,
}

impl Leaders {
    /// Starts `each` leaders on each apiserver, and waits until all lead. They connect through
    /// these balancers. `name` is part of the names of their leases.
    pub async fn start(
        cluster: &Cluster,
        program: &Path,
        name: &str,
        balancers: &[SocketAddr],
        each: usize,
    ) -> Result<Leaders> {
        let (lab, definition) = (&cluster.lab, include_str!("../kubernetes/lease.yaml"));
        let client = cluster.client(Target::Apiserver(0), "/")?;
        create(&client, DEFINITIONS, "application/yaml", definition).await?;
        let certificate = lab.client_certificate.as_ref();
        let certificate = certificate.context("leaders need real API servers")?;
        let balancers: Vec<String> = balancers.iter().map(ToString::to_string).collect();
        let (balancers, apiservers) = (balancers.join(","), cluster.apiservers.len());
        let flags = format!(
            "--name {name} --balancers {balancers} --apiservers {apiservers} --each {each}"
        );
        let mut command = process::command(program);
        command.arg("leaders").args(flags.split(' '));
        command.arg("--ca").arg(lab.ca.cert_file());
        command.arg("--cert").arg(&certificate.cert);
        command.arg("--key").arg(&certificate.key);
        let process = Process::start(name, lab.dir(), command)?;
        Ok(Leaders {
            lost_earlier: process.stderr().matches(LOST).count(),
            process: process.listening().await?,
        })
    }

    /// The number of leaders that have lost their lease. An error if the program has exited.
    pub fn lost(&mut self) -> Result<usize> {
        self.process.check_running()?;
        Ok(self.process.stderr().matches(LOST).count() - self.lost_earlier)
    }
}
