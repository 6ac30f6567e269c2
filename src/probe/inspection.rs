//! A one-off check of a server's certificate and clock, for `prismesh doctor` and
//! `prismesh enable`. Unlike a probe, it completes the handshake with any certificate, so that it
//! can also describe an untrusted one.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use http_body_util::Empty;
use hyper::Request;
use hyper::body::Bytes;
use hyper::header::{DATE, HOST};
use hyper_util::rt::TokioIo;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use x509_parser::prelude::GeneralName;

use super::Trust;
use super::verify::{Chain, parse};
use crate::engine::event::ProbeOutcome;
use crate::protection::ownership::DIRECT_PROTOCOL;
use crate::world::{ANSWER_TIMEOUT, Net};

/// What `Trust::inspect` has found out about a server's certificate and clock.
#[derive(Clone, Debug)]
pub(crate) struct Inspection {
    /// What is wrong with the certificate, apart from its validity period.
    pub(crate) rejection: Option<String>,
    /// Whether the CA has signed the certificate, whatever names it covers.
    pub(crate) is_signed: bool,
    /// Why the certificate is outside its validity period.
    pub(crate) validity_problem: Option<String>,
    pub(crate) remaining_validity: Option<Duration>,
    /// The DNS names and addresses that the certificate covers.
    pub(crate) names: BTreeSet<String>,
    /// Seconds by which the server's clock is ahead of this node's, to about a second.
    pub(crate) clock_offset: Option<f64>,
}

impl Trust {
    /// Checks the server's certificate and clock with an anonymous `GET /version`. `name` overrides
    /// the configured server name.
    ///
    /// The request reaches `addr` even if that address is redirected to the agent: it offers the
    /// ALPN value `DIRECT_PROTOCOL`, which tells the agent not to choose another server.
    ///
    /// # Errors
    /// The server did not answer.
    pub(crate) async fn inspect(
        &self,
        net: &dyn Net,
        addr: SocketAddr,
        name: Option<&str>,
    ) -> anyhow::Result<Inspection> {
        self.inspect_offering(&[b"http/1.1", DIRECT_PROTOCOL], net, addr, name)
            .await
    }

    /// Like [`Trust::inspect`], but takes an ordinary client's path: if `addr` is redirected, the
    /// agent chooses the apiserver.
    pub(crate) async fn inspect_as_client(
        &self,
        net: &dyn Net,
        addr: SocketAddr,
    ) -> anyhow::Result<Inspection> {
        self.inspect_offering(&[], net, addr, None).await
    }

    async fn inspect_offering(
        &self,
        protocols: &[&[u8]],
        net: &dyn Net,
        addr: SocketAddr,
        name: Option<&str>,
    ) -> anyhow::Result<Inspection> {
        let server_name = self
            .server_name_for(name)
            .context("the server name is invalid")?;
        let (connector, chain) = self.unverified_connector(protocols);
        let stream = timeout(ANSWER_TIMEOUT, net.connect(addr))
            .await
            .ok()
            .context("the connection timed out")??;
        let handshake = timeout(ANSWER_TIMEOUT, connector.connect(server_name, stream))
            .await
            .ok();
        let stream = handshake
            .context("the TLS handshake timed out")?
            .context("the TLS handshake failed")?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
        let request = Request::get("/version")
            .header(HOST, addr.to_string())
            .body(Empty::<Bytes>::new())?;
        let response = timeout(ANSWER_TIMEOUT, sender.send_request(request))
            .await
            .ok()
            .context("the request timed out")??;
        let date = response
            .headers()
            .get(DATE)
            .and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
        let chain = chain.lock().clone();
        let verified = self.verify(&chain, name);
        let is_signed = matches!(verified, Ok(_) | Err(ProbeOutcome::WrongName(_)));
        let (rejection, validity_problem) = match verified {
            Ok(expired) => (None, self.validity_problem(&chain).filter(|_| expired)),
            Err(ProbeOutcome::Untrusted(reason) | ProbeOutcome::WrongName(reason)) => {
                (Some(reason), None)
            }
            Err(_) => (Some("its certificate cannot be verified".to_owned()), None),
        };
        let seconds = |time: SystemTime| {
            time.duration_since(SystemTime::UNIX_EPOCH)
                .unwrap_or_default()
                .as_secs_f64()
        };
        Ok(Inspection {
            rejection,
            is_signed,
            validity_problem,
            remaining_validity: self.remaining_validity(&chain),
            names: names(&chain).unwrap_or_default(),
            clock_offset: date.map(|date| seconds(date) - seconds(self.wall.now())),
        })
    }
}

/// The DNS names and addresses in the server's own certificate.
pub(crate) fn names(chain: &Chain) -> Option<BTreeSet<String>> {
    let certificate = parse(chain.first()?)?;
    let text = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(&[a, b, c, d]) => Some(IpAddr::from([a, b, c, d]).to_string()),
        GeneralName::IPAddress(bytes) => {
            Some(IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_string())
        }
        _ => None,
    };
    Some(
        certificate
            .subject_alternative_name()
            .ok()??
            .value
            .general_names
            .iter()
            .filter_map(text)
            .collect(),
    )
}
