//! Demonstrations and simulations of prismesh.
//!
//! | module | what it does |
//! |---|---|
//! | [`lab`] | runs a small control plane on loopback: TLS apiservers, a load balancer, agents, clients and faults |
//! | [`demo`] | shows prismesh during faults in the lab |
//! | [`differential`] | compares clients of prismesh in the lab with clients that connect directly |
//! | [`cluster`] | runs real Kubernetes, created by kubeadm, on machines in namespaces |
//! | [`mod@bench`] | compares failover and cost with those of KubePrism, HAProxy and nginx |
//! | [`gossip`] | measures gossip of many real agents |
//! | [`sim`] | simulates whole clusters in virtual time |
//!
//! Each server and agent of the lab is a child process of the same executable, so signals such as SIGKILL and SIGSTOP are real.
//! Each has a loopback address of its own (127.A.B.x), which exists only on Linux.

pub mod bench;
pub mod cluster;
pub mod demo;
pub mod differential;
pub mod gossip;
pub mod lab;
#[path = "../scenarios/mod.rs"]
mod scenarios;
pub mod sim;
mod span;
