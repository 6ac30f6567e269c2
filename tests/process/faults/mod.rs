//! What prismesh guarantees when something fails, with real sockets, and a process for every agent
//! and server. In a cluster with a load balancer, each node has the redirect and the root service,
//! and clients dial the load balancer's address.
//!
//! [`fault_table`] has a test for each row of the table of faults, [`guarantees`] those that do not
//! depend on a fault, and [`misbehaving`] apiservers that answer wrongly. An ordinary run checks
//! the order and the number of events in a few faults. `.ci/run bounds` runs all tests and checks
//! the guaranteed times: see [`lab::time`] and docs/design/TESTING.md.

mod checks;
mod fault_table;
mod guarantees;
mod loaded_cluster;
mod misbehaving;
