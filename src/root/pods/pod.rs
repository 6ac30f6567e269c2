//! Fails one pod over, inside its network namespace: *steers* its new API connections to a ready
//! apiserver by DNAT, and resets its connections to a failed apiserver.
//!
//! A steered packet looks as if the pod had sent it to that apiserver, so the CNI plugin applies
//! network policies as usual. Redirecting pods to the agent would bypass the policies, or miss the
//! pods altogether: docs/design/decisions/0021-steer-pods.md.
//!
//! A pod controls its namespace, so data read there is untrusted: it is limited in size, and
//! affects only that pod's connections.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use rand::seq::SliceRandom as _;
use tokio::time::Instant;

use super::namespace::{self, inside};
use super::network::{self, Obstacle};
use super::plan::{STEERING_EXPIRY, SteeringPlan};
use super::rules;
use crate::protection::sweep::MAX_LOST_RESETS;
use crate::protection::verdict::Finding;
use crate::root::redirect::reset::{reset, send_syn};
use crate::root::redirect::{MAX_SOCKETS, conntrack};
use crate::support::token_bucket::TokenBucket;
use crate::world::real::sock_diag::Socket;
use crate::world::real::{on_own_thread, source_for};
use crate::world::shortage::{SHORTAGE_REMEDY, is_shortage};

/// While an apiserver is failing, the root service looks for new pods this often. A container takes
/// longer than this to start, so a new pod is normally found before it connects.
pub(crate) const POD_SEARCH_INTERVAL: Duration = Duration::from_millis(250);
/// While an apiserver is failing, the root service refreshes each pod's firewall rules and checks
/// the pod's connections at this interval. New instructions from the agent are applied at once.
pub(super) const POD_VISIT_INTERVAL: Duration = Duration::from_secs(1);
/// How many times in quick succession the root service may reset one pod's connections. After that,
/// it may do so once per [`RESET_ROUND_INTERVAL`], however often the agent asks.
const MAX_POD_RESET_ROUNDS: u32 = 6;
/// The time in which a pod earns one more round of resets.
const RESET_ROUND_INTERVAL: Duration = Duration::from_secs(30);
/// The longest time between two tests of a pod's way to the ready apiservers. A network policy may
/// log each test.
const REACH_TEST_INTERVAL: Duration = Duration::from_secs(30);
/// How often a pod is visited whose warning may be temporary.
const WARNING_RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The same for a pod without an address, which usually gets one soon.
const ADDRESS_RECHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The longest time between two visits to a pod while nothing fails. Visits are rare, because a
/// node can have hundreds of pods.
const IDLE_VISIT_INTERVAL: Duration = Duration::from_mins(5);
/// How long a list of a pod's sockets stays valid if it has shown nothing to do.
const SCAN_LIFETIME: Duration = Duration::from_secs(10);

/// What the root service found and did when it last entered a pod's network namespace.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct VisitOutcome {
    /// The pod's own address, by which an operator can find the pod.
    pub(crate) address: Option<IpAddr>,
    pub(crate) obstacle: Option<Obstacle>,
    pub(crate) is_steered: bool,
    /// The apiservers that pods should avoid, but to which this pod is still connected.
    pub(crate) connected_to: BTreeSet<SocketAddr>,
    /// The pod has connections to the ClusterIP, but for none of them does conntrack show which
    /// apiserver it leads to.
    pub(crate) has_unknown_apiserver: bool,
    /// The pod is connected to the load balancer, and that connection does not fail over.
    pub(crate) uses_load_balancer: bool,
    /// The number of connections that this call of `Pod::visit` has reset.
    pub(crate) resets: u64,
}

/// The root service's state for one pod's network namespace.
#[derive(Clone)]
pub(crate) struct Pod {
    /// The name of the network namespace; [`None`] for the host's own namespace, which the root
    /// service handles like a pod's.
    name: Option<String>,
    pub(crate) outcome: VisitOutcome,
    /// Whether our nftables table may exist in the namespace. True until a check shows otherwise.
    has_table: bool,
    steering: Option<Steering>,
    /// The destination addresses that the pod's DNAT rule currently matches.
    steered: Vec<SocketAddr>,
    /// When test connections from the pod last failed to all ready apiservers, and how long the
    /// root service waits before it tests the pod again.
    unreachable: Option<(Instant, Duration)>,
    /// When the pod's sockets were last listed, and the plan that was in force at that time.
    scanned: Option<(Instant, Arc<SteeringPlan>)>,
    reset_rounds: TokenBucket,
    /// When the pod's DNAT rule expires, unless it is renewed.
    pub(crate) steered_until: Instant,
    /// Since when the pod has been seen steered by this plan, with nothing else to do.
    settled: Option<(Instant, Arc<SteeringPlan>)>,
    found: Instant,
    /// The inodes of the sockets that stayed open after the last TCP reset. The next reset may use
    /// `SOCK_DESTROY` on them.
    survivors: Vec<u32>,
}

#[derive(Clone, Copy)]
struct Steering {
    target: SocketAddr,
    /// The pod's source address for connections to `target`.
    source: IpAddr,
    /// When a test connection from the pod to `target` last succeeded.
    reached: Instant,
    /// Whether the CNI replaces the ClusterIP with an apiserver's address in `connect()`, as
    /// Cilium's socket load balancer does.
    translates_at_connect: bool,
}

/// A socket, and the apiserver that it leads to if that is known.
struct PodConnection {
    socket: Socket,
    apiserver: Option<SocketAddr>,
}

impl Pod {
    pub(crate) fn new(name: Option<String>) -> Pod {
        Pod {
            name,
            outcome: VisitOutcome::default(),
            has_table: true,
            steering: None,
            steered: Vec::new(),
            unreachable: None,
            scanned: None,
            reset_rounds: TokenBucket::new(MAX_POD_RESET_ROUNDS, RESET_ROUND_INTERVAL),
            steered_until: Instant::now(),
            settled: None,
            found: Instant::now(),
            survivors: Vec::new(),
        }
    }

    /// Enters the pod's network namespace, and applies `plan`: sends new API connections to a
    /// healthy apiserver, and resets connections to failed apiservers. Returns how long to wait
    /// before the next call.
    pub(crate) async fn visit(&mut self, plan: &Arc<SteeringPlan>) -> Duration {
        let plan = if self.name.is_none() && plan.skips_host_network {
            &Arc::new(SteeringPlan::new(plan.cluster_ip))
        } else {
            plan
        };
        let (mut pod, own_plan) = (self.clone(), plan.clone());
        let visit = on_own_thread(move || (pod.carry_out(&own_plan), pod));
        let result = match visit.await {
            Ok((result, pod)) => {
                *self = pod;
                result.map_err(|error| Obstacle::Failed(error.to_string()))
            }
            Err(error) => Err(Obstacle::NoThread(error.to_string())),
        };
        if let Err(obstacle) = result {
            self.outcome = VisitOutcome {
                address: self.outcome.address,
                obstacle: Some(obstacle),
                ..VisitOutcome::default()
            };
        }

        let has_work = self.has_work(plan);
        // These problems are often temporary, so check again sooner to clear the warning.
        let warning_may_pass = self.outcome.has_unknown_apiserver
            || matches!(
                self.outcome.obstacle,
                Some(Obstacle::Failed(_) | Obstacle::NoThread(_))
            );
        // A pod without an address may still be setting up its network. That gets less likely with time.
        let shortest = if has_work {
            POD_SEARCH_INTERVAL
        } else {
            ADDRESS_RECHECK_INTERVAL
        };
        let by_age = (self.found.elapsed() / 20).max(shortest);
        match self.outcome.obstacle {
            Some(Obstacle::NoInterface) => by_age.min(IDLE_VISIT_INTERVAL),
            Some(Obstacle::NoRoute) => by_age.min(ADDRESS_RECHECK_INTERVAL),
            _ if has_work && self.outcome.address.is_none() => POD_SEARCH_INTERVAL,
            _ if has_work => POD_VISIT_INTERVAL,
            _ if warning_may_pass => WARNING_RECHECK_INTERVAL,
            _ => IDLE_VISIT_INTERVAL.mul_f64(rand::random_range(0.5..1.0)),
        }
    }

    /// Whether the pod must be checked frequently: an apiserver that pods should avoid may still
    /// get their new connections, or the pod is still connected to such an apiserver.
    fn has_work(&self, plan: &SteeringPlan) -> bool {
        plan.is_urgent() || !self.outcome.connected_to.is_empty()
    }

    fn carry_out(&mut self, plan: &Arc<SteeringPlan>) -> io::Result<()> {
        let name = self.name.clone();
        let name = name.as_deref();
        self.outcome.resets = 0;
        if self.is_settled(plan) && inside(name, || Ok(self.renew()))? {
            return Ok(());
        }
        self.settled = None;
        let (needs_scan, steered_until) = (self.needs_scan(plan), self.steered_until);
        let rule = self.rule();
        let mut connections = inside(name, || self.observe(plan, needs_scan))?;

        // DNAT of the ClusterIP happens outside the pod, so ask the node's conntrack which
        // apiserver each connection really reaches.
        let mut connected_to = BTreeSet::new();
        for connection in &mut connections {
            let PodConnection { socket, apiserver } = connection;
            if *apiserver == Some(plan.cluster_ip) {
                *apiserver = translation_of(socket)?;
            }
            if apiserver.is_none() && name.is_some() {
                *apiserver = translation_before_conntrack(socket, &plan.apiservers)?;
            }
            connected_to.extend(
                apiserver.filter(|address| plan.avoided.contains(address) && socket.is_open()),
            );
        }
        self.outcome.connected_to = connected_to;
        if needs_scan {
            connections.retain(|connection| {
                connection.socket.is_open() || connection.socket.is_dialling()
            });
            self.outcome.has_unknown_apiserver = connections
                .iter()
                .any(|connection| connection.socket.is_open())
                && connections
                    .iter()
                    .all(|connection| connection.apiserver.is_none());
            self.scanned = Some((Instant::now(), plan.clone()));
        }

        inside(name, || {
            self.outcome.is_steered = self.steer(plan)?;
            if self.outcome.is_steered {
                self.release_dials(plan, &connections)?;
            } else {
                self.withdraw(plan)?;
            }
            self.reset(plan, &connections)
        })?;

        // If the rule was in force during the scan, no connection can have reached an avoided
        // apiserver since.
        let was_steered =
            self.outcome.is_steered && Instant::now() < steered_until && rule == self.rule();
        let leads_to_avoided = |connection: &PodConnection| {
            connection
                .apiserver
                .is_some_and(|address| plan.avoided.contains(&address))
                && self.is_steered_to_target(plan, &connection.socket)
        };
        let has_warning = self.outcome.has_unknown_apiserver || self.outcome.uses_load_balancer;
        if needs_scan && was_steered && !has_warning && !connections.iter().any(leads_to_avoided) {
            self.settled = Some((Instant::now(), plan.clone()));
        }
        Ok(())
    }

    /// The destinations that the pod's DNAT rule matches, and where it sends them.
    fn rule(&self) -> Option<(Vec<SocketAddr>, SocketAddr)> {
        Some((self.steered.clone(), self.steering?.target))
    }

    /// Whether renewing the pod's rule is enough for now. That keeps a lasting fault cheap.
    fn is_settled(&self, plan: &Arc<SteeringPlan>) -> bool {
        let is_current = |(since, earlier): &(Instant, Arc<SteeringPlan>)| {
            earlier == plan && since.elapsed() < REACH_TEST_INTERVAL
        };
        self.settled.as_ref().is_some_and(is_current)
    }

    /// Returns whether the pod's DNAT rule is still in force, and now lasts longer.
    fn renew(&mut self) -> bool {
        let began = Instant::now();
        let is_renewed = self.steering.is_some_and(|steering| {
            let mut destinations = self.steered.iter();
            destinations.all(|destination| rules::renew(*destination, steering.source))
        });
        if is_renewed {
            self.steered_until = began + STEERING_EXPIRY;
        }
        is_renewed
    }

    /// Whether to list the pod's sockets again. That is expensive, because the kernel walks the
    /// sockets of all namespaces, which share a table (`tcp_child_ehash_entries` in Linux's
    /// Documentation/networking/ip-sysctl.rst).
    fn needs_scan(&self, plan: &Arc<SteeringPlan>) -> bool {
        let is_current = self
            .scanned
            .as_ref()
            .is_some_and(|(then, earlier)| earlier == plan && then.elapsed() < SCAN_LIFETIME);
        let has_no_use = self.outcome.connected_to.is_empty() && plan.evicted.is_empty();
        !(is_current && has_no_use)
    }

    /// Lists the pod's connections to the ClusterIP and the apiservers, each with its destination after
    /// any DNAT inside the pod.
    fn observe(&mut self, plan: &SteeringPlan, needs_scan: bool) -> io::Result<Vec<PodConnection>> {
        self.outcome.address = source_for(plan.cluster_ip)?;
        self.outcome.obstacle = match self.name {
            Some(_) => network::obstacle(plan.cluster_ip)?,
            None => None,
        };
        self.has_table = self.has_table && rules::empty(plan.cluster_ip).exists()?;
        if !needs_scan {
            return Ok(Vec::new());
        }
        self.outcome.uses_load_balancer = false;
        if self.outcome.obstacle.is_some() {
            return Ok(Vec::new());
        }
        let mut connections = Vec::new();
        // In the host network, leave direct connections to apiservers alone: they may be health
        // checks.
        let mut servers = vec![plan.cluster_ip];
        if self.name.is_some() {
            servers.extend(&plan.apiservers);
            servers.extend(&plan.load_balancer);
        }
        for socket in Socket::at_most(MAX_SOCKETS, &[], &servers)? {
            if plan.load_balancer.contains(&socket.remote) {
                self.outcome.uses_load_balancer |= socket.is_open() || socket.is_dialling();
                continue;
            }
            let mut apiserver = Some(socket.remote);
            if self.has_table {
                apiserver = translation_of(&socket)?.or(apiserver);
            }
            connections.push(PodConnection { socket, apiserver });
        }
        Ok(connections)
    }

    /// If the pod may connect to an apiserver that must be avoided, installs or renews a DNAT rule
    /// that sends its new connections to a ready apiserver. Returns whether the rule is in effect.
    fn steer(&mut self, plan: &SteeringPlan) -> io::Result<bool> {
        let is_at_risk = |avoided: &SocketAddr| {
            !plan.dropped.contains(avoided) || self.outcome.connected_to.contains(avoided)
        };
        if !plan.avoided.iter().any(is_at_risk) || self.outcome.obstacle.is_some() {
            self.unreachable = None;
            return Ok(false);
        }
        let steering = match self.steering {
            // Keep steering the pod to the same apiserver only if a test connection from the pod to
            // it has succeeded recently. A changed network policy may block that apiserver by now.
            Some(steering)
                if plan.targets.contains(&steering.target)
                    && steering.reached.elapsed() < REACH_TEST_INTERVAL =>
            {
                Some(steering)
            }
            _ => self.choose_target(plan)?,
        };
        let Some(steering) = steering else {
            return Ok(false);
        };
        let Steering { target, source, .. } = steering;
        let destinations = steering.destinations(plan);
        let last = self.steering.replace(steering);
        let is_renewed = last.is_some_and(|last| (last.target, last.source) == (target, source))
            && self.steered == destinations
            && self.renew();
        if !is_renewed {
            let began = Instant::now();
            self.has_table = true;
            self.steered.clear();
            let node_source = self.name.is_none().then_some(source);
            rules::table(plan.cluster_ip, target, node_source)
                .overwrite(rules::STEERED, &destinations)?;
            self.steered = destinations;
            self.steered_until = began + STEERING_EXPIRY;
        }
        Ok(true)
    }

    /// Picks a random ready apiserver that the pod can reach. Each is tested, because a network
    /// policy may allow only some apiservers, or only the ClusterIP.
    fn choose_target(&mut self, plan: &SteeringPlan) -> io::Result<Option<Steering>> {
        let last = self.unreachable;
        if plan.targets.is_empty() || last.is_some_and(|(then, pause)| then.elapsed() < pause) {
            return Ok(None);
        }
        let mut targets = plan.targets.clone();
        targets.shuffle(&mut rand::rng());
        for target in targets {
            if let Some(source) = network::reach(target)? {
                self.unreachable = None;
                let translates_at_connect = self.name.is_some()
                    && network::translates_at_connect(plan.cluster_ip, &plan.apiservers)?;
                return Ok(Some(Steering {
                    target,
                    source,
                    reached: Instant::now(),
                    translates_at_connect,
                }));
            }
        }
        // Retry soon, with backoff: the network policy that admits a new pod may not be applied
        // yet.
        let pause = last.map_or(POD_SEARCH_INTERVAL, |(_, pause)| 2 * pause);
        self.unreachable = Some((Instant::now(), pause.min(REACH_TEST_INTERVAL)));
        Ok(None)
    }

    /// Stops sending the pod's new connections to a chosen apiserver. The nftables table stays
    /// while an established connection still depends on its DNAT.
    fn withdraw(&mut self, plan: &SteeringPlan) -> io::Result<()> {
        let table = rules::empty(plan.cluster_ip);
        let was_steered = self.steering.take().is_some();
        self.steered_until = Instant::now();
        if !self.has_table {
            return Ok(());
        }
        // Keep a pod's table while any connection still depends on its DNAT. The kernel stops
        // translating even established connections once a namespace has no NAT rules
        // (`nf_nat_unregister_fn` in Linux's net/netfilter/nf_nat_core.c). The host's table (`name`
        // is `None`) can go at once, because kube-proxy's NAT rules remain there.
        if self.name.is_some() {
            if !was_steered && plan.is_urgent() {
                return Ok(());
            }
            // Stop rerouting new connections, by emptying the nftables set of affected
            // destinations. This can fail if the pod has changed the table. That is harmless,
            // because the set's elements expire.
            let _ = table.fill(rules::STEERED, &[]);
            // Look for connections that still need NAT. Match apiservers by port only, because a
            // socket may have dialled an apiserver that has since left `plan.apiservers`.
            let any = match plan.cluster_ip {
                SocketAddr::V4(_) => IpAddr::from([0; 4]),
                SocketAddr::V6(_) => IpAddr::from([0; 16]),
            };
            let mut servers = vec![plan.cluster_ip];
            servers.extend(
                plan.apiservers
                    .iter()
                    .map(|address| SocketAddr::new(any, address.port())),
            );
            let sockets = Socket::at_most(MAX_SOCKETS, &[], &servers)?;
            if sockets.len() == MAX_SOCKETS {
                return Ok(());
            }
            for socket in &sockets {
                if translation_of(socket)?.is_some() {
                    return Ok(());
                }
            }
        }
        table.remove()?;
        self.has_table = false;
        Ok(())
    }

    /// Deletes the conntrack entries of unanswered connection attempts to apiservers that pods
    /// should avoid. Otherwise the retransmitted SYN would go to the same apiserver as the first.
    fn release_dials(&self, plan: &SteeringPlan, connections: &[PodConnection]) -> io::Result<()> {
        for PodConnection { socket, apiserver } in connections {
            let tuple = [socket.local, socket.remote];
            if socket.is_dialling()
                && apiserver.is_some_and(|address| plan.avoided.contains(&address))
                && self.is_steered_to_target(plan, socket)
                && conntrack::is_unanswered(tuple)?
            {
                conntrack::forget(tuple)?;
            }
        }
        Ok(())
    }

    /// Whether our DNAT rule would send this client's next connection to a ready apiserver. That
    /// requires the client to dial the ClusterIP. If the CNI replaces the ClusterIP in `connect()`,
    /// the socket does not show what was dialled, so assume that it was the ClusterIP.
    fn is_steered_to_target(&self, plan: &SteeringPlan, socket: &Socket) -> bool {
        socket.remote == plan.cluster_ip
            || self
                .steering
                .is_some_and(|steering| steering.translates_at_connect)
    }

    /// Whether resetting this connection helps its client.
    ///
    /// It helps if the client's next connection would go to a ready apiserver. If none is ready, it
    /// helps only a client that awaits a response: TCP retransmits its request less and less often,
    /// so a new connection would recover sooner.
    fn gains_from_reset(&self, plan: &SteeringPlan, socket: &Socket) -> bool {
        if self.outcome.is_steered {
            self.is_steered_to_target(plan, socket)
        } else {
            plan.targets.is_empty() && socket.since_sent < socket.since_received
        }
    }

    fn reset(&mut self, plan: &SteeringPlan, connections: &[PodConnection]) -> io::Result<()> {
        let mut doomed = Vec::new();
        for PodConnection { socket, apiserver } in connections {
            if let Some(quiet_time) = apiserver.and_then(|address| plan.evicted.get(&address))
                && socket.is_open()
                && socket.since_received >= *quiet_time
                && self.gains_from_reset(plan, socket)
            {
                doomed.push(socket);
            }
        }
        if doomed.is_empty() || !self.reset_rounds.take() {
            return Ok(());
        }
        // Reset the most recent senders first: they may be renewing a leader election lease.
        doomed.sort_by_key(|socket| socket.since_sent);
        doomed.truncate(MAX_LOST_RESETS);

        if !self.outcome.is_steered {
            // Resetting connections needs the rules in this table. Leave the set `STEERED` empty,
            // so that no new connection is rerouted.
            self.has_table = true;
            rules::table(plan.cluster_ip, plan.cluster_ip, None).overwrite(rules::STEERED, &[])?;
        }
        let table = rules::empty(plan.cluster_ip);
        let servers: BTreeSet<_> = doomed.iter().map(|socket| socket.remote).collect();
        let servers = Vec::from_iter(servers);
        table.fill(rules::SERVERS, &servers)?;
        let may_abort = |socket: &Socket| self.survivors.contains(&socket.inode);
        let survivors = reset(&table, rules::CLIENTS, &doomed, may_abort);
        if survivors.iter().any(|socket| may_abort(socket)) {
            return Err(io::Error::other(
                "its connections outlast a reset and SOCK_DESTROY",
            ));
        }
        self.outcome.resets = (doomed.len() - survivors.len()) as u64;
        self.survivors = survivors.iter().map(|socket| socket.inode).collect();
        Ok(())
    }
}

impl Steering {
    fn destinations(self, plan: &SteeringPlan) -> Vec<SocketAddr> {
        let mut destinations = vec![plan.cluster_ip];
        if self.translates_at_connect {
            destinations.extend(&plan.avoided);
        }
        destinations
    }
}

/// The socket's destination after DNAT, according to conntrack in this thread's namespace. `None`
/// if the destination is not translated.
fn translation_of(socket: &Socket) -> io::Result<Option<SocketAddr>> {
    let other_end = conntrack::other_end([socket.local, socket.remote])?;
    Ok(other_end
        .map(|[server, _]| server)
        .filter(|server| *server != socket.remote))
}

/// Finds which apiserver a pod's socket leads to, when Cilium runs alongside kube-proxy.
///
/// Cilium replaces the ClusterIP before the node's conntrack sees the packet, so the conntrack
/// entry has the apiserver as its destination. Each of `apiservers` is therefore looked up in turn.
fn translation_before_conntrack(
    socket: &Socket,
    apiservers: &[SocketAddr],
) -> io::Result<Option<SocketAddr>> {
    let mut found = Vec::new();
    for apiserver in apiservers {
        if conntrack::is_open([socket.local, *apiserver])? {
            found.push(*apiserver);
        }
    }
    // Accept only a unique match: a reused source port can have stale conntrack entries for other
    // apiservers.
    Ok(match found[..] {
        [apiserver] => Some(apiserver),
        _ => None,
    })
}

/// Tests the pod rules in an empty network namespace, to detect a missing capability or kernel
/// module.
pub(crate) async fn try_out(cluster_ip: SocketAddr) -> Result<(), Finding> {
    let trial = on_own_thread(move || {
        namespace::enter_new()?;
        rules::table(cluster_ip, cluster_ip, Some(cluster_ip.ip()))
            .overwrite(rules::STEERED, &[cluster_ip])?;
        conntrack::other_end([cluster_ip; 2])?;
        Socket::all(&[], &[cluster_ip])?;
        send_syn(cluster_ip, cluster_ip)
    });
    let Err(error) = trial.await.flatten() else {
        return Ok(());
    };
    let remedy = match error.kind() {
        _ if is_shortage(&error) => SHORTAGE_REMEDY,
        io::ErrorKind::PermissionDenied => {
            "give the root service CAP_SYS_ADMIN, CAP_NET_ADMIN and CAP_NET_RAW, as `prismesh enable --pods` does"
        }
        _ => {
            "use a kernel with the modules nf_tables, nft_chain_nat, nft_ct, nft_nat, nft_reject_ipv4 or \
             nft_reject_ipv6, nf_conntrack_netlink and tcp_diag"
        }
    };
    Err(Finding::unprotected(
        format!("pods are not protected: the root service cannot steer them: {error}"),
        remedy,
    ))
}
