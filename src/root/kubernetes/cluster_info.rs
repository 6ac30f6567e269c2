//! The public ConfigMap `cluster-info`, in which kubeadm names the cluster's endpoint and its CA.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use data_encoding::HEXLOWER;
use k8s_openapi::api::core::v1::ConfigMap;
use rustls::pki_types::CertificateDer;
use sha2::{Digest as _, Sha256};

use super::client::{Client, explain};
use super::kubeconfig::Kubeconfig;
use super::transport::Transport;
use crate::config::{HostPort, ca};
use crate::probe::Trust;
use crate::root::node::kubeconfig_file::{Cluster, KubeconfigFile};
use crate::world::real;

/// Builds a kubeconfig from a bootstrap token. Like `kubeadm join`, trusts the CA in `cluster-info`
/// only if the hash of its public key is in `pins`. The token is sent only to servers with a
/// certificate from that CA.
pub(crate) async fn discover(
    server: &HostPort,
    apiservers: &[SocketAddr],
    token: &str,
    pins: &[String],
) -> Result<Kubeconfig> {
    let mut kubeconfig = Kubeconfig::new(server.clone(), "", None)?;
    let unverified = Trust::config_without_verification(&(Arc::new(real::SystemClock) as _))?;
    let client = Client::with_transport(
        &kubeconfig,
        Transport::new(&kubeconfig, apiservers, unverified),
    )?;
    let config_map = client
        .api("kube-public")
        .get("cluster-info")
        .await
        .map_err(explain)?;
    let cluster = cluster_in(&config_map).context("the ConfigMap cluster-info is invalid")?;
    let ca = cluster.certificate_authority_data.get().unwrap_or_default();
    let ca = BASE64_STANDARD.decode(ca.split_whitespace().collect::<String>())?;
    kubeconfig.set_ca(&pinned(&ca, pins)?);
    kubeconfig.config.auth_info.token = Some(token.trim().into());
    Ok(kubeconfig)
}

/// The cluster in the kubeconfig that the ConfigMap contains. Works for `cluster-info` and for
/// kube-proxy's ConfigMap.
pub(super) fn cluster_in(config_map: &ConfigMap) -> Option<Cluster> {
    let data = config_map.data.as_ref()?;
    let text = data.get("kubeconfig").or(data.get("kubeconfig.conf"))?;
    KubeconfigFile::parse(text.as_bytes()).ok()?.cluster().ok()
}

/// The certificates in `pem` whose public key hash is in `pins`, as DER. The others are dropped,
/// because `pem` was fetched from an unverified server.
fn pinned(pem: &[u8], pins: &[String]) -> Result<Vec<CertificateDer<'static>>> {
    let mut trusted = Vec::new();
    for der in ca::parse(pem)? {
        let Ok((_, certificate)) = x509_parser::parse_x509_certificate(&der) else {
            continue;
        };
        let digest = Sha256::digest(certificate.public_key().raw);
        let hash = format!("sha256:{}", HEXLOWER.encode(&digest));
        if pins.iter().any(|pin| pin.eq_ignore_ascii_case(&hash)) {
            trusted.push(der);
        }
    }
    ensure!(
        !trusted.is_empty(),
        "the cluster's CA does not have the hash of --discovery-token-ca-cert-hash"
    );
    Ok(trusted)
}

#[cfg(test)]
mod tests {
    use rcgen::PublicKeyData as _;

    use super::*;

    #[test]
    fn only_a_ca_with_a_pinned_key_is_trusted() {
        let [real, forged] =
            [(); 2].map(|()| rcgen::generate_simple_self_signed(["ca".to_owned()]).unwrap());
        let key = real.signing_key.subject_public_key_info();
        let digest = data_encoding::HEXUPPER.encode(&Sha256::digest(key));
        let pins = [format!("sha256:{digest}")];
        let both = forged.cert.pem() + &real.cert.pem();
        assert_eq!(
            pinned(both.as_bytes(), &pins).unwrap(),
            [real.cert.der().clone()]
        );
        assert!(pinned(forged.cert.pem().as_bytes(), &pins).is_err());
    }
}
