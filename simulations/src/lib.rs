//! Demonstrations and simulations of prismesh.
//!
//! | module | what it does |
//! |---|---|
//! | [`demo`] | shows prismesh during faults in the lab |
//! | [`cluster`] | runs real Kubernetes, created by kubeadm, on machines in namespaces |
//! | [`mod@bench`] | compares failover and cost with those of KubePrism, HAProxy and nginx |
//! | [`sim`] | simulates whole clusters in virtual time |
//! | [`stand_in`] | runs one stand-in for an apiserver |
//!
//! All but the simulator use the real processes of the crate `lab`.

pub mod bench;
pub mod cluster;
pub mod demo;
pub mod sim;
pub mod stand_in;
