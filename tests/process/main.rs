//! Tests with real processes: the command line, the guarantees during faults, and agents under
//! attack or under conditions that should never occur. Each test states a rule that must hold.
//!
//! Tests run in parallel, each on a loopback subnet of its own. A test that starts thousands of
//! connections, or floods an agent with datagrams, is ignored by default and has the machine for
//! itself: see [`support::TestEnv::exclusive`].

mod cli;
mod faults;
mod support;

mod clients {
    mod connection_limits;
    mod misbehaving;
    mod overload;
    mod vanished;
    mod wait_queue;
}

mod apiservers {
    mod established_connections;
    mod health_states;
    mod load_balancers_and_names;
    mod unreachable;
}

mod network {
    mod hosts_fallback;
    mod latency;
    mod name_resolution;
    mod packet_loss;
    mod pods;
    mod redirect;
}

mod gossip {
    mod cpu;
    mod floods;
    mod intruders;
    mod loops;
    mod peers;
}

mod trust {
    mod ca_changes;
    mod certificates;
    pub(crate) mod file_permissions;
}

mod commands {
    mod cluster_view;
    pub(crate) mod doctor;
    mod incidents;
    mod messages;
    mod node;
    mod other_users;
    pub(crate) mod verdict;
}

mod lifecycle {
    pub(crate) mod admin_port;
    mod clock;
    mod handover;
    mod hanging_files;
    mod joining;
    mod kernel;
    mod listening;
    mod logging;
    mod next_start;
    mod panics;
    mod reload;
    mod signals;
    mod startup;
    mod systemd;
}

/// The lab itself, on which all other tests rely.
mod harness {
    mod network;
    mod servers;
}

lab::server_entry_point!();
