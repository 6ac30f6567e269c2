//! Probes of scripted servers on loopback sockets.

mod algorithms;
mod credentials;
mod fixture;
mod limits;
mod pings;
mod reuse;
mod servers;
