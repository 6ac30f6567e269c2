//! Probes of scripted servers on loopback sockets.

mod algorithms;
mod credentials;
mod fixture;
mod http2;
mod keeping;
mod servers;
