//! Which servers a probe trusts, and which credentials it sends.

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use hyper::header::HeaderValue;
use rustls::client::{ClientConfig, Resumption, WantsClientCert, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::time_provider::TimeProvider;
use sha2::{Digest as _, Sha256};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::outcome;
use super::verify::{
    CaBundle, CaState, Chain, ChainStatus, ObservedCertificate, Verifier, describe_invalidity,
    not_after, verify_chain,
};
use crate::config::{Bundle, Config, read_ca};
use crate::engine::event::ProbeOutcome;
use crate::support::mutex::Mutex;
use crate::world::{Store, WallClock};

/// Maximum size of a token file. A service account's token has about 1 KiB.
const MAX_TOKEN_BYTES: usize = 16 << 10;
/// If the token file cannot be read within this time, as on a network file system that hangs, the
/// previous token is used.
const TOKEN_READ_TIMEOUT: Duration = Duration::from_millis(200);

/// Which servers a probe trusts (CA and server name), and its own token.
#[derive(Clone)]
pub struct Trust {
    client_config: ClientConfig,
    ca: CaState,
    /// Why the CA that is or was configured could not be read.
    problem: Option<String>,
    provider: Arc<CryptoProvider>,
    server_name: ServerName<'static>,
    token: Option<Arc<Token>>,
    pub(super) wall: Arc<dyn WallClock>,
}

/// What is known about the CA before it is loaded.
#[derive(Clone, Copy, Debug)]
pub enum PreviousCa<'t> {
    /// As far as is known, there never was a CA.
    Never,
    /// A CA was in use in an earlier run of the agent, which left this PEM. The copy may be empty
    /// or damaged.
    EarlierRun(&'t [u8]),
    /// This trust is in use. If the CA file can no longer be read, the loaded CA stays in use.
    Loaded(&'t Trust),
}

/// The trust could not be loaded. The previous trust stays in use.
#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    #[error("cannot read {what} {}: {source}", path.display())]
    Unreadable {
        what: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// A file has the wrong content.
    #[error("{what} {}: {problem}", path.display())]
    Malformed {
        what: &'static str,
        path: PathBuf,
        /// What is wrong, and what is expected.
        problem: String,
    },
    /// The configured server name is neither a DNS name nor an IP address.
    #[error(
        "{0:?} is not a name that a certificate can cover: a DNS name or an IP address is expected"
    )]
    ServerName(String),
    /// Without a CA, a token would be sent to any address that gossip names.
    #[error(
        "a probe token needs a CA: without one it would be sent to any address that a member names"
    )]
    TokenWithoutCa,
    #[error("TLS: {0}")]
    Tls(#[from] rustls::Error),
}

impl Trust {
    /// Loads the files that the configuration names. A CA that cannot be read is no error, see
    /// [`Trust::problem`].
    ///
    /// # Errors
    /// A file has the wrong content, or a credential cannot be read.
    pub async fn load(
        store: Arc<dyn Store>,
        wall: Arc<dyn WallClock>,
        config: &Config,
        previous: PreviousCa<'_>,
    ) -> Result<Trust, TrustError> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let (ca, problem) = load_ca(&*store, config, &provider, previous).await?;
        let server_name = server_name(&config.server_name)?;
        let mut client_config = config_builder(&ca, &provider, &wall)?.with_no_client_auth();
        // The server presents no certificate when a session is resumed.
        client_config.resumption = Resumption::disabled();
        let token = match &config.probe_token_file {
            Some(_) if matches!(ca, CaState::NeverConfigured) => {
                return Err(TrustError::TokenWithoutCa);
            }
            Some(path) => Some(Arc::new(Token::load(store, path).await?)),
            None => None,
        };
        Ok(Trust {
            client_config,
            ca,
            problem,
            provider,
            server_name,
            token,
            wall,
        })
    }

    /// The trust of a client with the kubeconfig at `path`. The CA, the certificate and its key are
    /// PEM.
    pub(crate) fn of_client(
        wall: Arc<dyn WallClock>,
        path: &Path,
        ca: &[u8],
        identity: Option<&(Vec<u8>, Vec<u8>)>,
        name: &str,
    ) -> Result<Trust, TrustError> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let ca = CaState::Loaded(Arc::new(parse_ca(path, ca, &provider)?));
        let server_name = server_name(name)?;
        let builder = config_builder(&ca, &provider, &wall)?;
        let mut client_config = match identity {
            Some((certificates, key)) => {
                let key = PrivateKeyDer::from_pem_slice(key)
                    .map_err(|_| malformed("the client key of", path, "not PEM"))?;
                let chain = CertificateDer::pem_slice_iter(certificates).map_while(Result::ok);
                with_identity(builder, chain.collect(), key).map_err(|error| {
                    let problem = match error {
                        rustls::Error::General(_) => "its algorithm is not supported",
                        _ => "there is no certificate for it",
                    };
                    malformed("the client key of", path, problem)
                })?
            }
            None => builder.with_no_client_auth(),
        };
        client_config.resumption = Resumption::disabled();
        Ok(Trust {
            client_config,
            ca,
            problem: None,
            provider,
            server_name,
            token: None,
            wall,
        })
    }

    /// Accepts any certificate. Only for a request without credentials whose answer is verified in
    /// another way.
    pub(crate) fn config_without_verification(
        wall: &Arc<dyn WallClock>,
    ) -> Result<ClientConfig, rustls::Error> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        Ok(config_builder(&CaState::NeverConfigured, &provider, wall)?.with_no_client_auth())
    }

    /// Loads only the CA again, and keeps the rest.
    ///
    /// # Errors
    /// The CA file has the wrong content.
    pub(crate) async fn with_ca(
        &self,
        store: &dyn Store,
        config: &Config,
    ) -> Result<Trust, TrustError> {
        let (ca, problem) =
            load_ca(store, config, &self.provider, PreviousCa::Loaded(self)).await?;
        Ok(Trust {
            ca,
            problem,
            ..self.clone()
        })
    }

    /// Whether certificates are verified against a CA.
    pub fn has_ca(&self) -> bool {
        matches!(self.ca, CaState::Loaded(_))
    }

    /// The certificates of the CA, for [`PreviousCa::EarlierRun`]. Whatever else the file holds,
    /// such as a key, is left out.
    pub(crate) fn ca_pem(&self) -> Option<String> {
        let CaState::Loaded(ca) = &self.ca else {
            return None;
        };
        Some(crate::config::to_pem(&ca.certificates))
    }

    pub(super) fn ca_fingerprints(&self) -> BTreeSet<String> {
        let CaState::Loaded(ca) = &self.ca else {
            return BTreeSet::new();
        };
        let fingerprint = |certificate| format!("{:x}", Sha256::digest(certificate));
        ca.certificates.iter().map(fingerprint).collect()
    }

    /// Why the CA that is or was configured could not be read. A CA that was loaded before stays in
    /// use.
    pub fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }

    /// Verifies a chain that a server presented earlier. `override_name` replaces the configured
    /// server name.
    pub(super) fn verify(
        &self,
        chain: &Chain,
        override_name: Option<&str>,
    ) -> Result<ChainStatus, ProbeOutcome> {
        let Some(((end_entity, intermediates), name)) =
            chain.split_first().zip(self.server_name_for(override_name))
        else {
            return Err(ProbeOutcome::LocalError(
                "no certificate was presented".to_owned(),
            ));
        };
        let status = verify_chain(
            &self.ca,
            end_entity,
            intermediates,
            &name,
            time_of_day(&*self.wall),
        );
        status.map_err(|error| outcome::of_tls(&error))
    }

    /// The TLS connector for one connection, which offers these protocols. The second value
    /// receives what the handshake finds out.
    pub(super) fn connector(
        &self,
        protocols: &[&[u8]],
    ) -> (TlsConnector, Arc<Mutex<ObservedCertificate>>) {
        let observed = Arc::new(Mutex::default());
        let verifier = Verifier {
            ca: self.ca.clone(),
            provider: self.provider.clone(),
            observed: observed.clone(),
        };
        let mut config = self.client_config.clone();
        config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
        config
            .dangerous()
            .set_certificate_verifier(Arc::new(verifier));
        (Arc::new(config).into(), observed)
    }

    /// As [`Trust::connector`], but accepts any certificate.
    pub(super) fn inspection_connector(
        &self,
        protocols: &[&[u8]],
    ) -> (TlsConnector, Arc<Mutex<ObservedCertificate>>) {
        let lenient = Trust {
            ca: CaState::NeverConfigured,
            ..self.clone()
        };
        lenient.connector(protocols)
    }

    /// Describes the first certificate of the chain that is outside its validity period. If there
    /// is none, describes such a certificate of the CA, provided that the chain depends on it.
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
                let CaState::Loaded(ca) = &self.ca else {
                    return None;
                };
                let matters = |_: &String| {
                    matches!(
                        self.verify(chain, None),
                        Ok(ChainStatus::Trusted { expired: true })
                    )
                };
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

    /// Whether both trusts have the same CA, server name and token file.
    pub(crate) fn is_equivalent_to(&self, other: &Trust) -> bool {
        let same = match (&self.ca, &other.ca) {
            (CaState::NeverConfigured, CaState::NeverConfigured)
            | (CaState::Unavailable(_), CaState::Unavailable(_)) => true,
            (CaState::Loaded(one), CaState::Loaded(another)) => {
                one.certificates == another.certificates && one.is_copy == another.is_copy
            }
            _ => false,
        };
        let token_file = |trust: &Trust| trust.token.as_ref().map(|token| token.path.clone());
        same && self.server_name == other.server_name && token_file(self) == token_file(other)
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

    /// The token, if this server may have it: only with a valid certificate of a known CA.
    pub(super) fn token_for(&self, observed: &ObservedCertificate) -> Option<&Token> {
        if !self.has_ca() || observed.unverified_reason.is_some() || observed.is_expired {
            return None;
        }
        self.token.as_deref()
    }
}

impl fmt::Debug for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trust")
            .field("ca", &self.has_ca())
            .field("server_name", &self.server_name)
            .finish_non_exhaustive()
    }
}

const CA: &str = "the CA file";
const TOKEN: &str = "the probe token file";

fn config_builder(
    ca: &CaState,
    provider: &Arc<CryptoProvider>,
    wall: &Arc<dyn WallClock>,
) -> Result<rustls::ConfigBuilder<ClientConfig, WantsClientCert>, rustls::Error> {
    let verifier = Verifier {
        ca: ca.clone(),
        provider: provider.clone(),
        observed: Arc::default(),
    };
    let builder =
        ClientConfig::builder_with_details(provider.clone(), Arc::new(WallTime(wall.clone())));
    Ok(builder
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier)))
}

fn server_name(text: &str) -> Result<ServerName<'static>, TrustError> {
    ServerName::try_from(text.to_owned()).map_err(|_| TrustError::ServerName(text.to_owned()))
}

async fn read(
    store: &dyn Store,
    what: &'static str,
    path: &Path,
    max_bytes: usize,
) -> Result<Vec<u8>, TrustError> {
    store
        .read(path, max_bytes)
        .await
        .map_err(|source| TrustError::Unreadable {
            what,
            path: path.to_owned(),
            source,
        })
}

fn malformed(what: &'static str, path: &Path, problem: &(impl ToString + ?Sized)) -> TrustError {
    TrustError::Malformed {
        what,
        path: path.to_owned(),
        problem: problem.to_string(),
    }
}

/// Loads the CA. The second value says why the file could not be read.
async fn load_ca(
    store: &dyn Store,
    config: &Config,
    provider: &Arc<CryptoProvider>,
    previous: PreviousCa<'_>,
) -> Result<(CaState, Option<String>), TrustError> {
    let problem = match &config.ca {
        Some(path) => match read_ca(store, path).await {
            Ok(pem) => {
                return Ok((
                    CaState::Loaded(Arc::new(parse_ca(path, &pem, provider)?)),
                    None,
                ));
            }
            Err(error) if error.kind() == io::ErrorKind::FileTooLarge => {
                return Err(malformed(CA, path, &error));
            }
            Err(error) => format!("the CA file {} cannot be read: {error}", path.display()),
        },
        None => match previous {
            PreviousCa::Never
            | PreviousCa::Loaded(Trust {
                ca: CaState::NeverConfigured,
                ..
            }) => {
                return Ok((CaState::NeverConfigured, None));
            }
            _ => {
                "a CA was in force here before, and none is configured or found any more".to_owned()
            }
        },
    };
    // A CA that was loaded before stays in use. The agent never falls back to trusting every
    // server.
    let ca = match previous {
        PreviousCa::Loaded(Trust {
            ca: known @ CaState::Loaded(_),
            ..
        }) => known.clone(),
        PreviousCa::EarlierRun(pem) if let Ok(ca) = parse_ca(Path::new(""), pem, provider) => {
            let is_copy = true;
            CaState::Loaded(Arc::new(CaBundle { is_copy, ..ca }))
        }
        _ => CaState::Unavailable(problem.clone()),
    };
    Ok((ca, Some(problem)))
}

fn parse_ca(
    path: &Path,
    pem: &[u8],
    provider: &Arc<CryptoProvider>,
) -> Result<CaBundle, TrustError> {
    let Bundle {
        roots,
        certificates,
        skipped,
    } = Bundle::parse(pem).map_err(|what| malformed(CA, path, &what))?;
    for problem in skipped {
        tracing::warn!(path = %path.display(), %problem, "a certificate of the CA bundle is skipped; the others count");
    }
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider.clone())
        .build()
        .map_err(|error| malformed(CA, path, &error))?;
    Ok(CaBundle {
        verifier,
        certificates,
        provider: provider.clone(),
        is_copy: false,
    })
}

/// As rustls's `with_client_auth_cert`, but also for a certificate of version 1, which rustls cannot
/// parse and apiservers accept.
pub(crate) fn with_identity(
    builder: rustls::ConfigBuilder<ClientConfig, WantsClientCert>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<ClientConfig, rustls::Error> {
    use rustls::Error::{InconsistentKeys, NoCertificatesPresented};
    let key = builder.crypto_provider().key_provider.load_private_key(key);
    let identity = CertifiedKey::new(chain, key?);
    match identity.keys_match() {
        Err(error @ (InconsistentKeys(_) | NoCertificatesPresented)) => Err(error),
        _ => Ok(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))),
    }
}

/// A bearer token in a file, which its issuer replaces from time to time.
pub(super) struct Token {
    store: Arc<dyn Store>,
    path: PathBuf,
    last: Mutex<LastToken>,
}

struct LastToken {
    header: HeaderValue,
    is_unreadable: bool,
}

impl Token {
    async fn load(store: Arc<dyn Store>, path: &Path) -> Result<Token, TrustError> {
        let bytes = read(&*store, TOKEN, path, MAX_TOKEN_BYTES).await?;
        let header = bearer(&bytes)
            .ok_or_else(|| malformed(TOKEN, path, "one line of printable ASCII is expected"))?;
        Ok(Token {
            store,
            path: path.to_owned(),
            last: Mutex::new(LastToken {
                header,
                is_unreadable: false,
            }),
        })
    }

    /// The header with the current token. If the file cannot be read, the previous token is used,
    /// so that a local problem does not make all endpoints fail.
    pub(super) async fn header(&self) -> HeaderValue {
        let read = timeout(
            TOKEN_READ_TIMEOUT,
            self.store.read(&self.path, MAX_TOKEN_BYTES),
        )
        .await;
        let now = read
            .ok()
            .and_then(Result::ok)
            .and_then(|bytes| bearer(&bytes));
        let mut last = self.last.lock();
        if now.is_none() && !last.is_unreadable {
            tracing::warn!(path = %self.path.display(), "the probe token cannot be read; the last one is used");
        }
        last.is_unreadable = now.is_none();
        if let Some(header) = now {
            last.header = header;
        }
        last.header.clone()
    }
}

fn bearer(bytes: &[u8]) -> Option<HeaderValue> {
    let token = std::str::from_utf8(bytes).ok()?.trim();
    if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return None;
    }
    let mut header = HeaderValue::from_str(&format!("Bearer {token}")).ok()?;
    header.set_sensitive(true);
    Some(header)
}

/// Lets rustls read the time of day through the seam.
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

/// Times before 1970 become 1970, which is outside the validity of every certificate as well.
fn time_of_day(wall: &dyn WallClock) -> UnixTime {
    UnixTime::since_unix_epoch(wall.now().duration_since(UNIX_EPOCH).unwrap_or_default())
}
