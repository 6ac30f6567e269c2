//! A client certificate with its key, from a kubeconfig or from its plugin.

use std::sync::Arc;

use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::sign::CertifiedKey;

use crate::config::ca::{certificates_in, trim_lines};
use crate::probe::crypto_provider;
use crate::root::node::kubeconfig_file::{Field, Invalid};

/// A client certificate with its key.
pub(super) type Identity = Arc<CertifiedKey>;

/// Parses a client certificate and its key, each beside the field that has given its PEM.
pub(super) fn identity(
    (chain_field, chain): (&Field, &[u8]),
    (key_field, key): (&Field, &[u8]),
) -> Result<Identity, Invalid> {
    let chain = certificates_in(chain);
    if chain.is_empty() {
        return Err(chain_field.invalid("the client certificate is not PEM"));
    }
    // Go takes the format of a key from its content, and not from its label.
    let labelled = PrivateKeyDer::from_pem_slice(&trim_lines(key)).ok();
    let key = labelled.and_then(|key| PrivateKeyDer::try_from(key.secret_der().to_vec()).ok());
    let key = key.ok_or_else(|| key_field.invalid("the client key is not PEM, or is encrypted"))?;
    let key = crypto_provider().key_provider.load_private_key(key).map_err(|_| {
            key_field.invalid("the client key is damaged or too weak; use ECDSA, Ed25519, or RSA with at least 2,048 bits")
        })?;
    let identity = CertifiedKey::new(chain, key);
    // Ignore any other error. rustls cannot parse certificates of X.509 version 1, which
    // `openssl x509 -req` creates, and which apiservers accept.
    if let Err(rustls::Error::InconsistentKeys(_)) = identity.keys_match() {
        return Err(key_field.invalid("the client key does not belong to the client certificate"));
    }
    Ok(Arc::new(identity))
}
