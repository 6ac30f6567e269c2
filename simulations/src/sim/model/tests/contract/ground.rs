//! Two machines that can reach each other, real or modelled.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use prismesh::internal::world::real::{RealDatagram, RealNet};
use prismesh::internal::world::{Datagram, Net};
use tokio::time::timeout;

use crate::sim::model::tests::support;

/// Time limit of a test. It is virtual in the model.
const TIME_LIMIT: Duration = Duration::from_secs(30);

pub(crate) struct Fixture {
    pub(crate) here: Side,
    pub(crate) there: Side,
}

#[derive(Clone)]
pub(crate) struct Side {
    pub(crate) ip: IpAddr,
    /// Another address of the same machine.
    pub(crate) other_ip: IpAddr,
    pub(crate) datagram: Arc<dyn Datagram>,
    pub(crate) net: Arc<dyn Net>,
}

impl Side {
    pub(crate) fn at(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.ip, port)
    }
}

/// Runs a contract test on real loopback sockets.
pub(crate) fn real(contract: impl AsyncFnOnce(Fixture)) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    let side = Side {
        ip: Ipv4Addr::LOCALHOST.into(),
        other_ip: Ipv4Addr::new(127, 0, 0, 2).into(),
        datagram: Arc::new(RealDatagram),
        net: Arc::new(RealNet),
    };
    let ground = Fixture {
        here: side.clone(),
        there: side,
    };
    runtime.block_on(async {
        timeout(lab::time::allowed(TIME_LIMIT), contract(ground))
            .await
            .expect("it hangs");
    });
}

/// Runs a contract test in the model: on two machines if `apart`, otherwise on one.
pub(crate) fn modelled(apart: bool, contract: impl AsyncFnOnce(Fixture)) {
    support::in_virtual_time(support::state(2), async |sim| {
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
                datagram: Arc::new(host.clone()),
                net: Arc::new(host),
            }
        };
        let ground = Fixture {
            here: side(0),
            there: side(usize::from(apart)),
        };
        timeout(TIME_LIMIT, contract(ground))
            .await
            .expect("it hangs");
    });
}
