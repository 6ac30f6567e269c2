//! Re-exports for the simulator, the tests and the fuzz targets. This is not a stable API.
//!
//! Everything else is `pub(crate)`, so that the compiler finds dead code.

pub mod agent {
    pub use crate::agent::{Agent, Sockets};
    pub use crate::proxy::handover::Handover;

    pub mod policy_engine {
        pub use crate::agent::driver::policy_engine::PolicyEngine;
    }
}

pub mod config {
    pub use crate::config::{Config, ConfigError, MAX_FILE_BYTES, Settings, Sources};
}

pub mod engine {
    pub use crate::engine::{
        Effect, Endpoint, EndpointTag, Engine, EngineSettings, Event, Moment, Routing, Source,
        Upstream,
    };

    pub mod event {
        pub use crate::engine::event::{
            ApiserverState, CPU_SAMPLE_INTERVAL, Certificate, Configured, Cpu, CpuSample, Effect,
            Event, Eviction, HealthState, History, LocalHealth, MemberRecord, Notice, Observation,
            PodOrders, ProbeLimits, ProbeOutcome, ProbeRequest, ProbeResult, ResetOrder,
            ResetReason, ResetResult, Role,
        };
    }
}

pub mod gossip {
    pub use crate::gossip::actions::{Action, ActionKind, Subject};
    pub use crate::gossip::crypto::{Cipher, Keyring, Kind};
    pub use crate::gossip::fuzz::receive as fuzz;
    pub use crate::gossip::message::{Record, Report, Update, decode, encode};
    pub use crate::protection::verdict::Level;
}

pub mod kubeconfig {
    pub use crate::root::fuzz_kubeconfig as fuzz;
}

pub mod names {
    pub use crate::names::SystemResolver;
}

pub mod probe {
    pub use crate::probe::{KeptConnections, TlsProber, Trust, dial, main_failed_check};
}

pub mod protection {
    pub use crate::protection::redirect::CLIENT_WAIT_TIMEOUT;
    pub use crate::protection::sweep::CLIENT_KEEPALIVE_IDLE;
}

pub mod proxy {

    pub mod client_hello {
        pub use crate::proxy::client_hello::{HelloParser, HelloState};
    }

    pub mod forward {
        pub use crate::proxy::forward::{ConnectionStats, ForwardResult, forward};
    }
}

pub mod service {
    pub use crate::agent::process::service_manager::{
        Inherited, StoredSocket, raise_descriptor_limit,
    };
}

pub mod text {
    pub use crate::support::text::{NotText, decode, printable};
}

pub mod yaml {
    pub use crate::support::yaml::{OVER_BUDGET, is_over_budget, options};
}

pub mod world {
    pub use crate::world::{
        AckState, BoxFuture, Clock, Datagram, DatagramSocket, Listener, Lookup, Net, Origin,
        PingConnection, PingHandshake, Prober, Received, RemoteEnd, Resolver, Store, Stream,
        WallClock, World,
    };

    pub mod connection_error {
        pub use crate::world::connection_error::ConnectionError;
    }

    pub mod real {
        pub use crate::world::real::{
            Files, RealDatagram, RealDatagramSocket, RealListener, RealNet, SystemClock, read_file,
        };
    }
}
