//! The production implementations of the I/O traits: sockets, files and the wall clock.

mod apiserver_cpu;
mod build_id;
mod datagram;
mod link;
mod net;
pub(crate) mod netlink;
mod place;
mod process;
mod runtime;
pub(crate) mod sock_diag;
pub(crate) mod socket_table;
mod store;
mod tcp_info;
mod thread;
mod uptime;
mod wall;

pub(crate) use apiserver_cpu::sample_apiserver;
pub(crate) use build_id::build_id;
pub use datagram::{RealDatagram, RealDatagramSocket};
pub(crate) use datagram::{is_own_address, lacks_route, reaches, routable, source_for};
pub(crate) use link::Link;
pub use net::{RealListener, RealNet};
pub(crate) use net::{
    answer_at_once, dial_from_own_port, socket_for_any_mtu, socket_of, stream_of,
};
pub(crate) use place::{Place, Readers};
pub(crate) use process::ProcessStats;
pub(crate) use runtime::runtime;
pub use store::{Files, read_file};
pub(crate) use store::{exists, open_regular};
#[cfg(test)]
pub(crate) use tcp_info::ack_state;
pub(crate) use thread::on_own_thread;
pub(crate) use uptime::uptime;
pub use wall::SystemClock;
pub(crate) use wall::TICKS;
