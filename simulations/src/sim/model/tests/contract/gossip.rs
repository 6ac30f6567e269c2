//! Checks that gossip sends as much in the model as between real sockets: datagrams per node and
//! round, and bytes per datagram.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use prismesh::internal::engine::event::{AgentState, LocalHealth, Role};
use prismesh::internal::gossip::{
    DEAD_MEMBER_GRACE, Gossip, INTERVAL, Keyring, LocalState, Seeds, Settings,
};
use prismesh::internal::names::SystemResolver;
use prismesh::internal::world::real::{Files, RealDatagram, RealNet, SystemClock};
use prismesh::internal::world::{Clock, World};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use crate::sim::model::tests::support;
use crate::sim::model::world::host::NoProbes;

const MEMBERS: usize = 6;
const CONTROL_PLANES: usize = 3;
/// All members must know each other within this time.
const CONVERGED: Duration = Duration::from_secs(20);
/// By then the initial exchanges are over.
const SETTLED: Duration = Duration::from_secs(4);
/// How long datagrams are counted, on real sockets and in the model.
const REAL_SPAN: Duration = Duration::from_secs(10);
const MODELLED_SPAN: Duration = Duration::from_secs(60);
/// Maximum relative difference.
const ALIKE: f64 = 0.1;
/// The test fails once this many counts on real sockets have differed without a stall.
const MAX_DIFFERING: usize = 5;

#[derive(Debug)]
struct Traffic {
    datagrams_per_node_round: f64,
    bytes_per_datagram: f64,
    /// How much later than planned the count ended, because its thread did not run.
    stalled: Duration,
}

struct Member {
    gossip: Gossip,
    _listening: tokio_util::task::AbortOnDropHandle<()>,
}

struct Place {
    world: World,
    listen: SocketAddr,
    state_dir: std::path::PathBuf,
}

/// Interval between the starts of members.
const START_INTERVAL: Duration = INTERVAL.checked_div(8).expect("not zero");

async fn traffic(places: Vec<Place>, span: Duration) -> Traffic {
    let keyring = Keyring::parse(Keyring::generate().as_bytes()).expect("a keyring");
    let mut sockets = Vec::new();
    for place in &places {
        sockets.push(
            place
                .world
                .datagram
                .bind(place.listen)
                .await
                .expect("binds"),
        );
    }
    let at: Vec<SocketAddr> = sockets
        .iter()
        .map(|socket| socket.local_addr().expect("bound"))
        .collect();
    let mut members = Vec::new();
    for (number, (place, socket)) in places.into_iter().zip(sockets).enumerate() {
        // Rounds of all members at exactly the same virtual time would never happen on real
        // machines.
        sleep(START_INTERVAL).await;
        let control_plane = number < CONTROL_PLANES;
        let last = u8::try_from(number + 1).expect("few");
        let endpoints: Vec<SocketAddr> = if control_plane {
            vec![(Ipv4Addr::new(10, 9, 0, last), 6443).into()]
        } else {
            Vec::new()
        };
        let settings = Settings {
            cluster: "contract".to_owned(),
            name: format!("node-{number}"),
            core: control_plane,
            socket: socket.into(),
            advertise: Some(at[number]),
            apiservers: endpoints.clone(),
            keyring: keyring.clone(),
            seeds: watch::channel(Seeds {
                configured: true,
                addrs: at[..CONTROL_PLANES].to_vec(),
            })
            .1,
            allow_reports: Vec::new(),
            names_per_address: 4,
            dead_member_grace: DEAD_MEMBER_GRACE,
            saved: watch::Sender::new(Some(Default::default())),
            state_dir: place.state_dir,
        };
        let role = if control_plane {
            Role::ControlPlane
        } else {
            Role::Worker
        };
        let say = LocalState {
            role,
            agent: AgentState::Running,
            endpoints,
            health: LocalHealth::default(),
        };
        let (sender, mut heard) = mpsc::channel(64);
        // Members with the same beats would start their exchanges at once, and need more datagrams.
        let clock = Clock::start();
        let world = World {
            clock,
            ..place.world
        };
        let gossip = Gossip::start(&world, settings, say, sender);
        let listening = tokio::spawn(async move { while heard.recv().await.is_some() {} });
        members.push(Member {
            gossip,
            _listening: tokio_util::task::AbortOnDropHandle::new(listening),
        });
    }
    // A core member knows all members, a worker the core.
    let knows_all = |(number, member): (usize, &Member)| {
        let others = if number < CONTROL_PLANES {
            MEMBERS - 1
        } else {
            CONTROL_PLANES
        };
        member
            .gossip
            .members()
            .iter()
            .filter(|other| other.alive)
            .count()
            == others
    };
    let begun = Instant::now();
    while !members.iter().enumerate().all(knows_all) {
        assert!(
            begun.elapsed() < CONVERGED,
            "the members do not find each other"
        );
        sleep(Duration::from_millis(50)).await;
    }
    sleep(SETTLED).await;
    count_traffic(&members, span).await
}

async fn count_traffic(members: &[Member], span: Duration) -> Traffic {
    let sent = || {
        let stats = members.iter().map(|member| member.gossip.stats());
        stats.fold((0, 0), |(count, bytes), stats| {
            (
                count + stats.datagrams_out.get(),
                bytes + stats.bytes_out.get(),
            )
        })
    };
    let (before, from) = (sent(), Instant::now());
    // These ticks are delayed by a stall, as the rounds of gossip are.
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for _ in 0..=span.as_millis() / INTERVAL.as_millis() {
        ticks.tick().await;
    }
    let (after, lasted) = (sent(), from.elapsed());
    let rounds = span.as_secs_f64() / INTERVAL.as_secs_f64() * MEMBERS as f64;
    let count = (after.0 - before.0) as f64;
    Traffic {
        datagrams_per_node_round: count / rounds,
        bytes_per_datagram: (after.1 - before.1) as f64 / count,
        stalled: lasted.saturating_sub(span),
    }
}

fn real() -> Traffic {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    let directory = tempfile::tempdir().expect("a directory");
    runtime.block_on(async {
        let place = |number: usize| Place {
            world: World {
                datagram: Arc::new(RealDatagram),
                net: Arc::new(RealNet),
                prober: Arc::new(NoProbes),
                resolver: Arc::new(SystemResolver::default()),
                store: Arc::new(Files),
                wall: Arc::new(SystemClock),
                clock: Clock::start(),
            },
            listen: (Ipv4Addr::LOCALHOST, 0).into(),
            state_dir: directory.path().join(number.to_string()),
        };
        traffic((0..MEMBERS).map(place).collect(), REAL_SPAN).await
    })
}

fn modelled() -> Traffic {
    let mut found = None;
    support::in_virtual_time(support::state(MEMBERS), async |sim| {
        let place = |machine: usize| {
            let (host, _) = support::agent(&sim, machine);
            Place {
                world: host.world(),
                listen: SocketAddr::new(support::ip(machine), 0),
                state_dir: "/var/lib/prismesh".into(),
            }
        };
        found = Some(traffic((0..MEMBERS).map(place).collect(), MODELLED_SPAN).await);
    });
    found.expect("counted")
}

#[test]
fn the_model_has_as_much_gossip_as_real_sockets() {
    let modelled = modelled();
    let is_alike = |one: f64, other: f64| (other / one - 1.0).abs() <= ALIKE;
    // A stall, also one before the count, makes rounds of members coincide, which needs more
    // datagrams. A fault of the model shows in every count.
    let mut differing = 0;
    for _ in 0..2 * MAX_DIFFERING {
        let real = real();
        println!("real {real:.2?}, modelled {modelled:.2?}");
        if is_alike(
            real.datagrams_per_node_round,
            modelled.datagrams_per_node_round,
        ) && is_alike(real.bytes_per_datagram, modelled.bytes_per_datagram)
        {
            return;
        }
        // The count says nothing if the stalls exceed the distance between the members' rounds.
        differing += usize::from(lab::time::was_in_time(real.stalled, START_INTERVAL));
        assert!(differing < MAX_DIFFERING, "the model differs");
    }
    println!("the machine stalled too often for a comparison");
}
