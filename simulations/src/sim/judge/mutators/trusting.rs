//! Agents that trust certificates that they cannot verify, or reject those that they have verified.

use prismesh::internal::engine::Event;
use prismesh::internal::engine::event::{
    ProbeOutcome, ProbeResult, Reverification, UnverifiedReason,
};

pub(crate) fn trusts_unsupported_certificates(event: &mut Event) {
    accept(event, |reason| {
        matches!(reason, UnverifiedReason::Algorithm(_))
    });
}

pub(crate) fn trusts_without_ca(event: &mut Event) {
    accept(event, |reason| matches!(reason, UnverifiedReason::Ca(_)));
}

/// Accepts certificates that could not be verified for such a reason.
fn accept(event: &mut Event, applies: fn(&UnverifiedReason) -> bool) {
    if let Event::ProbeFinished(ProbeResult { outcome, .. }) = event
        && let ProbeOutcome::Unverified { code, reason } = &*outcome
        && applies(reason)
    {
        *outcome = ProbeOutcome::Status {
            code: *code,
            expired: false,
        };
    }
}

pub(crate) fn rejects_verified(event: &mut Event) {
    if let Event::TrustChanged(results) = event {
        results.values_mut().for_each(|result| {
            *result = Reverification::Rejected("it was verified before".to_owned());
        });
    }
}
