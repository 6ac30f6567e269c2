//! Agents that overrate evidence: a late answer, a refusal or a dial timeout counts as a hang, and
//! a short probe as proof that a client's ClientHello arrives.

use prismesh::internal::engine::Event;
use prismesh::internal::engine::event::{ProbeOutcome, ProbeResult};

pub(crate) fn late_as_hung(event: &mut Event) {
    as_hung(event, |outcome| {
        matches!(outcome, ProbeOutcome::AnswerTimedOut)
    });
}

pub(crate) fn refused_as_hung(event: &mut Event) {
    as_hung(event, |outcome| matches!(outcome, ProbeOutcome::Refused));
}

pub(crate) fn dial_timeout_as_hung(event: &mut Event) {
    as_hung(event, |outcome| {
        matches!(outcome, ProbeOutcome::DialTimedOut)
    });
}

pub(crate) fn short_probes_pass(event: &mut Event) {
    if let Event::ProbeFinished(ProbeResult {
        outcome,
        hello_bytes,
        ..
    }) = event
        && matches!(outcome, ProbeOutcome::HandshakeTimedOut { hung: false })
    {
        *outcome = ProbeOutcome::Status {
            code: 200,
            expired: false,
        };
        *hello_bytes = u32::MAX;
    }
}

fn as_hung(event: &mut Event, applies: fn(&ProbeOutcome) -> bool) {
    if let Event::ProbeFinished(ProbeResult { outcome, fresh, .. }) = event
        && applies(outcome)
    {
        *outcome = ProbeOutcome::HandshakeTimedOut { hung: true };
        *fresh = true;
    }
}
