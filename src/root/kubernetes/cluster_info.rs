//! The public ConfigMap `cluster-info`, in which kubeadm names the cluster's endpoint and its CA.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use data_encoding::HEXLOWER;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Config;
use kube::config::Cluster;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use sha2::{Digest as _, Sha256};

use super::client::{Client, explain};
use super::kubeconfig::Kubeconfig;
use crate::config::HostPort;
use crate::probe::Trust;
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
    let mut config = Config::new(format!("https://{server}").parse()?);
    let unverified = Trust::config_without_verification(&(Arc::new(real::SystemClock) as _))?;
    let client = Client::with_tls(&Kubeconfig::new(config.clone())?, apiservers, unverified)?;
    let config_map = client
        .api("kube-public")
        .get("cluster-info")
        .await
        .map_err(explain)?;
    let cluster = cluster_in(&config_map).context("the ConfigMap cluster-info is invalid")?;
    let ca = BASE64_STANDARD.decode(cluster.certificate_authority_data.unwrap_or_default())?;
    config.root_cert = Some(pinned(&ca, pins)?);
    config.auth_info.token = Some(token.trim().into());
    Kubeconfig::new(config)
}

/// The first `clusters` entry of the kubeconfig that the ConfigMap contains. Works for
/// `cluster-info` and for kube-proxy's ConfigMap.
pub(super) fn cluster_in(config_map: &ConfigMap) -> Option<Cluster> {
    let data = config_map.data.as_ref()?;
    let text = data.get("kubeconfig").or(data.get("kubeconfig.conf"))?;
    let kubeconfig = kube::config::Kubeconfig::from_yaml(text).ok()?;
    kubeconfig.clusters.into_iter().next()?.cluster
}

/// The certificates in `pem` whose public key hash is in `pins`, as DER. The others are dropped,
/// because `pem` was fetched from an unverified server.
fn pinned(pem: &[u8], pins: &[String]) -> Result<Vec<Vec<u8>>> {
    let mut trusted = Vec::new();
    for der in CertificateDer::pem_slice_iter(pem).map_while(Result::ok) {
        let Ok((_, certificate)) = x509_parser::parse_x509_certificate(&der) else {
            continue;
        };
        let digest = Sha256::digest(certificate.public_key().raw);
        let hash = format!("sha256:{}", HEXLOWER.encode(&digest));
        if pins.iter().any(|pin| pin.eq_ignore_ascii_case(&hash)) {
            trusted.push(der.to_vec());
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
            [real.cert.der().to_vec()]
        );
        assert!(pinned(forged.cert.pem().as_bytes(), &pins).is_err());
    }
}
