//! How `/readyz` of a modelled apiserver checks etcd, as `newETCD3Check` of kube-apiserver does.
//!
//! A request passes two checks in turn, `etcd` and `etcd-readiness`. Each check asks etcd at most
//! once a second, and waits up to 2 s for it. All other requests get the last finished result. So a
//! 200 can be 3 s old, a failure can be 1 s old, and an answer can take 4 s.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::{Core, WorldEvent};
use crate::sim::model::state::{ConnId, Ms, Server};
use crate::sim::model::wire::{ETCD_FAILED, Frame};

const CHECKS: usize = 2;
const CHECK_INTERVAL: Ms = 1_000;
const CHECK_TIMEOUT: Ms = 2_000;

#[derive(Debug, Default)]
pub(crate) struct EtcdChecks {
    checks: BTreeMap<SocketAddr, [Check; CHECKS]>,
    /// Requests that wait for etcd, keyed by the number in their `EtcdTimeout` event.
    waiting: BTreeMap<u64, Readyz>,
    last_number: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Check {
    next_start: Ms,
    has_failed: bool,
}

/// A `/readyz` request that is passing through the two checks of etcd.
#[derive(Clone, Copy, Debug)]
pub(super) struct Readyz {
    pub(super) server: SocketAddr,
    pub(super) conn: ConnId,
    /// The response to send. Each check that fails sets `ETCD_FAILED` in its status.
    pub(super) answer: Frame,
    /// Index of the next check.
    pub(super) check: usize,
}

impl Core {
    /// Passes a request through its remaining checks, and answers it unless it has to wait.
    pub(super) fn check_etcd(&mut self, mut request: Readyz) {
        let server = self.state.servers.get(&request.server);
        let is_frozen = server.is_some_and(Server::lacks_etcd);
        let checks = self
            .apiservers
            .etcd
            .checks
            .entry(request.server)
            .or_default();
        while let Some(check) = checks.get_mut(request.check) {
            if self.now >= check.next_start {
                check.next_start = self.now + CHECK_INTERVAL;
                if is_frozen {
                    let number = self.apiservers.etcd.last_number + 1;
                    self.apiservers.etcd.last_number = number;
                    self.apiservers.etcd.waiting.insert(number, request);
                    self.at(self.now + CHECK_TIMEOUT, WorldEvent::EtcdTimeout(number));
                    return;
                }
                check.has_failed = false;
            }
            if check.has_failed {
                request.answer.status |= ETCD_FAILED;
            }
            request.check += 1;
        }
        self.prepare(request.conn, 0, request.answer.encode());
    }

    /// Gives a request that waits for etcd the result of its check, and moves it on to the next
    /// check. Does nothing if the request no longer waits.
    pub(super) fn finish_etcd_check(&mut self, number: u64, has_failed: bool) {
        let etcd = &mut self.apiservers.etcd;
        let Some(mut request) = etcd.waiting.remove(&number) else {
            return;
        };
        etcd.checks.entry(request.server).or_default()[request.check].has_failed = has_failed;
        if has_failed {
            request.answer.status |= ETCD_FAILED;
        }
        request.check += 1;
        self.check_etcd(request);
    }

    /// The etcd of this apiserver answers again.
    pub(super) fn resume_etcd_checks(&mut self, server: SocketAddr) {
        let waiting = self.apiservers.etcd.waiting.iter();
        let numbers: Vec<u64> = waiting
            .filter(|(_, request)| request.server == server)
            .map(|(number, _)| *number)
            .collect();
        for number in numbers {
            self.finish_etcd_check(number, false);
        }
    }
}
