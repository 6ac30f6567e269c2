//! Limits how much of a server's certificate chain is verified, and with it the time for that.
//!
//! rustls limits the whole chain to 64 KiB, which leaves room for about a thousand names.

use rustls::pki_types::CertificateDer;

/// Clusters normally have at most one intermediate certificate. k3s sends four after a rotation of
/// its CA.
const MAX_INTERMEDIATES: usize = 4;
/// For all intermediates together. One with an RSA key of 4,096 bits has about 1.5 KiB.
const MAX_INTERMEDIATE_BYTES: usize = 16 << 10;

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
