//! Keeps the configured names resolved, so that no connection waits for DNS.
//!
//! DNS must not be able to take the cluster down. DNS delays no start: an address is used as soon
//! as it is known. When DNS fails, the last known addresses stay in use for as long as the failure
//! lasts. Configured IP addresses are available at once.
//!
//! One task looks up all names, each name again when its TTL ends, and publishes all addresses
//! after any change. The two address families of a name are independent ([`addresses`]): each
//! family is published when its answer arrives, and a family whose look-up fails keeps its
//! addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::config::{Host, HostPort};
use crate::support::supervise::{Supervised, catch_panic};
use crate::world::{Family, Lookup, ResolveError, Resolver};

mod addresses;
mod resolver;
#[cfg(test)]
mod tests;

use addresses::NameState;
pub(crate) use addresses::{MAX_RETRY_DELAY, MIN_RETRY_DELAY};
pub use resolver::SystemResolver;
pub(crate) use resolver::{MAX_TTL, address_for};

/// Time limit for a look-up. Answers that arrived before it count.
pub(crate) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(20);

/// The sorted addresses of each host. Hosts without a known address are left out.
pub(crate) type Resolved = BTreeMap<HostPort, Vec<SocketAddr>>;

/// The addresses that each `NAME:PORT` had in an earlier run.
type Earlier = Arc<OnceLock<BTreeMap<String, Vec<SocketAddr>>>>;

/// Names that cannot be resolved.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Unresolved {
    /// The names whose last look-up failed in an address family, and why.
    pub names: BTreeMap<String, String>,
}

/// Keeps hosts resolved until this value is dropped.
#[derive(Debug)]
pub(crate) struct Names {
    pub resolved: watch::Receiver<Resolved>,
    pub unresolved: watch::Receiver<Unresolved>,
    /// Used for a name until a look-up has brought an address.
    pub earlier: Earlier,
    pub task: Arc<Supervised>,
    _running: AbortOnDropHandle<()>,
}

impl Names {
    /// Starts to resolve `targets`, and follows their changes. Returns at once. Must be called
    /// within a tokio runtime.
    pub(crate) fn start(
        resolver: Arc<dyn Resolver>,
        targets: watch::Receiver<Vec<HostPort>>,
    ) -> Names {
        let mut refresher = Refresher::new(resolver, targets);
        refresher.update_targets();
        let (resolved, unresolved) = (
            refresher.resolved.subscribe(),
            refresher.unresolved.subscribe(),
        );
        let earlier = refresher.earlier.clone();
        let task = Arc::new(Supervised::new("names"));
        let running = tokio::spawn(keep_running(refresher, Arc::clone(&task)));
        Names {
            resolved,
            unresolved,
            earlier,
            task,
            _running: AbortOnDropHandle::new(running),
        }
    }
}

/// Restarts the refresher after a panic. The known addresses survive the restart.
async fn keep_running(mut refresher: Refresher, task: Arc<Supervised>) {
    while let Err(reason) = catch_panic(refresher.run()).await {
        task.panicked(&reason).await;
    }
}

/// The answer of one address family.
struct FamilyAnswer {
    name: String,
    lookup: u64,
    family: Family,
    answer: Result<Lookup, ResolveError>,
}

/// The end of a look-up. The error explains why a family has no answer.
struct LookupEnd {
    name: String,
    lookup: u64,
    outcome: Result<(), ResolveError>,
}

/// Looks up names when they are due.
struct Refresher {
    resolver: Arc<dyn Resolver>,
    targets: watch::Receiver<Vec<HostPort>>,
    names: BTreeMap<String, NameState>,
    earlier: Earlier,
    lookups: JoinSet<LookupEnd>,
    /// Look-ups are numbered, so that a late answer of an earlier look-up can be ignored.
    last_lookup: u64,
    answers_in: mpsc::UnboundedSender<FamilyAnswer>,
    answers: mpsc::UnboundedReceiver<FamilyAnswer>,
    resolved: watch::Sender<Resolved>,
    unresolved: watch::Sender<Unresolved>,
}

impl Refresher {
    fn new(resolver: Arc<dyn Resolver>, targets: watch::Receiver<Vec<HostPort>>) -> Refresher {
        // The channel needs no bound: each look-up sends at most two messages.
        let (answers_in, answers) = mpsc::unbounded_channel();
        Refresher {
            resolver,
            targets,
            names: BTreeMap::new(),
            earlier: Earlier::default(),
            lookups: JoinSet::new(),
            last_lookup: 0,
            answers_in,
            answers,
            resolved: watch::Sender::default(),
            unresolved: watch::Sender::default(),
        }
    }

    async fn run(&mut self) {
        let mut targets_may_change = true;
        loop {
            self.start_due_lookups();
            let next = self.names.values().filter_map(|name| name.due).min();
            tokio::select! {
                // The answers of a look-up must be handled before its end.
                biased;
                Some(answer) = self.answers.recv() => self.handle_answer(answer),
                Some(end) = self.lookups.join_next() => match end {
                    Ok(end) => self.handle_end(end),
                    // Look-ups catch their panics and are not aborted.
                    Err(error) => tracing::debug!(%error, "a look-up was cancelled"),
                },
                changed = self.targets.changed(), if targets_may_change => {
                    // Without a sender the targets stay as they are.
                    targets_may_change = changed.is_ok();
                    self.update_targets();
                }
                () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {}
                () = self.resolved.closed() => return,
            }
        }
    }

    /// Adds new names and removes those that are no longer configured.
    fn update_targets(&mut self) {
        let targets = self.targets.borrow_and_update().clone();
        let names: BTreeSet<String> = targets
            .into_iter()
            .filter_map(|target| name(target.host))
            .collect();
        self.names.retain(|name, _| names.contains(name));
        for name in names {
            self.names
                .entry(name)
                .or_insert_with(|| NameState::new(Instant::now()));
        }
        self.publish();
    }

    fn start_due_lookups(&mut self) {
        let now = Instant::now();
        for (name, state) in &mut self.names {
            if state.due.is_none_or(|due| due > now) {
                continue;
            }
            self.last_lookup += 1;
            let lookup = self.last_lookup;
            state.start_lookup(lookup);
            self.lookups.spawn(look_up(
                self.resolver.clone(),
                name.clone(),
                lookup,
                self.answers_in.clone(),
            ));
        }
    }

    /// The state of a name, if `lookup` is its current look-up: the name may have been removed and
    /// added again since.
    fn current(&mut self, name: &str, lookup: u64) -> Option<&mut NameState> {
        self.names
            .get_mut(name)
            .filter(|state| state.lookup == Some(lookup))
    }

    fn handle_answer(
        &mut self,
        FamilyAnswer {
            name,
            lookup,
            family,
            answer,
        }: FamilyAnswer,
    ) {
        let Some(state) = self.current(&name, lookup) else {
            return;
        };
        state.handle_answer(&name, family, answer);
        self.publish();
    }

    fn handle_end(
        &mut self,
        LookupEnd {
            name,
            lookup,
            outcome,
        }: LookupEnd,
    ) {
        let Some(state) = self.current(&name, lookup) else {
            return;
        };
        state.end_lookup(&name, &outcome.err().unwrap_or(ResolveError::NoAnswer));
        self.publish();
    }

    fn publish(&self) {
        let targets = self.targets.borrow().clone();
        let resolved: Resolved = targets
            .into_iter()
            .filter_map(|target| Some((target.clone(), self.addresses(&target)?)))
            .collect();
        self.resolved
            .send_if_modified(|published| replace(published, resolved));
        let names = self
            .names
            .iter()
            .filter_map(|(name, state)| Some((name.clone(), state.problem()?)))
            .collect();
        self.unresolved
            .send_if_modified(|unresolved| replace(&mut unresolved.names, names));
    }

    fn addresses(&self, target: &HostPort) -> Option<Vec<SocketAddr>> {
        match &target.host {
            Host::Ip(ip) => Some(vec![SocketAddr::new(ip.to_canonical(), target.port)]),
            Host::Name(name) => {
                let addrs = self.names.get(name)?.addrs();
                if addrs.is_empty() {
                    return self.earlier.get()?.get(&target.to_string()).cloned();
                }
                let with_port = |ip: &IpAddr| SocketAddr::new(*ip, target.port);
                Some(addrs.iter().map(with_port).collect())
            }
        }
    }
}

/// Replaces a value. Returns whether the value has changed.
fn replace<T: PartialEq>(value: &mut T, new: T) -> bool {
    let changed = *value != new;
    *value = new;
    changed
}

/// Looks up one name. A panic of the resolver counts as a failure.
async fn look_up(
    resolver: Arc<dyn Resolver>,
    name: String,
    lookup: u64,
    answers: mpsc::UnboundedSender<FamilyAnswer>,
) -> LookupEnd {
    let send_answer = |family, answer| {
        // The receiver may be gone.
        let _ = answers.send(FamilyAnswer {
            name: name.clone(),
            lookup,
            family,
            answer,
        });
    };
    let outcome = match catch_panic(timeout(
        LOOKUP_TIMEOUT,
        resolver.lookup(&name, &send_answer),
    ))
    .await
    {
        Ok(Ok(outcome)) => outcome,
        Ok(Err(_)) => Err(ResolveError::TimedOut(LOOKUP_TIMEOUT)),
        Err(panic) => {
            tracing::error!(name, %panic, "a look-up panicked; the name is looked up again");
            Err(ResolveError::Other(Arc::new(panic)))
        }
    };
    LookupEnd {
        name,
        lookup,
        outcome,
    }
}

fn name(host: Host) -> Option<String> {
    match host {
        Host::Name(name) => Some(name),
        Host::Ip(_) => None,
    }
}
