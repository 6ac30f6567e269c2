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
    let mut certificates = certificates_in(pem);
    certificates.retain(|certificate| RootCertStore::empty().add(certificate.clone()).is_ok());
    if certificates.is_empty() {
        return Err(InvalidValue::new(
            "the CA has no usable certificate",
            "give the cluster's CA certificate in PEM",
        ));
    }
    Ok(certificates)
}

/// The whole certificates of a PEM file.
pub(crate) fn certificates_in(pem: &[u8]) -> Vec<CertificateDer<'static>> {
    let pem = trim_lines(pem);
    blocks(&pem)
        .into_iter()
        .flat_map(CertificateDer::from_pem_slice)
        .collect()
}

/// Go's PEM decoder ignores spaces at the end of a line, and that of rustls does not.
pub(crate) fn trim_lines(pem: &[u8]) -> Vec<u8> {
    let lines = pem.split(|byte| *byte == b'\n');
    Vec::from_iter(lines.map(<[u8]>::trim_ascii_end)).join(&b'\n')
}

/// Splits a file where certificates begin, so that a certificate without an end marker does not
/// swallow the next certificate. Leaves out those whose first line is commented out.
fn blocks(pem: &[u8]) -> Vec<&[u8]> {
    let (mut begins, mut is_comment) = (Vec::new(), false);
    for (at, byte) in pem.iter().enumerate() {
        match byte {
            b'#' => is_comment = true,
            b'\n' | b'\r' => is_comment = false,
            _ if !is_comment && pem[at..].starts_with(BEGIN) => begins.push(at),
            _ => {}
        }
    }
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
        let commented_out = format!("# {}", ca());
        for bad in [not_der, not_base64, without_end, &commented_out] {
            let bundle = parse(format!("# old\n{one}{bad}{other}").as_bytes());
            assert_eq!(bundle.unwrap().len(), 2, "{bad}");
            parse(bad.as_bytes()).unwrap_err();
        }
    }
}
