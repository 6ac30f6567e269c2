//! Limits how much of a server's certificate chain is verified, and with it the time for that.
//!
//! rustls limits the whole chain to 64 KiB, which leaves room for about a thousand names.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, Error, SignatureScheme};

/// Clusters normally have at most one intermediate certificate. k3s sends four after a rotation of
/// its CA.
const MAX_INTERMEDIATES: usize = 4;
/// For all intermediates together. One with an RSA key of 4,096 bits has about 1.5 KiB.
const MAX_INTERMEDIATE_BYTES: usize = 16 << 10;

/// rustls's verifier, which gets only chains within the limits.
#[derive(Debug)]
pub(crate) struct LimitedVerifier(pub(crate) Arc<WebPkiServerVerifier>);

impl ServerCertVerifier for LimitedVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let intermediates = limited(intermediates);
        self.0
            .verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

/// The first intermediates, as many as fit within the limits. The others are ignored, because
/// servers also send certificates that the chain does not need, such as the root.
pub(super) fn limited<'c, 'd>(intermediates: &'c [CertificateDer<'d>]) -> &'c [CertificateDer<'d>] {
    let mut bytes = 0;
    for (index, certificate) in intermediates.iter().enumerate() {
        bytes += certificate.len();
        if index == MAX_INTERMEDIATES || bytes > MAX_INTERMEDIATE_BYTES {
            return &intermediates[..index];
        }
    }
    intermediates
}
