//! A control plane of real processes on loopback, its clients, and the faults that tests inject.
//!
//! Each server and agent is a child process, so signals such as SIGKILL and SIGSTOP are real. Each has a loopback address of its
//! own (127.A.B.x), which exists only on Linux.

pub mod apiserver;
pub mod behaviour;
pub mod ca;
pub mod client;
pub mod cluster;
pub mod kubernetes;
pub mod load;
pub mod load_balancer;
pub mod netns;
pub mod network;
pub mod process;
pub mod procfs;
pub mod programs;
pub mod request_log;
pub mod span;
pub mod status;
pub mod subnet;
pub mod testing;
pub mod watcher;
