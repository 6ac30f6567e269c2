//! What the simulator, the tests and the fuzz targets need. Any version may change it.
//!
//! Everything else is `pub(crate)`, so that the compiler finds dead code.

pub mod agent {
    pub use crate::agent::{Agent, CaStatus, Sockets};
    pub use crate::proxy::handover::Handover;

    pub mod policy_engine {
        pub use crate::agent::policy_engine::PolicyEngine;
    }

    pub mod process {
        pub use crate::agent::process::{Signals, StartError, run};
    }
}

pub mod config {
    pub use crate::config::{
        Config, ConfigError, Listen, Loaded, LogFormat, Setting, Settings, Snapshot, Sources,
    };
}

pub mod engine {
    pub use crate::engine::{
        Effect, Endpoint, EndpointTag, Engine, EngineSettings, Event, Moment, NodeId, Routing,
        Source, Upstream, band,
    };

    pub mod event {
        pub use crate::engine::event::{
            AgentState, ApiserverState, Certificate, Configured, Effect, Event, Eviction,
            HealthState, History, LocalHealth, MemberRecord, Notice, Observation, PodOrders,
            ProbeLimits, ProbeOutcome, ProbeRequest, ProbeResult, ResetOrder, ResetReason,
            ResetResult, Role,
        };
    }

    pub mod policy {
        pub use crate::engine::policy::{
            CLIENT_KEEPALIVE_IDLE, CLIENT_WAIT_TIMEOUT, COUNTED_NODES_PER_ADDRESS,
            MAX_NODES_PER_ADDRESS,
        };
    }
}

pub mod gossip {
    pub use crate::gossip::{
        DEAD_MEMBER_GRACE, DropReason, Gossip, INTERVAL, Keyring, LocalState, SavedState, Seeds,
        Settings,
    };

    pub mod crypto {
        pub use crate::gossip::crypto::{
            DatagramCipher, DatagramKind, KeyId, Keyring, MAX_DATAGRAM, MAX_PLAINTEXT, open_file,
            seal_file,
        };
    }

    pub mod fuzz {
        pub use crate::gossip::fuzz::{Receiver, cache, item};
    }

    pub mod wire {
        pub use crate::gossip::wire::{
            AgentInfo, Cookie, CoreMessage, EncodedObservation, FORMAT, Item, ItemError,
            MAX_SAMPLE, Record, Report, SignedItem, UNSET, Update, View, decode_item,
        };
    }
}

pub mod names {
    pub use crate::names::SystemResolver;
}

pub mod probe {
    pub use crate::probe::{PreviousCa, TlsProber, Trust, dial};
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
    pub use crate::agent::service_manager::{Inherited, StoredSocket, raise_descriptor_limit};
}

pub mod world {
    pub use crate::world::{
        AckState, BoxFuture, Clock, Datagram, DatagramSocket, Family, Listener, Lookup,
        LookupCallback, Net, PingConnection, PingHandshake, Prober, Received, RemoteEnd,
        ResolveError, Resolver, Store, Stream, WallClock, World,
    };

    pub mod connection_error {
        pub use crate::world::connection_error::ConnectionError;
    }

    pub mod real {
        pub use crate::world::real::{
            Files, RealDatagram, RealDatagramSocket, RealListener, RealNet, SystemClock,
        };
    }
}
