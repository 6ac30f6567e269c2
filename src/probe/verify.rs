//! Verification of an apiserver's certificate, which distinguishes a wrong clock from a wrong
//! certificate.
//!
//! To a node with a wrong clock, every certificate may look expired or not yet valid. Rejecting
//! them all would disconnect the node, and skipping verification would admit any server. A chain
//! that fails on its dates is therefore verified again as of a time when it is valid. Signatures,
//! key usages and names are still checked, and the probe reports the certificate as expired.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use x509_parser::prelude::{ASN1Time, FromDer as _, X509Certificate};

use super::chain_limit;
use crate::config::ca;
use crate::support::mutex::Mutex;

/// The certificates of a CA file.
#[derive(Debug)]
pub(crate) struct CaBundle {
    verifier: Arc<WebPkiServerVerifier>,
    pub(super) certificates: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
}

impl CaBundle {
    pub(crate) fn parse(pem: &[u8], provider: Arc<CryptoProvider>) -> anyhow::Result<CaBundle> {
        let certificates = ca::parse(pem)?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.clone());
        let verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider.clone());
        Ok(CaBundle {
            verifier: verifier.build()?,
            certificates,
            provider,
        })
    }

    /// Verifies an accepted chain again, using only the CA certificates that are valid at `now`.
    /// This detects an expired CA, which rustls misses because it does not check a trust anchor's
    /// dates.
    fn verifies_with_valid_certificates(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        now: UnixTime,
    ) -> bool {
        let valid: Vec<_> = self
            .certificates
            .iter()
            .filter(|certificate| !is_outside_validity(certificate, now))
            .collect();
        if valid.len() == self.certificates.len() || valid.contains(&end_entity) {
            return true;
        }
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(valid.into_iter().cloned());
        let verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), self.provider.clone())
                .build();
        verifier.is_ok_and(|verifier| {
            verifier
                .verify_server_cert(end_entity, intermediates, server_name, &[], now)
                .is_ok()
        })
    }
}

/// The complete verification, for a client that sends credentials.
impl ServerCertVerifier for CaBundle {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.certificates.iter().any(|known| known == end_entity) {
            return verify_bundled(end_entity, server_name, now)
                .map(|()| ServerCertVerified::assertion());
        }
        let intermediates = chain_limit::limited(intermediates);
        self.verifier
            .verify_server_cert(end_entity, intermediates, server_name, &[], now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}

/// The certificates that a server presented, the leaf first.
pub(super) type Chain = Vec<CertificateDer<'static>>;

/// When the server's own certificate expires, in seconds since 1970.
pub(super) fn not_after(chain: &Chain) -> Option<i64> {
    Some(validity(chain.first()?)?.not_after)
}

/// Records a server's chain, and checks only that the server has the private key. The caller must
/// verify the chain before it trusts the connection. Unlike this callback, it can wait for its turn.
#[derive(Debug)]
pub(super) struct ChainRecorder {
    pub(super) provider: Arc<CryptoProvider>,
    pub(super) chain: Arc<Mutex<Chain>>,
}

impl ServerCertVerifier for ChainRecorder {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        *self.chain.lock() = std::iter::once(end_entity)
            .chain(intermediates)
            .map(|presented| presented.clone().into_owned())
            .collect();
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, cert, dss, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

/// Verifies a chain without I/O. Returns whether the chain is outside its validity period.
///
/// # Errors
/// The chain is rejected.
pub(super) fn verify_chain(
    ca: Option<&CaBundle>,
    end_entity: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    server_name: &ServerName<'_>,
    now: UnixTime,
) -> Result<bool, Error> {
    let Some(bundle) = ca else {
        return Ok(is_outside_validity(end_entity, now));
    };
    let intermediates = chain_limit::limited(intermediates);
    let verify_at = |time| {
        let verified = bundle.verify_server_cert(end_entity, intermediates, server_name, &[], time);
        verified.map(drop)
    };
    Ok(
        verify_ignoring_validity(verify_at, now, end_entity, intermediates)?
            || !bundle.verifies_with_valid_certificates(
                end_entity,
                intermediates,
                server_name,
                now,
            ),
    )
}

/// Verifies a server certificate that is itself in the CA file, such as a self-signed one. This
/// bypasses rustls's verifier, which rejects server certificates with `CA:TRUE`.
fn verify_bundled(
    certificate: &CertificateDer<'_>,
    server_name: &ServerName<'_>,
    time: UnixTime,
) -> Result<(), Error> {
    verify_server_name(&ParsedCertificate::try_from(certificate)?, server_name)?;
    let validity =
        validity(certificate).ok_or(Error::InvalidCertificate(CertificateError::BadEncoding))?;
    if validity.covers(time) {
        Ok(())
    } else {
        Err(Error::InvalidCertificate(CertificateError::Expired))
    }
}

/// Verifies a certificate chain with `verify_at`, but tolerates certificates that are expired or
/// not yet valid. Returns false if the chain is valid `now`, and true if it is valid only at
/// another time.
///
/// The other times tried are the certificates' `notAfter` dates. If the validity periods of a
/// chain overlap at all, its earliest `notAfter` lies in all of them. The earliest of all may belong
/// to a certificate that the chain does not use, so they are tried in turn while dates are at fault.
///
/// # Errors
/// The chain is invalid at every time that was tried.
fn verify_ignoring_validity(
    verify_at: impl Fn(UnixTime) -> Result<(), Error>,
    now: UnixTime,
    end_entity: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
) -> Result<bool, Error> {
    let wrong_date = match verify_at(now) {
        Err(error) if is_about_validity(&error) => error,
        verified => return verified.map(|()| false),
    };
    let intermediates = intermediates.iter().filter_map(validity);
    for Validity { not_after, .. } in validity(end_entity).into_iter().chain(intermediates) {
        let Ok(end) = u64::try_from(not_after) else {
            continue;
        };
        match verify_at(UnixTime::since_unix_epoch(Duration::from_secs(end))) {
            Err(error) if is_about_validity(&error) => {}
            // webpki prefers an error about dates to any other (`Error::rank`). So no path has
            // failed on its dates, and another date would not help.
            verified => return verified.map(|()| true),
        }
    }
    Err(wrong_date)
}

fn is_about_validity(error: &Error) -> bool {
    matches!(
        error,
        Error::InvalidCertificate(
            CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. }
        )
    )
}

/// Describes an expired or not yet valid certificate, with the relevant date and this node's time.
/// Returns [`None`] if the certificate is within its validity period.
pub(super) fn describe_invalidity(
    certificate: &CertificateDer<'_>,
    now: UnixTime,
) -> Option<String> {
    let Validity {
        not_before,
        not_after,
    } = validity(certificate).filter(|validity| !validity.covers(now))?;
    let now = i64::try_from(now.as_secs()).ok()?;
    let (problem, limit) = if now > not_after {
        ("expired at", not_after)
    } else {
        ("is not yet valid: it begins at", not_before)
    };
    let utc = |seconds| {
        let time = ASN1Time::from_timestamp(seconds).ok()?.to_datetime();
        Some(format!(
            "{}T{:02}:{:02}:{:02}Z",
            time.date(),
            time.hour(),
            time.minute(),
            time.second()
        ))
    };
    Some(format!(
        "{problem} {}, and this node's clock says {}",
        utc(limit)?,
        utc(now)?
    ))
}

/// A certificate's validity period in Unix seconds. Both ends are inclusive.
struct Validity {
    not_before: i64,
    not_after: i64,
}

impl Validity {
    fn covers(&self, now: UnixTime) -> bool {
        i64::try_from(now.as_secs())
            .is_ok_and(|now| (self.not_before..=self.not_after).contains(&now))
    }
}

fn is_outside_validity(certificate: &CertificateDer<'_>, now: UnixTime) -> bool {
    validity(certificate).is_some_and(|validity| !validity.covers(now))
}

/// The validity of a certificate; [`None`] if it cannot be parsed.
fn validity(certificate: &CertificateDer<'_>) -> Option<Validity> {
    let validity = parse(certificate)?.tbs_certificate.validity;
    Some(Validity {
        not_before: validity.not_before.timestamp(),
        not_after: validity.not_after.timestamp(),
    })
}

pub(super) fn parse<'c>(certificate: &'c CertificateDer<'_>) -> Option<X509Certificate<'c>> {
    Some(X509Certificate::from_der(certificate).ok()?.1)
}
