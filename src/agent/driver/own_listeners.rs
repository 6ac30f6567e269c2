//! Which endpoints lead to this agent's own listeners. The proxy must not use these endpoints,
//! because its connections would come back to the proxy.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use crate::engine::Endpoint;
use crate::world::address::dialable;
use crate::world::{Datagram, Listener};

/// The address at which one of this agent's listeners is bound.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BoundListener {
    pub(crate) addr: SocketAddr,
    dual_stack: bool,
}

impl BoundListener {
    pub(crate) fn of(listener: &dyn Listener) -> std::io::Result<BoundListener> {
        let addr = listener.local_addr()?;
        let addr = SocketAddr::new(addr.ip().to_canonical(), addr.port());
        Ok(BoundListener {
            addr,
            dual_stack: listener.is_dual_stack(),
        })
    }

    fn is_wildcard(&self) -> bool {
        self.addr.ip().is_unspecified()
    }

    /// Whether a dial to `to` arrives here. A wildcard listener accepts at every address of this
    /// machine.
    fn accepts(&self, to: SocketAddr, datagram: &dyn Datagram) -> std::io::Result<bool> {
        let (to, ip) = (dialable(to), dialable(to).ip());
        let family = self.dual_stack || self.addr.is_ipv4() == ip.is_ipv4();
        Ok(self.addr.port() == to.port()
            && (self.addr.ip() == ip
                || (self.is_wildcard() && family && datagram.is_own_address(ip)?)))
    }
}

/// Tracks the endpoints that point back at this agent, so that the proxy never dials itself. For a
/// wildcard listener, only endpoints passed to [`OwnListeners::update`] are detected.
#[derive(Debug)]
pub(crate) struct OwnListeners {
    bound: Vec<BoundListener>,
    /// The last result of [`OwnListeners::update`]; [`None`] before the first.
    endpoints: Option<BTreeSet<Endpoint>>,
}

impl OwnListeners {
    pub(crate) fn new(bound: Vec<BoundListener>) -> OwnListeners {
        OwnListeners {
            bound,
            endpoints: None,
        }
    }

    /// Whether a listener has a wildcard address, so that `update` must be repeated when the
    /// machine's addresses change.
    pub(crate) fn depend_on_machine(&self) -> bool {
        self.bound.iter().any(BoundListener::is_wildcard)
    }

    /// Returns all endpoints that point at this agent's listeners, or `None` if they are the same
    /// as at the last call. Checks `endpoints`, and rechecks those found earlier.
    pub(crate) fn update(
        &mut self,
        endpoints: impl IntoIterator<Item = Endpoint>,
        datagram: &dyn Datagram,
    ) -> Option<BTreeSet<Endpoint>> {
        let specific = self
            .bound
            .iter()
            .filter(|bound| !bound.is_wildcard())
            .map(|bound| Endpoint::from(bound.addr));
        let leads_here = |endpoint: &Endpoint| {
            // Without an answer, the last one holds.
            let was_own = self.endpoints.iter().any(|own| own.contains(endpoint));
            self.bound
                .iter()
                .any(|bound| bound.accepts(endpoint.addr(), datagram).unwrap_or(was_own))
        };
        let before = self.endpoints.iter().flatten().copied();
        let now: BTreeSet<Endpoint> = specific
            .chain(endpoints.into_iter().chain(before).filter(leads_here))
            .collect();
        if self.endpoints.as_ref() == Some(&now) {
            return None;
        }
        self.endpoints = Some(now.clone());
        Some(now)
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::net::IpAddr;
    use std::sync::Mutex;

    use super::*;
    use crate::world::{BoxFuture, DatagramSocket};

    /// A fake machine with these IP addresses. The first is its source address for remote hosts.
    /// Without any, it has no file descriptor left.
    struct Machine(Mutex<Vec<IpAddr>>);

    impl Datagram for Machine {
        fn bind(&self, _: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn DatagramSocket>>> {
            Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
        }

        fn source_address_for(&self, to: SocketAddr) -> io::Result<IpAddr> {
            let own = self.0.lock().expect("whole");
            if own.is_empty() {
                return Err(io::Error::from_raw_os_error(libc::EMFILE));
            }
            own.iter()
                .find(|ip| **ip == to.ip())
                .or(own.first())
                .copied()
                .ok_or(io::ErrorKind::NetworkUnreachable.into())
        }
    }

    fn machine(addresses: &[&str]) -> Machine {
        Machine(Mutex::new(
            addresses
                .iter()
                .map(|ip| ip.parse().expect("an address"))
                .collect(),
        ))
    }

    fn bound(addr: &str, dual_stack: bool) -> BoundListener {
        BoundListener {
            addr: addr.parse().expect("an address"),
            dual_stack,
        }
    }

    fn endpoint(addr: &str) -> Endpoint {
        addr.parse::<SocketAddr>().expect("an address").into()
    }

    #[test]
    fn dials_to_addresses_of_a_listener_reach_it() {
        let machine = machine(&["10.0.0.1", "fd00::1"]);
        let cases = [
            ("10.0.0.1:7445", false, "10.0.0.1:7445", true),
            ("10.0.0.1:7445", false, "10.0.0.1:6443", false),
            ("10.0.0.1:7445", false, "10.0.0.2:7445", false),
            ("127.0.0.1:7445", false, "127.0.0.1:7445", true),
            ("127.0.0.1:7445", false, "127.0.0.2:7445", false),
            ("127.0.0.1:7445", false, "0.0.0.0:7445", true),
            ("0.0.0.0:7445", false, "10.0.0.1:7445", true),
            ("0.0.0.0:7445", false, "127.3.2.1:7445", true),
            ("0.0.0.0:7445", false, "10.0.0.1:6443", false),
            ("0.0.0.0:7445", false, "10.0.0.2:7445", false),
            ("0.0.0.0:7445", false, "[fd00::1]:7445", false),
            ("[::]:7445", false, "[fd00::1]:7445", true),
            ("[::]:7445", false, "[::1]:7445", true),
            ("[::]:7445", false, "10.0.0.1:7445", false),
            ("[::]:7445", true, "10.0.0.1:7445", true),
            ("[::]:7445", true, "[::ffff:10.0.0.1]:7445", true),
            ("[::]:7445", true, "10.0.0.2:7445", false),
        ];
        for (listener, dual_stack, to, reached) in cases {
            let found =
                bound(listener, dual_stack).accepts(to.parse().expect("an address"), &machine);
            assert_eq!(found.unwrap(), reached, "{to} at {listener}");
        }
    }

    #[test]
    fn endpoints_of_wildcard_listeners_follow_the_machines_addresses() {
        let machine = machine(&["10.0.0.1"]);
        let mut own = OwnListeners::new(vec![
            bound("0.0.0.0:7445", false),
            bound("10.0.0.1:7000", false),
        ]);
        let virtual_ip = endpoint("10.0.0.100:7445");
        assert_eq!(
            own.update([virtual_ip], &machine),
            Some([endpoint("10.0.0.1:7000")].into())
        );
        assert_eq!(own.update([virtual_ip], &machine), None);
        machine
            .0
            .lock()
            .expect("whole")
            .push("10.0.0.100".parse().expect("an address"));
        assert_eq!(
            own.update([virtual_ip], &machine),
            Some([endpoint("10.0.0.1:7000"), virtual_ip].into())
        );
        assert_eq!(
            own.update([], &machine),
            None,
            "an address that was asked about before is checked again"
        );
        machine.0.lock().expect("whole").pop();
        assert_eq!(
            own.update([], &machine),
            Some([endpoint("10.0.0.1:7000")].into())
        );
    }

    #[test]
    fn a_failed_look_up_changes_no_endpoint() {
        let mut own = OwnListeners::new(vec![bound("0.0.0.0:7445", false)]);
        let both = [endpoint("10.0.0.1:7445"), endpoint("10.0.0.2:7445")];
        assert_eq!(
            own.update(both, &machine(&["10.0.0.1"])),
            Some([both[0]].into())
        );
        assert_eq!(own.update(both, &machine(&[])), None);
    }
}
