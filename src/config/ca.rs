//! Reads and writes CA bundles.
//!
//! Like client-go (`rootCertPool` in transport/transport.go), the parser skips everything except
//! usable certificates, because scripts often concatenate bundles, and some installers keep the
//! CA's private key in the same file.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use rustls::RootCertStore;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

use super::error::InvalidValue;

const BEGIN: &[u8] = b"-----BEGIN CERTIFICATE-----";

/// The certificates of a PEM file that can be trust anchors. Fails if there is none.
pub(crate) fn parse(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, InvalidValue> {
    let mut certificates = Vec::new();
    for block in blocks(pem) {
        if let Ok(certificate) = CertificateDer::from_pem_slice(block)
            && RootCertStore::empty().add(certificate.clone()).is_ok()
        {
            certificates.push(certificate);
        }
    }
    if certificates.is_empty() {
        return Err(InvalidValue::new(
            "the CA has no usable certificate",
            "give the cluster's CA certificate in PEM",
        ));
    }
    Ok(certificates)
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

/// Encodes DER certificates as a PEM bundle.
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
    fn a_bad_certificate_is_skipped_and_the_others_are_used() {
        let (one, other) = (ca(), ca());
        let not_der = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        let not_base64 = "-----BEGIN CERTIFICATE-----\n!\n-----END CERTIFICATE-----\n";
        let without_end = "-----BEGIN CERTIFICATE-----\nAAAA\n";
        for bad in [not_der, not_base64, without_end] {
            let bundle = parse(format!("# old\n{one}{bad}{other}").as_bytes());
            assert_eq!(bundle.unwrap().len(), 2, "{bad}");
            parse(bad.as_bytes()).unwrap_err();
        }
    }
}
