//! The certificates that endpoints presented last, and their verification after a change of the
//! trust.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::trust::Trust;
use super::verify::{Chain, ChainStatus, ObservedCertificate};
use super::{CERTIFICATE_LIFETIME, TlsProber};
use crate::engine::Endpoint;
use crate::engine::event::{ProbeOutcome, ProbeRequest, Reverification};
use crate::engine::policy;
use crate::world::Net;

/// The certificate that an endpoint presented last. The TLS library limits a chain to 64 KiB.
#[derive(Clone)]
pub(super) struct PresentedCertificate {
    pub(super) chain: Chain,
    /// The name that the certificate had to cover, if not the cluster's default.
    server_name: Option<String>,
    presented_at: Instant,
}

impl TlsProber {
    /// Replaces the trust. New probes use it at once. Closes the kept connections, because they
    /// were verified with the old trust. Then verifies the certificate that each endpoint presented
    /// last. Returns [`None`] if the new trust accepts the same certificates.
    ///
    /// Certificates are verified without I/O. Only endpoints whose certificate is now rejected are
    /// dialled, for at most
    /// [`policy::REJECTED_CERTIFICATE_GRACE`]: a server may have loaded a new certificate, which existing connections do not
    /// show.
    pub async fn replace(&self, trust: Trust) -> Option<BTreeMap<Endpoint, Reverification>> {
        let trust = Arc::new(trust);
        let (before, idle) = {
            let mut state = self.state.lock();
            (
                std::mem::replace(&mut state.trust, trust.clone()),
                std::mem::take(&mut state.idle),
            )
        };
        drop(idle);
        if trust.is_equivalent_to(&before) {
            return None;
        }
        let certificates = self.state.lock().certificates.clone();
        let mut fetches = JoinSet::new();
        for (endpoint, certificate) in certificates {
            if matches!(certificate.reverify(&trust), Reverification::Rejected(_)) {
                fetches.spawn(fetch_certificate(
                    self.net.clone(),
                    endpoint,
                    certificate.server_name,
                    trust.clone(),
                ));
            }
        }
        while let Some(fetched) = fetches.join_next().await {
            if let Ok((endpoint, Some(certificate))) = fetched {
                self.state
                    .lock()
                    .certificates
                    .entry(endpoint)
                    .and_modify(|known| *known = certificate);
            }
        }
        let certificates = self.state.lock().certificates.clone();
        Some(
            certificates
                .into_iter()
                .map(|(endpoint, certificate)| (endpoint, certificate.reverify(&trust)))
                .collect(),
        )
    }

    /// Adjusts the outcome of a probe if the trust has changed while the probe was running.
    pub(super) fn reverify(
        &self,
        outcome: ProbeOutcome,
        request: &ProbeRequest,
        trust_of_probe: &Arc<Trust>,
        observed: &ObservedCertificate,
    ) -> ProbeOutcome {
        let trust = self.state.lock().trust.clone();
        let ProbeOutcome::Status { code, .. } = outcome else {
            return outcome;
        };
        if Arc::ptr_eq(&trust, trust_of_probe) {
            return outcome;
        }
        match trust.verify(&observed.chain, request.server_name.as_deref()) {
            Ok(ChainStatus::Trusted { expired }) => ProbeOutcome::Status { code, expired },
            Ok(ChainStatus::Unverified(reason)) => ProbeOutcome::Unverified { code, reason },
            Err(rejected) => rejected,
        }
    }

    pub(super) fn record_certificate(
        &self,
        request: &ProbeRequest,
        observed: &ObservedCertificate,
    ) {
        let certificate = PresentedCertificate::new(observed, request.server_name.clone());
        let now = certificate.presented_at;
        let mut state = self.state.lock();
        state.certificates.retain(|_, known| {
            now.saturating_duration_since(known.presented_at) < CERTIFICATE_LIFETIME
        });
        state.certificates.insert(request.endpoint, certificate);
    }
}

impl PresentedCertificate {
    fn new(observed: &ObservedCertificate, server_name: Option<String>) -> PresentedCertificate {
        PresentedCertificate {
            chain: observed.chain.clone(),
            server_name,
            presented_at: Instant::now(),
        }
    }

    fn reverify(&self, trust: &Trust) -> Reverification {
        match trust.verify(&self.chain, self.server_name.as_deref()) {
            Ok(ChainStatus::Trusted { .. }) => Reverification::Verified,
            Err(ProbeOutcome::Untrusted(reason) | ProbeOutcome::WrongName(reason)) => {
                Reverification::Rejected(reason)
            }
            Ok(ChainStatus::Unverified(_)) | Err(_) => Reverification::Unverified,
        }
    }
}

/// The certificate that a server presents now; [`None`] if that certificate is rejected too, or
/// does not arrive in time.
async fn fetch_certificate(
    net: Arc<dyn Net>,
    endpoint: Endpoint,
    server_name: Option<String>,
    trust: Arc<Trust>,
) -> (Endpoint, Option<PresentedCertificate>) {
    let handshake = async {
        let name = trust.server_name_for(server_name.as_deref())?;
        let stream = net.connect(endpoint.addr()).await.ok()?;
        let (connector, observed) = trust.connector();
        connector.connect(name, stream).await.ok()?;
        Some(PresentedCertificate::new(
            &observed.lock(),
            server_name.clone(),
        ))
    };
    (
        endpoint,
        timeout(policy::REJECTED_CERTIFICATE_GRACE, handshake)
            .await
            .ok()
            .flatten(),
    )
}
