//! Two machines that can reach each other, real or modelled.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use prismesh::internal::names::SystemResolver;
use prismesh::internal::world::real::{Files, RealDatagram, RealNet, SystemClock};
use prismesh::internal::world::{Datagram, Net, Resolver, Store, WallClock};
use tokio::time::timeout;

use crate::sim::model::tests::support;
use crate::sim::model::world::host::SimClock;

/// Time limit of a test. It is virtual in the model.
const TIME_LIMIT: Duration = Duration::from_secs(30);
/// The one name that both resolvers know.
pub(crate) const KNOWN_NAME: &str = "api.cluster.example";

pub(crate) struct Fixture {
    pub(crate) here: Side,
    pub(crate) there: Side,
    _directory: Option<tempfile::TempDir>,
}

#[derive(Clone)]
pub(crate) struct Side {
    pub(crate) ip: IpAddr,
    /// Another address of the same machine.
    pub(crate) other_ip: IpAddr,
    /// A directory that no other machine uses.
    pub(crate) directory: PathBuf,
    pub(crate) datagram: Arc<dyn Datagram>,
    pub(crate) net: Arc<dyn Net>,
    pub(crate) resolver: Arc<dyn Resolver>,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) wall: Arc<dyn WallClock>,
}

impl Side {
    pub(crate) fn at(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.ip, port)
    }
}

/// On loopback.
pub(crate) fn real(contract: impl AsyncFnOnce(Fixture)) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    let directory = tempfile::tempdir().expect("a directory");
    let side = |name: &str| {
        let own = directory.path().join(name);
        std::fs::create_dir(&own).expect("made");
        let hosts = own.join("hosts");
        std::fs::write(&hosts, format!("10.0.0.77 {KNOWN_NAME}\n")).expect("written");
        Side {
            ip: Ipv4Addr::LOCALHOST.into(),
            other_ip: Ipv4Addr::new(127, 0, 0, 2).into(),
            resolver: Arc::new(SystemResolver::with_files(hosts, own.join("resolv.conf"))),
            directory: own,
            datagram: Arc::new(RealDatagram),
            net: Arc::new(RealNet),
            store: Arc::new(Files),
            wall: Arc::new(SystemClock),
        }
    };
    let ground = Fixture {
        here: side("here"),
        there: side("there"),
        _directory: Some(directory),
    };
    runtime.block_on(async {
        timeout(lab::time::allowed(TIME_LIMIT), contract(ground))
            .await
            .expect("it hangs");
    });
}

/// In the model, on two machines or on one.
pub(crate) fn modelled(apart: bool, contract: impl AsyncFnOnce(Fixture)) {
    support::in_virtual_time(support::state(2), async |sim| {
        sim.change(|state| {
            let name =
                crate::sim::model::state::DnsAnswer::Is(vec![Ipv4Addr::new(10, 0, 0, 77).into()]);
            state.names.insert(KNOWN_NAME.to_owned(), name);
        });
        let side = |machine: usize| {
            let host = support::host(&sim, machine);
            Side {
                ip: if apart {
                    support::ip(machine)
                } else {
                    Ipv4Addr::LOCALHOST.into()
                },
                other_ip: if apart {
                    Ipv4Addr::LOCALHOST.into()
                } else {
                    support::ip(machine)
                },
                directory: PathBuf::from(format!("/somewhere/{machine}")),
                datagram: Arc::new(host.clone()),
                net: Arc::new(host.clone()),
                resolver: Arc::new(host.clone()),
                store: Arc::new(host.clone()),
                wall: Arc::new(SimClock(host)),
            }
        };
        let ground = Fixture {
            here: side(0),
            there: side(usize::from(apart)),
            _directory: None,
        };
        timeout(TIME_LIMIT, contract(ground))
            .await
            .expect("it hangs");
    });
}
