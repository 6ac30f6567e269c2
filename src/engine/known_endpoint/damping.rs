//! Flap damping: an endpoint that was `not-ready` or `down` counts as `not-ready` until it has answered
//! for some time.
//!
//! Connections last for hours. An apiserver that is ready only now and then would collect them in
//! each of its good moments.
//!
//! | the endpoint | must answer for |
//! |---|---|
//! | was only `down` | no additional time |
//! | was `not-ready` | [`MIN_DAMPING`] |
//! | failed again within [`FLAP_WINDOW`] | twice as long as before, from [`MIN_DAMPING`] to [`MAX_DAMPING`] |

use std::time::Duration;

use crate::engine::Moment;
use crate::engine::event::HealthState;
use crate::engine::policy::{FLAP_WINDOW, MAX_DAMPING, MIN_DAMPING};

#[derive(Debug, Default)]
pub(super) struct Damping {
    /// For how long the endpoint must answer after its last failure.
    duration: Duration,
    /// When the endpoint last became `ready` after a failure, unless the damping was waived.
    recovered: Option<Moment>,
    /// [`None`] unless the endpoint has failed and is not `ready` again.
    failure: Option<OpenFailure>,
}

#[derive(Debug, Default)]
struct OpenFailure {
    /// Since when nothing but the damping keeps the endpoint from being `ready`.
    good_since: Option<Moment>,
    is_waived: bool,
}

impl Damping {
    /// `state` is the health state without damping.
    pub(super) fn update(&mut self, now: Moment, state: HealthState, last_answer: Option<Moment>) {
        if self.failure.is_none() && matches!(state, HealthState::NotReady | HealthState::Down) {
            self.failure = Some(OpenFailure::default());
            self.duration = match self.recovered {
                Some(then) if now.since(then) < FLAP_WINDOW => {
                    (2 * self.duration).clamp(MIN_DAMPING, MAX_DAMPING)
                }
                _ => Duration::ZERO,
            };
        }
        let Some(failure) = &mut self.failure else {
            return;
        };
        if state == HealthState::NotReady {
            self.duration = self.duration.max(MIN_DAMPING);
        }
        failure.good_since =
            (state == HealthState::Ready).then(|| failure.good_since.unwrap_or(now));
        // Time alone shows nothing: the endpoint must still answer at the end.
        if let Some((since, answer)) = failure.good_since.zip(last_answer)
            && (failure.is_waived || answer.since(since) >= self.duration)
        {
            // One answer promises little, so a failure after it is no flap.
            self.recovered = (!failure.is_waived).then_some(now);
            self.failure = None;
        }
    }

    /// Whether the endpoint may not be `ready` yet.
    pub(super) fn is_active(&self) -> bool {
        self.failure.is_some()
    }

    /// Sets whether one answer is enough to end the current failure.
    pub(super) fn set_waived(&mut self, is_waived: bool) {
        if let Some(failure) = &mut self.failure {
            failure.is_waived = is_waived;
        }
    }

    pub(super) fn is_waived(&self) -> bool {
        self.failure
            .as_ref()
            .is_some_and(|failure| failure.is_waived)
    }
}
