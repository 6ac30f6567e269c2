//! The certificates that endpoints presented last, and their verification after a change of the
//! trust.

use std::sync::Arc;

use tokio::time::{Instant, timeout};

use super::trust::Trust;
use super::verify::{Chain, ChainStatus, ObservedCertificate};
use crate::engine::Endpoint;
use crate::engine::event::{ProbeOutcome, Reverification};
use crate::engine::policy;
use crate::world::Net;

/// The certificate that an endpoint presented last. The TLS library limits a chain to 64 KiB.
#[derive(Clone)]
pub(super) struct PresentedCertificate {
    pub(super) chain: Chain,
    /// The name that the certificate had to cover, if not the cluster's default.
    pub(super) server_name: Option<String>,
    pub(super) presented_at: Instant,
}

impl PresentedCertificate {
    pub(super) fn new(
        observed: &ObservedCertificate,
        server_name: Option<String>,
    ) -> PresentedCertificate {
        PresentedCertificate {
            chain: observed.chain.clone(),
            server_name,
            presented_at: Instant::now(),
        }
    }

    pub(super) fn reverify(&self, trust: &Trust) -> Reverification {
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
pub(super) async fn fetch_certificate(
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
