//! The lab's certificate authority. Keys are P-256 by default, because fifty new RSA connections
//! per second would fill two cores.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose, SanType,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde::{Deserialize, Serialize};

/// Names that every apiserver certificate of a Kubernetes cluster covers.
const SERVER_NAMES: [&str; 4] = [
    "kubernetes",
    "kubernetes.default",
    "kubernetes.default.svc",
    "localhost",
];

/// A certificate and its private key, as PEM files.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CertificateFiles {
    pub cert: PathBuf,
    pub key: PathBuf,
}

impl CertificateFiles {
    pub fn load(&self) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)> {
        let chain = CertificateDer::pem_file_iter(&self.cert)?.collect::<Result<Vec<_>, _>>()?;
        Ok((chain, PrivateKeyDer::from_pem_file(&self.key)?))
    }

    /// The configuration of a TLS server that presents this certificate and asks clients for none.
    pub fn server_config(&self) -> Result<rustls::ServerConfig> {
        let (chain, key) = self.load()?;
        let provider = rustls::crypto::aws_lc_rs::default_provider().into();
        Ok(rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain, key)?)
    }
}

/// A certificate authority whose files are in one directory.
#[derive(Debug)]
pub struct Ca {
    dir: PathBuf,
    name: String,
    issuer: CertifiedIssuer<'static, KeyPair>,
}

impl Ca {
    /// Creates a CA and writes its certificate to `DIR/NAME.crt`.
    pub fn create(dir: &Path, name: &str) -> Result<Ca> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![
            KeyUsagePurpose::KeyCertSign,
            KeyUsagePurpose::DigitalSignature,
            KeyUsagePurpose::CrlSign,
        ];
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;
        let ca = Ca {
            dir: dir.to_owned(),
            name: name.to_owned(),
            issuer,
        };
        write(&ca.cert_file(), &ca.issuer.pem())?;
        Ok(ca)
    }

    pub fn cert_file(&self) -> PathBuf {
        self.dir.join(format!("{}.crt", self.name))
    }

    /// Issues a certificate for an apiserver at these addresses. A second one of the same name
    /// replaces the files.
    pub fn server_certificate(&self, name: &str, addrs: &[IpAddr]) -> Result<CertificateFiles> {
        self.issue(name, &server_params(name, addrs)?)
    }

    /// As [`Ca::server_certificate`], with the RSA key of 2,048 bits that kubeadm creates.
    pub fn rsa_server_certificate(&self, name: &str, addrs: &[IpAddr]) -> Result<CertificateFiles> {
        let key = KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256)?;
        self.issue_for(name, &server_params(name, addrs)?, &key)
    }

    /// As [`Ca::server_certificate`], valid only between these times.
    pub fn server_certificate_valid(
        &self,
        name: &str,
        addrs: &[IpAddr],
        from: SystemTime,
        to: SystemTime,
    ) -> Result<CertificateFiles> {
        let mut params = server_params(name, addrs)?;
        params.not_before = from.into();
        params.not_after = to.into();
        self.issue(name, &params)
    }

    /// As [`Ca::server_certificate`], expired since the start of 2020.
    pub fn expired_server_certificate(
        &self,
        name: &str,
        addrs: &[IpAddr],
    ) -> Result<CertificateFiles> {
        let start = |year| SystemTime::from(rcgen::date_time_ymd(year, 1, 1));
        self.server_certificate_valid(name, addrs, start(2019), start(2020))
    }

    /// Issues a client certificate. Kubernetes takes the common name as the user and the
    /// organisation as a group.
    pub fn client_certificate(&self, name: &str, group: &str) -> Result<CertificateFiles> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params
            .distinguished_name
            .push(DnType::OrganizationName, group);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.issue(name, &params)
    }

    fn issue(&self, name: &str, params: &CertificateParams) -> Result<CertificateFiles> {
        self.issue_for(name, params, &KeyPair::generate()?)
    }

    fn issue_for(
        &self,
        name: &str,
        params: &CertificateParams,
        key: &KeyPair,
    ) -> Result<CertificateFiles> {
        let cert = params.signed_by(key, &self.issuer)?;
        let stem = format!("{}-{name}", self.name);
        let files = CertificateFiles {
            cert: self.dir.join(format!("{stem}.crt")),
            key: self.dir.join(format!("{stem}.key")),
        };
        write(&files.cert, &cert.pem())?;
        write(&files.key, &key.serialize_pem())?;
        Ok(files)
    }
}

fn server_params(name: &str, addrs: &[IpAddr]) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(SERVER_NAMES.map(str::to_owned))?;
    params
        .subject_alt_names
        .extend(addrs.iter().map(|addr| SanType::IpAddress(*addr)));
    params
        .subject_alt_names
        .push(SanType::IpAddress(IpAddr::from([127, 0, 0, 1])));
    params.distinguished_name.push(DnType::CommonName, name);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    Ok(params)
}

fn write(path: &Path, text: &str) -> Result<()> {
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}
