//! Resolves the configured hostnames in the background, so that neither client connections nor
//! startup wait for DNS.
//!
//! One task looks up each name again when its TTL ends, and publishes all addresses after any change.
//! When DNS fails, the last known addresses stay in use for as long as the failure lasts.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::config::{Host, HostPort};
use crate::world::{Lookup, Resolver};

mod addresses;
mod resolver;
#[cfg(test)]
mod tests;

use addresses::Addresses;
pub use resolver::SystemResolver;
pub(crate) use resolver::{
    LookupError, MAX_HOSTS_BYTES, MAX_TTL, RESOLV_CONF, address_for, ask_name_servers, look_up_name,
};

/// The sorted addresses of each host. Hosts without a known address are left out.
pub(crate) type Resolved = BTreeMap<HostPort, Vec<SocketAddr>>;

/// The names whose last look-up failed, and why.
pub(crate) type Unresolved = BTreeMap<String, String>;

/// The addresses that each `NAME:PORT` resolved to before this process restarted.
type Earlier = Arc<OnceLock<BTreeMap<String, Vec<SocketAddr>>>>;

/// A handle to the background task that resolves hostnames. Dropping it stops the task.
#[derive(Debug)]
pub(crate) struct Names {
    pub resolved: watch::Receiver<Resolved>,
    pub unresolved: watch::Receiver<Unresolved>,
    /// Addresses saved by an earlier run. They are used until a look-up of the name succeeds.
    pub earlier: Earlier,
    _running: AbortOnDropHandle<()>,
}

impl Names {
    /// Spawns the task that keeps the current `targets` resolved. IP literals are published at
    /// once.
    pub(crate) fn start(
        resolver: Arc<dyn Resolver>,
        targets: watch::Receiver<Vec<HostPort>>,
    ) -> Names {
        let refresher = Refresher::default();
        refresher.publish(&targets.borrow());
        Names {
            resolved: refresher.resolved.subscribe(),
            unresolved: refresher.unresolved.subscribe(),
            earlier: refresher.earlier.clone(),
            _running: AbortOnDropHandle::new(tokio::spawn(refresher.run(resolver, targets))),
        }
    }
}

#[derive(Default)]
struct Refresher {
    /// The addresses of each host name. Exactly one look-up is running or scheduled for each entry.
    /// If the name is no longer configured when that look-up finishes, the entry is removed.
    names: BTreeMap<String, Addresses>,
    earlier: Earlier,
    resolved: watch::Sender<Resolved>,
    unresolved: watch::Sender<Unresolved>,
}

impl Refresher {
    async fn run(
        mut self,
        resolver: Arc<dyn Resolver>,
        mut changes: watch::Receiver<Vec<HostPort>>,
    ) {
        let mut lookups = FuturesUnordered::new();
        loop {
            let targets = changes.borrow_and_update().clone();
            for target in &targets {
                if let Host::Name(name) = &target.host
                    && !self.names.contains_key(name)
                {
                    self.names.insert(name.clone(), Addresses::default());
                    lookups.push(look_up(&*resolver, name.clone(), Duration::ZERO));
                }
            }
            self.publish(&targets);

            let (name, answer) = tokio::select! {
                Some(finished) = lookups.next() => finished,
                Ok(()) = changes.changed() => continue,
                () = self.resolved.closed() => return,
            };
            let host = Host::Name(name.clone());
            if targets.iter().any(|target| target.host == host)
                && let Some(addresses) = self.names.get_mut(&name)
            {
                let delay = addresses.update(&name, answer);
                lookups.push(look_up(&*resolver, name, delay));
            } else {
                self.names.remove(&name);
            }
        }
    }

    fn publish(&self, targets: &[HostPort]) {
        let (mut resolved, mut unresolved) = (Resolved::new(), Unresolved::new());
        for target in targets {
            if let Some(addrs) = self.addresses(target) {
                resolved.insert(target.clone(), addrs);
            }
            if let Host::Name(name) = &target.host
                && let Some(error) = self.names.get(name).and_then(Addresses::error)
            {
                unresolved.insert(name.clone(), error.to_owned());
            }
        }
        if *self.resolved.borrow() != resolved {
            self.resolved.send_replace(resolved);
        }
        if *self.unresolved.borrow() != unresolved {
            self.unresolved.send_replace(unresolved);
        }
    }

    fn addresses(&self, target: &HostPort) -> Option<Vec<SocketAddr>> {
        let ips = match &target.host {
            Host::Ip(ip) => vec![ip.to_canonical()],
            Host::Name(name) => self.names.get(name)?.all(),
        };
        if ips.is_empty() {
            return self.earlier.get()?.get(&target.to_string()).cloned();
        }
        Some(ips.into_iter().map(|ip| (ip, target.port).into()).collect())
    }
}

/// Resolves `name` after `delay`. Returns the name too, to tell concurrent look-ups apart.
async fn look_up(
    resolver: &dyn Resolver,
    name: String,
    delay: Duration,
) -> (String, io::Result<Lookup>) {
    sleep(delay).await;
    let answer = resolver.lookup(&name).await;
    (name, answer)
}
