//! Controllers that hold leases on real API servers, with client-go's leader election and its
//! default times. Each has one HTTP/2 connection, which it shares with an informer for widgets.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context, Result};

use crate::client::Client;
use crate::cluster::Cluster;
use crate::fault::Target;
use crate::kubernetes::{DEFINITIONS, create, dialled_by};
use crate::process::{self, Process};

/// What has happened to the leaders since their start.
pub struct Incidents {
    pub lost_leases: usize,
    /// Renewals of a lease that client-go has returned as an error.
    pub failed_writes: usize,
    /// Lists of an informer after its first list.
    pub relists: usize,
}

/// The leaders run until this value is dropped.
pub struct Leaders {
    process: Process,
    /// Bytes of the log that earlier leaders of the same name have left.
    log_offset: usize,
    /// How the program dials each client's address.
    balancers: Vec<String>,
}

impl Leaders {
    /// Starts `each` leader-election clients per apiserver, and waits until all hold their lease.
    /// They use the addresses and network namespaces of `clients`. `name` is part of the names of
    /// their leases.
    pub async fn start(
        cluster: &Cluster,
        program: &Path,
        name: &str,
        clients: &[&Client],
        each: usize,
    ) -> Result<Leaders> {
        let (lab, definition) = (&cluster.lab, include_str!("../kubernetes/lease.yaml"));
        let client = cluster.client(Target::Apiserver(0), "/")?;
        create(&client, DEFINITIONS, "application/yaml", definition).await?;
        let certificate = lab.client_certificate.as_ref();
        let certificate = certificate.context("leaders need real API servers")?;
        let balancers: Vec<String> = clients.iter().copied().map(dialled_by).collect();
        let (list, apiservers) = (balancers.join(","), cluster.apiservers.len());
        let flags =
            format!("--name {name} --balancers {list} --apiservers {apiservers} --each {each}");
        let mut command = process::command(program);
        command.arg("leaders").args(flags.split(' '));
        command.arg("--ca").arg(lab.ca.cert_file());
        command.arg("--cert").arg(&certificate.cert);
        command.arg("--key").arg(&certificate.key);
        let process = Process::start(name, lab.dir(), command)?;
        Ok(Leaders {
            log_offset: process.stderr().len(),
            process: process.listening().await?,
            balancers,
        })
    }

    /// For each leader, the index of its client and the apiserver that has answered it last.
    pub fn places(&self) -> Result<Vec<(usize, IpAddr)>> {
        let (log, mut places) = (self.process.stderr(), BTreeMap::new());
        for line in log[self.log_offset..].lines() {
            if let ["is", "served:", name, balancer, server] =
                line.split(' ').collect::<Vec<_>>()[..]
            {
                let client = self.balancers.iter().position(|known| known == balancer);
                places.insert(
                    name,
                    (client.context("an unknown balancer")?, server.parse()?),
                );
            }
        }
        Ok(places.into_values().collect())
    }

    /// The incidents that the program has logged so far. Fails if the program has exited.
    pub fn incidents(&mut self) -> Result<Incidents> {
        self.process.check_running()?;
        let log = self.process.stderr();
        let count = |text| log[self.log_offset..].matches(text).count();
        Ok(Incidents {
            lost_leases: count("lost the lease"),
            failed_writes: count("a write has failed"),
            relists: count("has listed again"),
        })
    }
}
