//! Limits the certificate chain that a server may present, and with it the time to verify it.
//!
//! rustls limits the whole chain to 64 KiB, which leaves room for about a thousand names.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, Error, OtherError, SignatureScheme};

/// Clusters normally have at most one intermediate certificate.
const MAX_INTERMEDIATES: usize = 4;
/// For all intermediates together. One with an RSA key of 4,096 bits has about 1.5 KiB.
const MAX_INTERMEDIATE_BYTES: usize = 16 << 10;

#[derive(Debug, thiserror::Error)]
#[error(
    "the server sends {count} intermediate certificates in {bytes} bytes, and the limit is \
     {MAX_INTERMEDIATES} in {MAX_INTERMEDIATE_BYTES} bytes"
)]
pub(super) struct ChainTooLarge {
    count: usize,
    bytes: usize,
}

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
        check(intermediates)?;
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

/// # Errors
/// [`Error::Other`] with a [`ChainTooLarge`].
pub(super) fn check(intermediates: &[CertificateDer<'_>]) -> Result<(), Error> {
    let count = intermediates.len();
    let bytes = intermediates
        .iter()
        .map(|certificate| certificate.len())
        .sum();
    if count > MAX_INTERMEDIATES || bytes > MAX_INTERMEDIATE_BYTES {
        return Err(OtherError(Arc::new(ChainTooLarge { count, bytes })).into());
    }
    Ok(())
}
