//! Turns changes of the endpoints' health into notices for the log. No decision depends on this file.

use super::event::{Effect, HealthState, Notice};
use super::explain;
use super::monitor::Monitor;
use super::monitors::Monitors;
use super::state_tracker::Transition;
use super::time::Moment;

#[derive(Debug, Default)]
pub(super) struct HealthLog {
    /// Since when all endpoints have been down.
    outage_began: Option<Moment>,
}

impl HealthLog {
    pub(super) fn update(
        &mut self,
        now: Moment,
        monitors: &mut Monitors,
        effects: &mut Vec<Effect>,
    ) {
        for monitor in monitors.all.values_mut() {
            let (endpoint, to) = (monitor.endpoint, monitor.reported_state());
            let is_usable = monitor.state() == HealthState::Ready;
            let Some(transition) = monitor.tracker.update(now, to, is_usable) else {
                continue;
            };
            let reason = explain::health(monitor, now);
            effects.push(Effect::Notice(match transition {
                Transition::Changed { from } => Notice::HealthChanged {
                    endpoint,
                    from,
                    to,
                    reason,
                },
                Transition::Settled { from } => Notice::HealthSettled {
                    endpoint,
                    from,
                    to,
                    reason,
                    is_excused: monitor.is_excused() && to == HealthState::Suspect,
                },
                Transition::FaultLasts => Notice::FaultLasts { endpoint, reason },
            }));
        }

        // An outage begins when all endpoints are `Down`. It ends only when an endpoint answers,
        // not when one merely is not `Down`: a newly added endpoint starts in another state even if
        // it is dead, and would split one outage into two in the log.
        let all = || monitors.all.values();
        match self.outage_began {
            None if all().len() > 0
                && all().all(|monitor| monitor.state() == HealthState::Down) =>
            {
                let reasons =
                    all().map(|monitor| (monitor.endpoint, explain::health(monitor, now)));
                effects.push(Effect::Notice(Notice::OutageBegan(reasons.collect())));
                self.outage_began = Some(now);
            }
            Some(began) if all().any(Monitor::is_answering) => {
                effects.push(Effect::Notice(Notice::OutageEnded(now.since(began))));
                self.outage_began = None;
            }
            _ => {}
        }
    }
}
