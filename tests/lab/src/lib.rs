//! The laboratory: real `prismesh` processes, the servers and clients around them, and the faults
//! that hit them. All tests with real processes use it, and so do the demo and the benchmark.
//!
//! | to get | use |
//! |---|---|
//! | files, a CA and addresses; then single apiservers and agents | [`Lab`], [`agent`] |
//! | a whole control plane, and faults of its parts | [`cluster`], [`fault`] |
//! | a node with the redirect and the root service | [`machine`] |
//! | clients that measure | [`client`], [`load`], [`watcher`], [`leaders`], [`workload`] |
//! | a restart of an agent with a handover | [`service_manager`] |
//! | lost or delayed packets | [`network`], inside a [`netns`] |
//! | a process that is slow | [`starvation`], [`quota`] |
//! | a test that not every machine can run | [`needs`] |
//! | the files of earlier releases | [`samples`] |
//! | real API servers | [`kubernetes`] |
//! | a test that takes the same course in each run | [`virtual_time`], [`seed`] |
//!
//! Each server and agent is a child process, so signals such as SIGKILL and SIGSTOP are real. Each
//! has a loopback address of its own (127.A.B.x), which exists only on Linux. Machines and their
//! servers have 10.A.B.x instead, inside a namespace.

pub mod agent;
pub mod apiserver;
mod behaviour;
pub mod ca;
pub mod cgroup;
pub mod client;
pub mod cluster;
pub mod fault;
pub mod kubernetes;
pub mod leaders;
pub mod load;
mod load_balancer;
pub mod machine;
pub mod needs;
pub mod netns;
pub mod network;
mod own_process;
pub mod process;
pub mod procfs;
pub mod programs;
pub mod quota;
pub mod request_log;
pub mod samples;
pub mod seed;
pub mod service_manager;
mod site;
pub mod span;
pub mod starvation;
pub mod stats;
pub mod status;
pub mod subnet;
pub mod time;
pub mod virtual_time;
pub mod watcher;
pub mod workload;

pub use site::Lab;

/// Prints a line. Errors are ignored: after `demo | head` the program still has to clean up.
pub fn print(text: &str) {
    use std::io::Write as _;
    let _ = writeln!(std::io::stdout(), "{text}");
}
