//! Parser of CA bundles that skips certificates it cannot use.
//!
//! Bundles are often concatenated by scripts. A node that rejected a whole bundle because of one
//! bad certificate would trust no apiserver. Skipped certificates are returned, so that the caller
//! can log them.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use rustls::RootCertStore;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::{Error, PemObject};

const BEGIN: &[u8] = b"-----BEGIN CERTIFICATE-----";

/// The usable certificates of a bundle.
#[derive(Debug)]
pub(crate) struct Bundle {
    /// The trust anchors, at least one.
    pub roots: RootCertStore,
    /// The same certificates, in the order of the file.
    pub certificates: Vec<CertificateDer<'static>>,
    pub skipped: Vec<BundleError>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum BundleError {
    #[error("holds no certificate in PEM")]
    Empty,
    /// `number` counts from 1.
    #[error("certificate {number} of {count} cannot be used: {reason}")]
    Unusable {
        number: usize,
        count: usize,
        reason: CertificateError,
    },
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum CertificateError {
    #[error("{}", describe(.0))]
    Pem(#[from] Error),
    #[error(transparent)]
    NoTrustAnchor(#[from] rustls::Error),
}

impl Bundle {
    /// Parses a PEM file. Fails unless at least one certificate can be used.
    pub(crate) fn parse(pem: &[u8]) -> Result<Bundle, BundleError> {
        let mut bundle = Bundle {
            roots: RootCertStore::empty(),
            certificates: Vec::new(),
            skipped: Vec::new(),
        };
        let blocks = blocks(pem);
        for (number, block) in (1..).zip(&blocks) {
            match usable(block, &mut bundle.roots) {
                Ok(certificate) => bundle.certificates.push(certificate),
                Err(reason) => bundle.skipped.push(BundleError::Unusable {
                    number,
                    count: blocks.len(),
                    reason,
                }),
            }
        }
        if bundle.certificates.is_empty() {
            return Err(bundle
                .skipped
                .into_iter()
                .next()
                .unwrap_or(BundleError::Empty));
        }
        Ok(bundle)
    }
}

/// Whether a PEM file holds a certificate, usable as a trust anchor or not.
pub(super) fn holds_a_certificate(pem: &[u8]) -> bool {
    blocks(pem)
        .into_iter()
        .any(|block| CertificateDer::from_pem_slice(block).is_ok())
}

/// Splits a file where certificates begin, so that a certificate without an end marker does not
/// swallow the next certificate.
fn blocks(pem: &[u8]) -> Vec<&[u8]> {
    let begins: Vec<usize> = (0..pem.len())
        .filter(|at| pem[*at..].starts_with(BEGIN))
        .collect();
    let ends = begins.iter().skip(1).copied().chain([pem.len()]);
    begins
        .iter()
        .zip(ends)
        .map(|(begin, end)| &pem[*begin..end])
        .collect()
}

fn usable(
    block: &[u8],
    roots: &mut RootCertStore,
) -> Result<CertificateDer<'static>, CertificateError> {
    let certificate = CertificateDer::from_pem_slice(block)?;
    roots.add(certificate.clone())?;
    Ok(certificate)
}

/// Replaces the PEM parser's messages, which print raw bytes.
fn describe(error: &Error) -> String {
    match error {
        Error::MissingSectionEnd { .. } => "it has no end".to_owned(),
        Error::Base64Decode(_) => "it is not base64".to_owned(),
        Error::IllegalSectionStart { .. } | Error::NoItemsFound => {
            "it does not begin as a certificate in PEM does".to_owned()
        }
        other => other.to_string(),
    }
}

/// Encodes certificates that are given as DER.
pub(crate) fn to_pem(certificates: impl IntoIterator<Item: AsRef<[u8]>>) -> String {
    let mut pem = String::new();
    for der in certificates {
        let text = BASE64_STANDARD.encode(der);
        pem += &format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n");
    }
    pem
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ca() -> String {
        rcgen::generate_simple_self_signed(["ca".to_owned()])
            .unwrap()
            .cert
            .pem()
    }

    #[test]
    fn a_bad_certificate_is_reported_and_the_others_are_used() {
        let (one, other) = (ca(), ca());
        let not_der = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        let not_base64 = "-----BEGIN CERTIFICATE-----\n!\n-----END CERTIFICATE-----\n";
        let without_end = "-----BEGIN CERTIFICATE-----\nAAAA\n";
        for bad in [not_der, not_base64, without_end] {
            let bundle = Bundle::parse(format!("# old\n{one}{bad}{other}").as_bytes()).unwrap();
            assert_eq!(
                (
                    bundle.roots.len(),
                    bundle.certificates.len(),
                    bundle.skipped.len()
                ),
                (2, 2, 1),
                "{bad}"
            );
            assert!(
                bundle.skipped[0]
                    .to_string()
                    .starts_with("certificate 2 of 3 cannot be used: "),
                "{:?}",
                bundle.skipped
            );
        }
    }

    #[test]
    fn a_file_without_a_usable_certificate_is_an_error() {
        assert_eq!(
            Bundle::parse(b"hello").unwrap_err().to_string(),
            "holds no certificate in PEM"
        );
        let cut_off = &ca()[..200];
        assert!(
            Bundle::parse(cut_off.as_bytes())
                .unwrap_err()
                .to_string()
                .starts_with("certificate 1 of 1 cannot be used: ")
        );
    }
}
