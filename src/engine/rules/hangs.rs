//! Resets the connections to a process that hangs, but only if a *control endpoint* answers.
//! Otherwise this node may be at fault.

use crate::engine::event::ResetReason;
use crate::engine::known_endpoint::KnownEndpoint;
use crate::engine::policy::RESET_SPREAD;
use crate::engine::{Effect, Endpoint, Engine};

impl Engine {
    pub(super) fn reset_hung_connections(&mut self) {
        let now = self.now;
        for endpoint in
            self.select(|known| known.reset_due().is_some() && self.is_hang_corroborated(known))
        {
            let known = self.known(endpoint);
            let silent_since = known
                .health
                .take_due_reset(now, known.may_be_load_balancer());
            if silent_since.is_some() {
                self.effects.push(Effect::Reset {
                    endpoint,
                    reason: ResetReason::Hung,
                    silent_since,
                    spread: RESET_SPREAD,
                });
            }
        }
    }

    /// Whether a control endpoint has answered since this node knows that `hung` fails.
    pub(super) fn is_hang_corroborated(&self, hung: &KnownEndpoint) -> bool {
        self.controls(hung)
            .any(|control| control.health.last_answer() > hung.health.hung_since())
    }

    /// Probes the control endpoint that answered last, unless it has a pending probe.
    pub(super) fn probe_control_endpoint(&mut self, failing: Endpoint) {
        let answering = self
            .controls(&self.endpoints[&failing])
            .filter(|known| known.health.is_answering());
        let control = answering.max_by_key(|known| known.health.last_answer());
        if let Some(control) = control.filter(|known| known.schedule.is_idle()) {
            let now = self.now;
            self.known(control.endpoint).schedule.request(now);
        }
    }

    /// The endpoints whose answer shows that `failing` is at fault, and not this node. If `failing`
    /// may be a load balancer, another address of a load balancer shows nothing.
    fn controls(&self, failing: &KnownEndpoint) -> impl Iterator<Item = &KnownEndpoint> {
        let others = self
            .endpoints
            .values()
            .filter(|known| known.endpoint != failing.endpoint);
        others.filter(|known| !failing.may_be_load_balancer() || known.is_single_apiserver())
    }

    /// Whether a known apiserver hangs or is silent, and `load_balancer` may have chosen it for
    /// every probe. Then the load balancer itself does not hang, and its connections to the other
    /// apiservers work. An endpoint that was never verified does not count.
    pub(super) fn apiserver_explains_hang(&self, load_balancer: Endpoint) -> bool {
        self.controls(&self.endpoints[&load_balancer]).any(|known| {
            (!known.is_discovered() || known.health.was_verified())
                && known.health.may_still_be_chosen(self.now)
        })
    }
}
