//! Which servers a probe trusts, and which credentials it sends.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use data_encoding::HEXLOWER;
use hyper::header::HeaderValue;
use rustls::client::{ClientConfig, Resumption, WantsClientCert};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::{ServerName, UnixTime};
use rustls::time_provider::TimeProvider;
use sha2::{Digest as _, Sha256};
use tokio_rustls::TlsConnector;

use super::outcome;
use super::verify::{CaBundle, Chain, ChainRecorder, describe_invalidity, not_after, verify_chain};
use crate::config::Config;
use crate::engine::event::{Certificate, ProbeOutcome};
use crate::support::mutex::Mutex;
use crate::world::WallClock;

/// The TLS settings of probes: the CA and server name to verify, and the bearer token to send.
#[derive(Clone)]
pub struct Trust {
    client_config: ClientConfig,
    /// Without a CA, any certificate is accepted, provided that the server has its private key.
    ca: Option<Arc<CaBundle>>,
    provider: Arc<CryptoProvider>,
    server_name: ServerName<'static>,
    token: Option<HeaderValue>,
    pub(super) wall: Arc<dyn WallClock>,
}

impl Trust {
    /// Builds the TLS settings for the agent's probes from its configuration.
    ///
    /// # Errors
    /// The TLS library rejects the CA or the server name.
    pub fn new(wall: Arc<dyn WallClock>, config: &Config) -> Result<Trust> {
        let ca = config.ca.as_ref().map(String::as_bytes);
        let mut trust = Trust::of_client(wall, ca, &config.server_name)?;
        trust.token.clone_from(&config.probe_token);
        Ok(trust)
    }

    /// Builds the TLS settings for an anonymous client. The CA is PEM.
    pub(crate) fn of_client(
        wall: Arc<dyn WallClock>,
        ca: Option<&[u8]>,
        name: &str,
    ) -> Result<Trust> {
        let provider = crypto_provider();
        let ca = ca
            .map(|pem| CaBundle::parse(pem, provider.clone()).map(Arc::new))
            .transpose()?;
        let server_name = server_name(name)?;
        let mut client_config = config_builder(&provider, &wall)?.with_no_client_auth();
        // Disable session resumption, so that the server presents its certificate every time.
        client_config.resumption = Resumption::disabled();
        Ok(Trust {
            client_config,
            ca,
            provider,
            server_name,
            token: None,
            wall,
        })
    }

    /// A TLS configuration that accepts any certificate. Send no credentials with it, and verify
    /// the response yourself. It is used to fetch `cluster-info`, whose CA is then checked against
    /// a hash.
    pub(crate) fn config_without_verification(
        wall: &Arc<dyn WallClock>,
    ) -> Result<ClientConfig, rustls::Error> {
        let provider = crypto_provider();
        Ok(config_builder(&provider, wall)?.with_no_client_auth())
    }

    pub(crate) fn has_ca(&self) -> bool {
        self.ca.is_some()
    }

    pub(super) fn ca_fingerprints(&self) -> BTreeSet<String> {
        let Some(ca) = &self.ca else {
            return BTreeSet::new();
        };
        let fingerprint = |certificate| HEXLOWER.encode(&Sha256::digest(certificate));
        ca.certificates.iter().map(fingerprint).collect()
    }

    /// Verifies a chain that a server presented earlier. `override_name` replaces the configured
    /// server name. Returns whether the chain is outside its validity period.
    pub(super) fn verify(
        &self,
        chain: &Chain,
        override_name: Option<&str>,
    ) -> Result<bool, ProbeOutcome> {
        let Some(((end_entity, intermediates), name)) =
            chain.split_first().zip(self.server_name_for(override_name))
        else {
            return Err(ProbeOutcome::LocalError(
                "no certificate was presented".to_owned(),
            ));
        };
        let status = verify_chain(
            self.ca.as_deref(),
            end_entity,
            intermediates,
            &name,
            time_of_day(&*self.wall),
        );
        status.map_err(|error| outcome::of_tls(&error))
    }

    /// Builds a TLS connector for one connection, offering `protocols` by ALPN. The handshake
    /// accepts any certificate chain, and stores it in the returned mutex for [`Trust::verify`].
    pub(super) fn unverified_connector(
        &self,
        protocols: &[&[u8]],
    ) -> (TlsConnector, Arc<Mutex<Chain>>) {
        let chain = Arc::new(Mutex::default());
        let verifier = ChainRecorder {
            provider: self.provider.clone(),
            chain: chain.clone(),
        };
        let mut config = self.client_config.clone();
        config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
        config
            .dangerous()
            .set_certificate_verifier(Arc::new(verifier));
        (Arc::new(config).into(), chain)
    }

    /// Describes the first expired or not yet valid certificate in `chain`, or else in the CA file.
    /// An outdated CA certificate is not reported if `chain` also verifies with a valid one.
    pub(super) fn validity_problem(&self, chain: &Chain) -> Option<String> {
        let now = time_of_day(&*self.wall);
        let first = |certificates: &Chain| {
            certificates
                .iter()
                .find_map(|certificate| describe_invalidity(certificate, now))
        };
        first(chain)
            .map(|problem| format!("the certificate {problem}"))
            .or_else(|| {
                let ca = self.ca.as_ref()?;
                let matters = |_: &String| matches!(self.verify(chain, None), Ok(true));
                first(&ca.certificates)
                    .filter(matters)
                    .map(|problem| format!("the CA's certificate {problem}"))
            })
    }

    /// How long the certificate remains valid; [`None`] if it has expired, or its validity is
    /// unknown.
    pub(super) fn remaining_validity(&self, chain: &Chain) -> Option<Duration> {
        let end = u64::try_from(not_after(chain)?).ok()?;
        end.checked_sub(time_of_day(&*self.wall).as_secs())
            .filter(|left| *left > 0)
            .map(Duration::from_secs)
    }

    /// The name that the certificate must cover: `override_name`, or the configured one. [`None`]
    /// if the name is invalid.
    pub(super) fn server_name_for(
        &self,
        override_name: Option<&str>,
    ) -> Option<ServerName<'static>> {
        override_name.map_or_else(
            || Some(self.server_name.clone()),
            |name| server_name(name).ok(),
        )
    }

    /// The bearer token, but only if the server presented a valid certificate from the configured
    /// CA.
    pub(super) fn token_for(&self, certificate: &Certificate) -> Option<&HeaderValue> {
        if self.ca.is_none() || *certificate != Certificate::Valid {
            return None;
        }
        self.token.as_ref()
    }
}

/// The library's default algorithms, and all its other key exchange groups, because an apiserver with
/// `--tls-curve-preferences` may accept only one of them.
///
/// The added groups come last, so a ClientHello has the default key shares, as client-go's has. A
/// server asks for another share with a HelloRetryRequest.
pub(crate) fn crypto_provider() -> Arc<CryptoProvider> {
    let mut provider = aws_lc_rs::default_provider();
    for group in aws_lc_rs::ALL_KX_GROUPS {
        if !provider
            .kx_groups
            .iter()
            .any(|offered| offered.name() == group.name())
        {
            provider.kx_groups.push(*group);
        }
    }
    Arc::new(provider)
}

fn config_builder(
    provider: &Arc<CryptoProvider>,
    wall: &Arc<dyn WallClock>,
) -> Result<rustls::ConfigBuilder<ClientConfig, WantsClientCert>, rustls::Error> {
    let verifier = ChainRecorder {
        provider: provider.clone(),
        chain: Arc::default(),
    };
    let builder =
        ClientConfig::builder_with_details(provider.clone(), Arc::new(WallTime(wall.clone())));
    Ok(builder
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier)))
}

fn server_name(text: &str) -> Result<ServerName<'static>> {
    ServerName::try_from(text.to_owned())
        .with_context(|| format!("no certificate can cover {text:?}"))
}

/// Adapts `WallClock` to rustls, so that tests can control the time of verification.
struct WallTime(Arc<dyn WallClock>);

impl fmt::Debug for WallTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WallTime")
    }
}

impl TimeProvider for WallTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(time_of_day(&*self.0))
    }
}

/// The current Unix time, or 0 if the clock is set before 1970.
fn time_of_day(wall: &dyn WallClock) -> UnixTime {
    UnixTime::since_unix_epoch(wall.now().duration_since(UNIX_EPOCH).unwrap_or_default())
}
