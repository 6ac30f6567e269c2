//! Controllers that hold leases on real API servers, with client-go's leader election and its
//! default times. Each has one HTTP/2 connection, which it shares with its informers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context, Result};

use crate::cgroup::Cgroup;
use crate::client::Client;
use crate::cluster::Cluster;
use crate::fault::Target;
use crate::kubernetes::{DEFINITIONS, create, dialled_by};
use crate::process::Process;

/// What has happened to the leaders since their start.
pub struct Incidents {
    pub lost_leases: usize,
    /// Renewals of a lease that client-go has returned as an error.
    pub failed_writes: usize,
    /// Lists of an informer after its first list.
    pub relists: usize,
    /// The longest time in seconds between two renewals of a lease that was kept; 0 if none was late.
    pub longest_renewal_gap: f64,
}

/// How many leaders there are, and where.
#[derive(Clone, Copy)]
pub enum Placement {
    /// Each apiserver has this many, with one watch each.
    Spread(usize),
    /// Each client's address has `leaders`, and all use the first apiserver.
    OnFirst { leaders: usize, watches: usize },
}

/// The leaders run until this value is dropped. They share one process, which has its own cgroup.
pub struct Leaders {
    process: Process,
    _cgroup: Cgroup,
    /// Bytes of the log that earlier leaders of the same name have left.
    log_offset: usize,
    /// How the program dials each client's address.
    balancers: Vec<String>,
}

impl Leaders {
    /// Starts the leaders, and waits until all hold their lease. They use the addresses and network
    /// namespaces of `clients`. `name` is part of the names of their leases.
    pub async fn start(
        cluster: &Cluster,
        program: &Path,
        name: &str,
        clients: &[&Client],
        placement: Placement,
    ) -> Result<Leaders> {
        let (lab, definition) = (&cluster.lab, include_str!("../kubernetes/lease.yaml"));
        let client = cluster.client(Target::Apiserver(0), "/")?;
        create(&client, DEFINITIONS, "application/yaml", definition).await?;
        let certificate = lab.client_certificate.as_ref();
        let certificate = certificate.context("leaders need real API servers")?;
        let balancers: Vec<String> = clients.iter().copied().map(dialled_by).collect();
        let flags = match placement {
            Placement::Spread(each) => {
                format!("--apiservers {} --each {each}", cluster.apiservers.len())
            }
            Placement::OnFirst { leaders, watches } => {
                let first = cluster.addr(Target::Apiserver(0)).ip();
                format!("--only {first} --each {leaders} --watches {watches}")
            }
        };
        let cgroup = Cgroup::new()?;
        let mut command = cgroup.command(program);
        command.args(["leaders", "--name", name]);
        command.args(["--balancers", &balancers.join(",")]);
        command.args(flags.split(' '));
        command.arg("--ca").arg(lab.ca.cert_file());
        command.arg("--cert").arg(&certificate.cert);
        command.arg("--key").arg(&certificate.key);
        let process = Process::start(name, lab.dir(), command)?;
        Ok(Leaders {
            log_offset: process.stderr().len(),
            process: process.listening().await?,
            _cgroup: cgroup,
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
        let lines = log[self.log_offset..].lines();
        let gaps = lines.filter_map(|line| line.strip_prefix("renewed after ")?.parse().ok());
        Ok(Incidents {
            longest_renewal_gap: gaps.fold(0.0, f64::max),
            lost_leases: count("lost the lease"),
            failed_writes: count("a write has failed"),
            relists: count("has listed again"),
        })
    }
}
