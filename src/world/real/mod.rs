//! The implementations of the seams that the agent uses: sockets, files, names and the time of day.

mod datagram;
pub mod forward;
mod links;
mod net;
mod process;
mod resolver;
pub(crate) mod socket_table;
mod store;
mod tcp_info;
mod wall;

pub use datagram::{RealDatagram, RealDatagramSocket};
pub use net::{RealListener, RealNet};
pub use process::ProcessStats;
pub use resolver::SystemResolver;
pub use store::Files;
pub use wall::SystemClock;
