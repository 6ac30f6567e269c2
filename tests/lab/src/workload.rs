//! Steady work for kube-apiservers: leaders, and clients that list at a fixed rate. Each has one
//! HTTP/2 connection, wherever its balancer sends it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use serde_json::json;

use crate::client::Client;
use crate::cluster::Cluster;
use crate::fault::Target;
use crate::kubernetes::{create, dialled_by};
use crate::process::{self, Process};

/// The group of the clients' user. API Priority and Fairness exempts only `system:masters`.
const GROUP: &str = "workload";
/// A list returns this many ConfigMaps, each with this many random numbers.
const CONFIG_MAPS: usize = 100;
const NUMBERS: usize = 150;

/// How much work there is.
#[derive(Clone, Copy)]
pub struct Size {
    pub leaders: usize,
    pub listers: usize,
    /// The time between two lists of one client.
    pub interval: Duration,
}

/// What the clients have seen in a period.
#[derive(Default)]
pub struct Events {
    pub lost_leases: usize,
    /// Summed over all leaders.
    pub seconds_without_lease: usize,
    pub lists: usize,
    pub failed_lists: usize,
    pub dials: usize,
    /// For each apiserver, the seconds that each attempt to renew a lease took.
    pub renewals: BTreeMap<IpAddr, Vec<f64>>,
    /// For each apiserver, the seconds that each ping took.
    pub pings: BTreeMap<IpAddr, Vec<f64>>,
    /// The apiserver that has answered each client last, if that has changed in the period.
    pub places: BTreeMap<String, IpAddr>,
}

/// The clients run until this value is dropped.
pub struct Workload {
    process: Process,
    /// Bytes of the log that have been evaluated, or are from an earlier process.
    log_offset: usize,
}

impl Workload {
    /// Creates the objects that the clients list, and their permissions.
    pub async fn prepare(cluster: &Cluster) -> Result<()> {
        let client = cluster.client(Target::Apiserver(0), "/")?;
        let binding = json!({
            "metadata": { "name": GROUP },
            "roleRef": { "kind": "ClusterRole", "name": "cluster-admin" },
            "subjects": [{ "kind": "Group", "name": GROUP }],
        });
        let path = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
        create(&client, path, "application/json", binding.to_string()).await?;
        for index in 0..CONFIG_MAPS {
            let numbers: Vec<u32> = rand::random_iter().take(NUMBERS).collect();
            let map = json!({
                "metadata": { "name": format!("map-{index}") },
                "data": { "numbers": format!("{numbers:?}") },
            });
            let path = "/api/v1/namespaces/default/configmaps";
            create(&client, path, "application/json", map.to_string()).await?;
        }
        Ok(())
    }

    /// Starts the clients, and waits until all leaders lead. They use the addresses and network
    /// namespaces of `clients` in turn. `name` is their user, and part of the names of their leases.
    pub async fn start(
        cluster: &Cluster,
        program: &Path,
        name: &str,
        clients: &[&Client],
        size: Size,
    ) -> Result<Workload> {
        let lab = &cluster.lab;
        let certificate = lab.ca.client_certificate(name, GROUP)?;
        let balancers: Vec<String> = clients.iter().copied().map(dialled_by).collect();
        let mut command = process::command(program);
        command.args(["workload", "--name", name]);
        command.args(["--balancers", &balancers.join(",")]);
        command.arg(format!("--leaders={}", size.leaders));
        command.arg(format!("--listers={}", size.listers));
        command.arg(format!("--interval={}us", size.interval.as_micros()));
        if size.leaders > 0 {
            let apiservers = cluster.apiserver_addrs();
            let apiservers: Vec<String> = apiservers.iter().map(ToString::to_string).collect();
            command.args(["--ping", &apiservers.join(",")]);
        }
        command.arg("--ca").arg(lab.ca.cert_file());
        command.arg("--cert").arg(&certificate.cert);
        command.arg("--key").arg(&certificate.key);
        let process = Process::start(name, lab.dir(), command)?;
        Ok(Workload {
            log_offset: process.stderr().len(),
            process: process.listening().await?,
        })
    }

    /// The events since the start or the last call. Fails if the program has exited.
    pub fn take_events(&mut self) -> Result<Events> {
        self.process.check_running()?;
        let (log, mut events) = (self.process.stderr(), Events::default());
        // The last line may be incomplete.
        let end = log.rfind('\n').map_or(0, |at| at + 1);
        for line in log[self.log_offset.min(end)..end].lines() {
            match line.split(' ').collect::<Vec<_>>()[..] {
                ["served", name, ip] => _ = events.places.insert(name.to_owned(), ip.parse()?),
                ["dial"] => events.dials += 1,
                ["list", result] => {
                    events.lists += 1;
                    events.failed_lists += usize::from(result != "ok");
                }
                ["renewal", ip, seconds] => {
                    let renewals = events.renewals.entry(ip.parse()?).or_default();
                    renewals.push(seconds.parse()?);
                }
                ["ping", ip, seconds] => {
                    let pings = events.pings.entry(ip.parse()?).or_default();
                    pings.push(seconds.parse()?);
                }
                ["lost"] => events.lost_leases += 1,
                ["leaderless", count] => events.seconds_without_lease += count.parse::<usize>()?,
                // client-go logs there too.
                _ => {}
            }
        }
        self.log_offset = end;
        Ok(events)
    }
}
