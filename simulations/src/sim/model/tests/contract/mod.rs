//! Contract tests: each runs against the real and against the modelled implementation of an
//! interface.
//!
//! Simulations would be wrong if the model behaved differently from a kernel. So each test applies
//! to both, and none depends on how long something takes.

mod datagram;
mod ground;
mod net;
mod prober;
mod server;

/// Runs each named test three times: on real sockets, between two modelled machines, and on one
/// modelled machine.
macro_rules! holds_everywhere {
    ($($name:ident)*) => {
        mod on_real_sockets {
            $(#[test] fn $name() { crate::sim::model::tests::contract::ground::real(super::$name); })*
        }
        mod between_modelled_machines {
            $(#[test] fn $name() { crate::sim::model::tests::contract::ground::modelled(true, super::$name); })*
        }
        mod on_one_modelled_machine {
            $(#[test] fn $name() { crate::sim::model::tests::contract::ground::modelled(false, super::$name); })*
        }
    };
}
use holds_everywhere;
