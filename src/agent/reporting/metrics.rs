//! Collects the metrics for a Prometheus scrape. This file defines the agent-wide and per-endpoint
//! metrics; the `proxy` and `gossip` modules define theirs.
//!
//! A scrape never delays forwarding. An endpoint's series disappear when the engine forgets the
//! endpoint. A test checks the metrics against `docs/reference/METRICS.md`.

use super::counters::Counters;
use crate::agent::driver::EngineStatus;
use crate::agent::shared::{SharedState, WaitingFor};
use crate::engine::Explanation;
use crate::engine::event::{HealthState, ResetReason};
use crate::engine::explain::Cores;
use crate::gossip;
use crate::log::writer;
use crate::protection::headroom::Headroom;
use crate::protection::verdict::Level;
use crate::proxy::forward::{PIPES, PipeStats};
use crate::proxy::{DialOutcome, ProxyStats, UpstreamCounts};
use crate::support::metrics::{Kind, Metrics};
use crate::support::panics;
use crate::world::real::ProcessStats;

const HEALTH_STATES: [HealthState; 5] = [
    HealthState::Ready,
    HealthState::NotReady,
    HealthState::Unverified,
    HealthState::Suspect,
    HealthState::Down,
];

impl SharedState {
    /// Collects all metrics. Process-wide metrics are included only if `process` is given.
    pub(super) fn collect(&self, engine: &EngineStatus, process: Option<ProcessStats>) -> Metrics {
        let mut metrics = Metrics::default();
        let proxy = self.proxy.stats();
        self.add_agent(&mut metrics, engine);
        self.add_faults(&mut metrics);
        self.add_redirect(&mut metrics);
        proxy.add_client_metrics(&mut metrics);
        add_upstream_gauges(&mut metrics, &engine.endpoints, &proxy);
        add_upstream_counters(&mut metrics, &engine.endpoints, &proxy, &self.counters);
        if self.config.load().gossip.is_some() {
            gossip::add_metrics(&mut metrics, self.gossip.get());
        }
        if let Some(process) = process {
            add_process(&mut metrics, &process);
            add_pipes(&mut metrics, PIPES.stats());
        }
        metrics
    }

    fn add_agent(&self, metrics: &mut Metrics, engine: &EngineStatus) {
        let version = [env!("CARGO_PKG_VERSION").to_owned()];
        metrics.add(
            Kind::Gauge,
            "prismesh_build_info",
            "Always 1; the label is the agent's version",
            ["version"],
            [(version, 1_u64)],
        );
        let verdict = self.verdict(engine).level;
        metrics.add(
            Kind::Gauge,
            "prismesh_verdict",
            "1 for the level of the node's verdict, 0 for the other levels",
            ["level"],
            Level::ALL.map(|level| ([level.as_str().to_owned()], level == verdict)),
        );
        let help = "Nodes in the cluster, this one included, as far as this node knows";
        metrics.gauge(
            "prismesh_cluster_size",
            help,
            u64::from(engine.cluster_size),
        );
        metrics.add(
            Kind::Gauge,
            "prismesh_failover_headroom_cores",
            "The CPU that the other apiservers would have left after the worst failover; negative if they lack some",
            [],
            Headroom::of(&engine.endpoints, engine.cluster_size).map(|headroom| ([], headroom.cores)),
        );
        let holds = [
            ("pause", self.paused_for().is_some()),
            ("setting", !self.config.load().evict),
        ];
        metrics.add(
            Kind::Gauge,
            "prismesh_evictions_held",
            "1 for each thing that keeps the node from evicting connections",
            ["cause"],
            holds.map(|(cause, holds)| ([cause.to_owned()], holds)),
        );
        let conditions = self.conditions.lock();
        let help = "1 if no CA is in force, so that apiservers cannot be verified";
        metrics.gauge("prismesh_ca_missing", help, self.config.load().ca.is_none());
        let waiting = WaitingFor::ALL.map(|what| {
            let is_waiting = match what {
                WaitingFor::Address => self.missing_addresses().next().is_some(),
                _ => conditions.waiting.contains_key(&what),
            };
            ([what.as_str().to_owned()], is_waiting)
        });
        metrics.add(
            Kind::Gauge,
            "prismesh_waiting",
            "1 for each thing that the agent waits for while it serves",
            ["for"],
            waiting,
        );
        let help = "Reloads of the configuration that failed";
        metrics.counter(
            "prismesh_reload_failures_total",
            help,
            conditions.reload_failures,
        );
    }

    fn add_redirect(&self, metrics: &mut Metrics) {
        let conditions = self.conditions.lock();
        let help = "Times that a redirect has expired for lack of heartbeats";
        metrics.counter(
            "prismesh_redirect_expiries_total",
            help,
            conditions.redirect_expiries,
        );
        conditions.root.counts.export(metrics);
        conditions
            .root
            .current_pods()
            .unwrap_or_default()
            .export(metrics);
    }

    fn add_faults(&self, metrics: &mut Metrics) {
        let help = "1 if the last write of a file in the state directory failed";
        metrics.gauge(
            "prismesh_state_write_failing",
            help,
            self.store.is_failing(),
        );
        metrics.counter(
            "prismesh_panics_total",
            "Panics in gossip. Any other panic ends the agent",
            panics::survived().unwrap_or(0),
        );
        metrics.counter(
            "prismesh_log_lines_dropped_total",
            "Log lines that could not be queued or written",
            writer::dropped(),
        );
        let rejections = self
            .rejections
            .counts()
            .map(|(reason, count)| ([reason.to_owned()], count));
        let help = "Connections and requests that the admin port rejected";
        metrics.add(
            Kind::Counter,
            "prismesh_admin_rejections_total",
            help,
            ["reason"],
            rejections,
        );
    }
}

const LABELS: [&str; 2] = ["endpoint", "source"];

fn add_upstream_gauges(metrics: &mut Metrics, upstreams: &[Explanation], proxy: &ProxyStats) {
    let none = UpstreamCounts::default();
    let counts = |upstream: &Explanation| proxy.upstreams.get(&upstream.endpoint).unwrap_or(&none);

    let help = "1 for the endpoint's health state, 0 for the other states";
    let states = upstreams.iter().flat_map(|upstream| {
        HEALTH_STATES.map(|state| {
            let [endpoint, source] = labels(upstream);
            (
                [endpoint, source, state.as_str().to_owned()],
                upstream.state == state,
            )
        })
    });
    metrics.add(
        Kind::Gauge,
        "prismesh_upstream_state",
        help,
        ["endpoint", "source", "state"],
        states,
    );
    let open = upstreams
        .iter()
        .map(|upstream| (labels(upstream), u64::from(counts(upstream).open)));
    metrics.add(
        Kind::Gauge,
        "prismesh_upstream_connections",
        "Established connections of this node",
        LABELS,
        open,
    );
    let round_trips = upstreams
        .iter()
        .filter_map(|upstream| Some((labels(upstream), upstream.rtt?.as_secs_f64())));
    metrics.add(
        Kind::Gauge,
        "prismesh_upstream_round_trip_seconds",
        "Estimated round trip",
        LABELS,
        round_trips,
    );
    let cpu = |part: fn(Cores) -> f64| {
        let all = upstreams.iter();
        all.filter_map(move |upstream| Some((labels(upstream), part(upstream.cpu?))))
    };
    metrics.add(
        Kind::Gauge,
        "prismesh_upstream_cpu_load_cores",
        "The CPU that the apiserver has lately needed",
        LABELS,
        cpu(|cores| cores.load),
    );
    metrics.add(
        Kind::Gauge,
        "prismesh_upstream_cpu_spare_cores",
        "The CPU that the apiserver could get in addition",
        LABELS,
        cpu(|cores| cores.spare),
    );
    metrics.add(
        Kind::Gauge,
        "prismesh_upstream_clients_stay",
        "1 if the apiserver is slow, and its clients have nowhere better to go",
        ["endpoint"],
        upstreams
            .iter()
            .map(|upstream| ([upstream.endpoint.to_string()], upstream.clients_stay)),
    );
}

fn add_upstream_counters(
    metrics: &mut Metrics,
    upstreams: &[Explanation],
    proxy: &ProxyStats,
    counters: &Counters,
) {
    let none = UpstreamCounts::default();
    let counts = |upstream: &Explanation| proxy.upstreams.get(&upstream.endpoint).unwrap_or(&none);

    let dials = series_of(upstreams, |upstream| {
        DialOutcome::ALL.map(|outcome| {
            (
                outcome.as_str(),
                counts(upstream).dials.get(&outcome).copied().unwrap_or(0),
            )
        })
    });
    metrics.add(
        Kind::Counter,
        "prismesh_upstream_dials_total",
        "Connection attempts for clients",
        ["endpoint", "outcome"],
        dials,
    );
    let probes = upstreams.iter().map(|explanation| {
        (
            [explanation.endpoint.to_string()],
            counters.probes(explanation.endpoint),
        )
    });
    metrics.add(
        Kind::Counter,
        "prismesh_upstream_probes_total",
        "Finished health checks",
        ["endpoint"],
        probes,
    );
    let bytes = series_of(upstreams, |upstream| {
        [
            ("to_upstream", counts(upstream).to_upstream),
            ("to_client", counts(upstream).to_client),
        ]
    });
    metrics.add(
        Kind::Counter,
        "prismesh_upstream_bytes_total",
        "Bytes forwarded",
        ["endpoint", "direction"],
        bytes,
    );
    let resets = series_of(upstreams, |upstream| {
        ResetReason::ALL.map(|reason| {
            (
                reason.as_str(),
                counts(upstream).resets.get(&reason).copied().unwrap_or(0),
            )
        })
    });
    let help = "Established connections that the agent reset";
    metrics.add(
        Kind::Counter,
        "prismesh_upstream_resets_total",
        help,
        ["endpoint", "reason"],
        resets,
    );
}

/// The values of the labels `endpoint` and `source`.
fn labels(upstream: &Explanation) -> [String; 2] {
    [
        upstream.endpoint.to_string(),
        upstream
            .sources
            .first()
            .map_or("", |source| source.as_str())
            .to_owned(),
    ]
}

/// Builds the series of a counter, with the label `endpoint` and a second one, whose values `values` returns.
/// A counter has no label `source`, because a change of that would begin a new series, and lose counts.
fn series_of<'a, V, S: IntoIterator<Item = (&'static str, V)>>(
    upstreams: &'a [Explanation],
    values: impl Fn(&'a Explanation) -> S,
) -> impl Iterator<Item = ([String; 2], V)> {
    upstreams.iter().flat_map(move |upstream| {
        let series = values(upstream).into_iter();
        series.map(|(label, value)| ([upstream.endpoint.to_string(), label.to_owned()], value))
    })
}

/// The metrics that Prometheus' client libraries export for each process, under their usual names.
fn add_process(metrics: &mut Metrics, process: &ProcessStats) {
    metrics.counter(
        "process_cpu_seconds_total",
        "CPU time of user and system in seconds",
        process.cpu_seconds,
    );
    metrics.gauge(
        "process_resident_memory_bytes",
        "Resident memory in bytes",
        process.resident_bytes,
    );
    metrics.gauge(
        "process_open_fds",
        "Open file descriptors",
        process.open_fds,
    );
    metrics.gauge(
        "process_max_fds",
        "Limit of open file descriptors",
        process.max_fds,
    );
    let help = "When the process started, in seconds since 1970";
    metrics.gauge(
        "process_start_time_seconds",
        help,
        process.start_time_seconds,
    );
}

fn add_pipes(metrics: &mut Metrics, pipes: PipeStats) {
    metrics.counter(
        "prismesh_spliced_bytes_total",
        "Bytes that were forwarded through pipes, without a copy",
        pipes.spliced_bytes,
    );
    metrics.gauge(
        "prismesh_pipes_in_use",
        "Pipes that hold bytes for a slow receiver",
        pipes.in_use,
    );
    metrics.gauge(
        "prismesh_max_pipes",
        "Limit of pipes. While all are in use, large transfers are copied",
        pipes.limit,
    );
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeSet;
    use std::io;
    use std::net::SocketAddr;
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;
    use crate::agent::{Agent, Sockets};
    use crate::config::Settings;
    use crate::engine::{Endpoint, Source};
    use crate::gossip::Keyring;
    use crate::support::metrics::Family;
    use crate::world::testing::Unused;
    use crate::world::{BoxFuture, Clock, DatagramSocket, Listener, Received, Stream, World};

    const PAGE: &str = include_str!("../../../docs/reference/METRICS.md");

    /// A socket on which nothing arrives.
    struct IdleSocket;

    impl Listener for IdleSocket {
        fn local_addr(&self) -> io::Result<SocketAddr> {
            Ok(SocketAddr::from(([127, 0, 0, 1], 7445)))
        }

        fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn Stream>, SocketAddr)>> {
            Box::pin(std::future::pending())
        }

        fn try_accept(&self) -> io::Result<Option<(Box<dyn Stream>, SocketAddr)>> {
            Ok(None)
        }
    }

    impl DatagramSocket for IdleSocket {
        fn local_addr(&self) -> io::Result<SocketAddr> {
            Ok(SocketAddr::from(([127, 0, 0, 1], 7447)))
        }

        fn send<'a>(&'a self, _: SocketAddr, _: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
            Box::pin(async { Ok(()) })
        }

        fn receive<'a>(&'a self, _: &'a mut [u8]) -> BoxFuture<'a, io::Result<Received>> {
            Box::pin(std::future::pending())
        }
    }

    /// Starts a control-plane agent with a stubbed network, on which nothing is reachable.
    pub(in crate::agent) async fn agent() -> Agent {
        let flags = Settings {
            cluster: Some("test".into()),
            node: Some("control-1".into()),
            apiservers: Some(vec!["10.0.0.1:6443".into()]),
            keyring: Some("/etc/prismesh/keyring".into()),
            ..Settings::default()
        };
        let config = flags.validate(None).unwrap();
        let keyring =
            Keyring::parse(b"prismesh-signing-1:MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=\n")
                .unwrap();
        let world = World {
            datagram: Arc::new(Unused),
            net: Arc::new(Unused),
            prober: Arc::new(Unused),
            resolver: Arc::new(Unused),
            store: Arc::new(Unused),
            wall: Arc::new(Unused),
            clock: Clock::start(),
        };
        let gossip: Box<dyn DatagramSocket> = Box::new(IdleSocket);
        let sockets = Sockets {
            proxy: vec![Box::new(IdleSocket)],
            admin: Some(Box::new(IdleSocket)),
            gossip: Some((gossip, keyring)),
        };
        Agent::start(config, &world, sockets, 10, |engine| Box::new(engine)).unwrap()
    }

    pub(in crate::agent) async fn scrape(agent: &Agent) -> Metrics {
        agent.shared.collect(
            &agent.shared.engine_status().await.unwrap(),
            ProcessStats::read().await,
        )
    }

    #[tokio::test]
    async fn the_page_lists_the_metrics_that_an_agent_exports() {
        let row = |Family {
                       name,
                       kind,
                       labels,
                       help,
                       ..
                   }: &Family| {
            let labels: Vec<String> = labels.iter().map(|label| format!("`{label}`")).collect();
            format!(
                "| `{name}` | {} | {} | {help} |",
                kind.as_str(),
                labels.join(", ")
            )
            .replace("|  |", "| |")
        };
        let exported: Vec<String> = scrape(&agent().await)
            .await
            .families
            .iter()
            .map(row)
            .collect();
        let is_metric =
            |line: &&str| line.starts_with("| `prismesh_") || line.starts_with("| `process_");
        let listed: Vec<&str> = PAGE.lines().filter(is_metric).collect();
        assert_eq!(
            exported, listed,
            "left: the rows that docs/reference/METRICS.md should have; right: those that it has"
        );
    }

    #[tokio::test]
    async fn the_page_explains_the_values_of_each_label_that_an_agent_exports() {
        // Labels whose values need no documentation: they are obvious or depend on the settings.
        const OTHERS: [&str; 7] = [
            "address",
            "clients",
            "direction",
            "endpoint",
            "source",
            "task",
            "version",
        ];
        for Family {
            name,
            labels,
            series,
            ..
        } in scrape(&agent().await).await.families
        {
            for (place, label) in labels
                .iter()
                .enumerate()
                .filter(|(_, label)| !OTHERS.contains(label))
            {
                let exported: BTreeSet<&str> = series
                    .iter()
                    .map(|(values, _)| values[place].as_str())
                    .collect();
                let (_, section) = PAGE.split_once(&format!("\n### `{label}` of `{name}`\n")).unwrap_or_else(|| {
                    panic!("docs/reference/METRICS.md has no section \"`{label}` of `{name}`\", with {exported:?}");
                });
                let section = section.split("\n#").next().unwrap_or_default();
                // Extract the documented label values: the words in backticks before each list
                // item's colon.
                let explained = section
                    .lines()
                    .filter_map(|line| line.strip_prefix("- ")?.split(':').next())
                    .flat_map(|values| values.split('`').skip(1).step_by(2))
                    .collect();
                assert_eq!(
                    exported, explained,
                    "{name}: left: the values of {label}; right: those in docs/reference/METRICS.md"
                );
            }
        }
    }

    #[tokio::test]
    async fn the_conditions_of_an_agent_are_in_its_metrics() {
        let agent = agent().await;
        agent.reload_failed("a test".to_owned(), true);

        agent
            .shared
            .conditions
            .lock()
            .waiting
            .insert(WaitingFor::NodeName, "a test".to_owned());
        let text = scrape(&agent).await.into_text().unwrap();
        for line in [
            concat!(
                "prismesh_build_info{version=\"",
                env!("CARGO_PKG_VERSION"),
                "\"} 1"
            ),
            "prismesh_verdict{level=\"protected\"} 0",
            "prismesh_ca_missing 1",
            "prismesh_reload_failures_total 1",
            "prismesh_waiting{for=\"keyring\"} 0",
            "prismesh_waiting{for=\"node_name\"} 1",
            "prismesh_upstream_state{endpoint=\"10.0.0.1:6443\",source=\"local\",state=\"ready\"} 0",
            "prismesh_client_rejections_total{reason=\"queue_full\"} 0",
            "prismesh_gossip_dropped_total{reason=\"forged\"} 0",
            "prismesh_gossip_members 1",
        ] {
            assert!(
                text.lines().any(|found| found == line),
                "{line} is missing in\n{text}"
            );
        }
    }

    #[test]
    fn the_series_of_an_upstream_show_what_was_counted() {
        let endpoint = Endpoint::from(SocketAddr::from(([10, 0, 0, 1], 6443)));
        let upstream = Explanation {
            sources: vec![Source::Static, Source::Gossip],
            rtt: Some(Duration::from_micros(400)),
            ..Explanation::example(endpoint, Source::Static, HealthState::NotReady)
        };
        let counts = UpstreamCounts {
            dials: [(DialOutcome::Connected, 7)].into(),
            to_client: 12,
            ..UpstreamCounts::default()
        };
        let proxy = ProxyStats {
            upstreams: [(endpoint, counts)].into(),
            ..ProxyStats::default()
        };
        let counters = Counters::default();
        let mut metrics = Metrics::default();
        let upstreams = [upstream];
        add_upstream_gauges(&mut metrics, &upstreams, &proxy);
        add_upstream_counters(&mut metrics, &upstreams, &proxy, &counters);
        let text = metrics.into_text().unwrap();
        for (metric, labels, value) in [
            ("connections", ",source=\"static\"", "0"),
            ("probes_total", "", "0"),
            ("resets_total", ",reason=\"dead\"", "0"),
            ("dials_total", ",outcome=\"connected\"", "7"),
            ("dials_total", ",outcome=\"refused\"", "0"),
            ("bytes_total", ",direction=\"to_client\"", "12"),
            ("round_trip_seconds", ",source=\"static\"", "0.0004"),
            ("state", ",source=\"static\",state=\"not-ready\"", "1"),
            ("state", ",source=\"static\",state=\"ready\"", "0"),
        ] {
            let line =
                format!("prismesh_upstream_{metric}{{endpoint=\"10.0.0.1:6443\"{labels}}} {value}");
            assert!(
                text.lines().any(|found| found == line),
                "{line} is missing in\n{text}"
            );
        }
    }
}
