//! Recognises certificates that cannot be verified because this build does not support their
//! algorithms, and names the reason.
//!
//! Such a certificate was not found to be wrong. If the TLS library does not know the kind of key
//! that the cluster's CA has, that says nothing about the server, and other clients may accept the
//! certificate.

use rustls::pki_types::CertificateDer;
use rustls::{CertificateError, Error, SignatureScheme};
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer as _;
use x509_parser::public_key::PublicKey;
use x509_parser::x509::{AlgorithmIdentifier, SubjectPublicKeyInfo};

/// The sizes of RSA keys that can be verified.
const SUPPORTED_RSA_BITS: std::ops::RangeInclusive<usize> = 2048..=8192;

/// Signature schemes that are offered although this build cannot verify them. A server that
/// supports no other scheme then presents its certificate, instead of ending the handshake with an
/// alert that does not name the reason.
pub(super) const UNSUPPORTED_SCHEMES: [SignatureScheme; 4] = [
    // rsa_pss_pss_sha256, _sha384 and _sha512 (RFC 8446, section 4.2.3).
    SignatureScheme::Unknown(0x0809),
    SignatureScheme::Unknown(0x080a),
    SignatureScheme::Unknown(0x080b),
    SignatureScheme::ED448,
];

/// What this build does not support, if that is the reason for the error; [`None`] if the chain or
/// handshake is wrong.
///
/// `presented` are the server's certificates, the leaf first. `authorities` are the CA's
/// certificates, or empty if the chain was already verified.
pub(super) fn unsupported<'c>(
    error: &Error,
    presented: impl Iterator<Item = &'c CertificateDer<'c>>,
    authorities: &[CertificateDer<'_>],
) -> Option<String> {
    let presented: Vec<_> = presented.filter_map(parse).collect();
    // Without authorities the chain was verified already, so its issuer is known to be right.
    let is_verified = authorities.is_empty();
    let authorities: Vec<_> = authorities.iter().filter_map(parse).collect();
    if let Error::InvalidCertificate(error) = error
        && (is_verified || is_issued_by_any(&presented, &authorities))
        && let Some(unknown) = unsupported_form(error, &presented)
    {
        return Some(unknown);
    }
    #[expect(deprecated, reason = "signature verification still returns it")]
    let Error::InvalidCertificate(
        kind @ (CertificateError::UnsupportedSignatureAlgorithm
        | CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. }
        | CertificateError::BadSignature),
    ) = error
    else {
        return None;
    };
    let unsupported = presented
        .iter()
        .chain(&authorities)
        .find_map(unsupported_in_certificate);
    match kind {
        // The library also reports a key of an unsupported size as a bad signature. Without such a
        // key, the signature is really wrong.
        CertificateError::BadSignature => unsupported,
        _ => {
            let signed_with = || {
                Some(algorithm_name(
                    &presented
                        .first()?
                        .signature_algorithm
                        .algorithm
                        .to_id_string(),
                ))
            };
            unsupported
                .or_else(signed_with)
                .or_else(|| Some("an unknown algorithm".to_owned()))
        }
    }
}

/// Features of a certificate that the TLS library rejects and other clients accept.
fn unsupported_form(error: &CertificateError, presented: &[X509Certificate<'_>]) -> Option<String> {
    match error {
        CertificateError::Other(other) => match other.to_string().as_str() {
            "UnsupportedCriticalExtension" => {
                let oid = presented.iter().find_map(unknown_critical_extension);
                Some(oid.map_or_else(
                    || "a critical extension".to_owned(),
                    |oid| format!("the critical extension {oid}"),
                ))
            }
            "CaUsedAsEndEntity" => {
                Some("a server's certificate that may sign others (CA:TRUE)".to_owned())
            }
            _ => None,
        },
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            let any = presented
                .first()?
                .extended_key_usage()
                .is_ok_and(|usage| usage.is_some_and(|usage| usage.value.any));
            any.then(|| "the purpose \"any\" (anyExtendedKeyUsage)".to_owned())
        }
        _ => None,
    }
}

/// Whether one of the presented certificates was issued by one of the authorities, and is not an
/// authority itself.
fn is_issued_by_any(
    presented: &[X509Certificate<'_>],
    authorities: &[X509Certificate<'_>],
) -> bool {
    presented.iter().any(|certificate| {
        let issuer = certificate.issuer().as_raw();
        issuer != certificate.subject().as_raw()
            && authorities
                .iter()
                .any(|authority| authority.subject().as_raw() == issuer)
    })
}

/// The first critical extension of a certificate that the TLS library does not support.
fn unknown_critical_extension(certificate: &X509Certificate<'_>) -> Option<String> {
    // Key usage, subject alternative name, basic constraints, name constraints, CRL distribution
    // points, extended key usage, SCTs.
    const KNOWN: [&str; 7] = [
        "2.5.29.15",
        "2.5.29.17",
        "2.5.29.19",
        "2.5.29.30",
        "2.5.29.31",
        "2.5.29.37",
        "1.3.6.1.4.1.11129.2.4.2",
    ];
    let unknown = certificate
        .extensions()
        .iter()
        .filter(|extension| extension.critical)
        .map(|extension| extension.oid.to_id_string());
    unknown
        .into_iter()
        .find(|oid| !KNOWN.contains(&oid.as_str()))
}

/// The unsupported key or signature algorithm of a certificate.
fn unsupported_in_certificate(certificate: &X509Certificate<'_>) -> Option<String> {
    unsupported_key(certificate.public_key())
        .or_else(|| unsupported_signature(&certificate.signature_algorithm))
}

/// The unsupported key algorithm of a certificate.
pub(super) fn unsupported_key_in_certificate(certificate: &CertificateDer<'_>) -> Option<String> {
    unsupported_key(parse(certificate)?.public_key())
}

fn unsupported_key(key: &SubjectPublicKeyInfo<'_>) -> Option<String> {
    match key.algorithm.algorithm.to_id_string().as_str() {
        // rsaEncryption
        "1.2.840.113549.1.1.1" => match key.parsed() {
            Ok(PublicKey::RSA(rsa)) if !SUPPORTED_RSA_BITS.contains(&rsa.key_size()) => {
                Some(format!("RSA, {} bits", rsa.key_size()))
            }
            _ => None,
        },
        // ecPublicKey
        "1.2.840.10045.2.1" => {
            let curve = key
                .algorithm
                .parameters
                .as_ref()?
                .as_oid()
                .ok()?
                .to_id_string();
            // P-256, P-384 and P-521.
            let known = ["1.2.840.10045.3.1.7", "1.3.132.0.34", "1.3.132.0.35"];
            (!known.contains(&curve.as_str()))
                .then(|| format!("ECDSA on {}", algorithm_name(&curve)))
        }
        // Ed25519
        "1.3.101.112" => None,
        other => Some(algorithm_name(other)),
    }
}

fn unsupported_signature(algorithm: &AlgorithmIdentifier<'_>) -> Option<String> {
    let known = [
        "1.2.840.113549.1.1.10",
        "1.2.840.113549.1.1.11",
        "1.2.840.113549.1.1.12",
        "1.2.840.113549.1.1.13",
        "1.2.840.10045.4.3.2",
        "1.2.840.10045.4.3.3",
        "1.2.840.10045.4.3.4",
        "1.3.101.112",
    ];
    let id = algorithm.algorithm.to_id_string();
    (!known.contains(&id.as_str())).then(|| algorithm_name(&id))
}

/// The name of an object identifier, or the identifier itself if the name is unknown.
fn algorithm_name(id: &str) -> String {
    const NAMES: [(&str, &str); 16] = [
        ("1.2.840.113549.1.1.4", "RSA with MD5"),
        ("1.2.840.113549.1.1.5", "RSA with SHA-1"),
        ("1.2.840.113549.1.1.10", "RSASSA-PSS"),
        ("1.2.840.10045.4.1", "ECDSA with SHA-1"),
        ("1.2.840.10040.4.1", "DSA"),
        ("1.2.840.10040.4.3", "DSA with SHA-1"),
        ("2.16.840.1.101.3.4.3.2", "DSA with SHA-256"),
        ("1.3.101.113", "Ed448"),
        ("1.3.132.0.10", "secp256k1"),
        ("1.3.132.0.33", "P-224"),
        ("1.3.36.3.3.2.8.1.1.7", "brainpoolP256r1"),
        ("1.3.36.3.3.2.8.1.1.11", "brainpoolP384r1"),
        ("1.3.36.3.3.2.8.1.1.13", "brainpoolP512r1"),
        ("2.16.840.1.101.3.4.3.17", "ML-DSA-44"),
        ("2.16.840.1.101.3.4.3.18", "ML-DSA-65"),
        ("2.16.840.1.101.3.4.3.19", "ML-DSA-87"),
    ];
    NAMES
        .iter()
        .find(|(known, _)| *known == id)
        .map_or_else(|| format!("algorithm {id}"), |(_, name)| (*name).to_owned())
}

pub(super) fn parse<'c>(certificate: &'c CertificateDer<'_>) -> Option<X509Certificate<'c>> {
    Some(X509Certificate::from_der(certificate).ok()?.1)
}
