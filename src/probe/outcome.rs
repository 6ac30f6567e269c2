//! Converts errors to probe outcomes. [`ConnectionError`] classifies the kernel's errors.

use std::error::Error as _;
use std::io;

use rustls::{AlertDescription, CertificateError};

use crate::engine::event::ProbeOutcome;
use crate::world::connection_error::ConnectionError;

/// The outcome for an error of a dial, or for an errno on an established connection.
pub(super) fn of_dial(error: &io::Error) -> ProbeOutcome {
    match ConnectionError::from(error) {
        ConnectionError::Refused => ProbeOutcome::Refused,
        ConnectionError::TimedOut => ProbeOutcome::DialTimedOut,
        ConnectionError::Unreachable(why) => ProbeOutcome::Unreachable(why),
        ConnectionError::Local(why) => ProbeOutcome::LocalError(why),
    }
}

/// The outcome for an error of an established stream, during the TLS handshake or later.
pub(super) fn of_stream(error: &io::Error) -> ProbeOutcome {
    match tls_error(error) {
        Some(error) => of_tls(error),
        None if error.raw_os_error().is_some() || error.kind() == io::ErrorKind::TimedOut => {
            of_dial(error)
        }
        None if error.kind() == io::ErrorKind::QuotaExceeded => ProbeOutcome::NotHttp,
        None => ProbeOutcome::Refused,
    }
}

/// The outcome for an error of the TLS library.
pub(super) fn of_tls(error: &rustls::Error) -> ProbeOutcome {
    match error {
        rustls::Error::InvalidMessage(_) => ProbeOutcome::NotTls,
        rustls::Error::InvalidCertificate(error) => of_certificate(error),
        // The server speaks TLS, but no HTTP.
        rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol)
        | rustls::Error::NoApplicationProtocol => ProbeOutcome::NotHttp,
        // A server that rejects the handshake may still be one of this cluster's apiservers, so it is
        // not untrusted.
        _ => ProbeOutcome::HandshakeFailed(error.to_string()),
    }
}

/// Why one side has rejected the other in a handshake; [`None`] if the connection has failed instead.
pub(crate) fn tls_rejection(error: &io::Error) -> Option<String> {
    let error = tls_error(error)?;
    Some(match of_tls(error) {
        ProbeOutcome::Untrusted(reason) | ProbeOutcome::WrongName(reason) => {
            format!("the certificate is rejected: {reason}")
        }
        _ => error.to_string(),
    })
}

fn of_certificate(error: &CertificateError) -> ProbeOutcome {
    match error {
        CertificateError::NotValidForName => {
            ProbeOutcome::WrongName("the certificate does not cover the name".to_owned())
        }
        CertificateError::NotValidForNameContext { .. } => ProbeOutcome::WrongName(bounded(error)),
        CertificateError::UnknownIssuer => {
            ProbeOutcome::Untrusted("not signed by the cluster's CA".to_owned())
        }
        // Name the likely cause: a rebuilt cluster has a new CA with the old CA's name.
        CertificateError::BadSignature => ProbeOutcome::Untrusted(format!(
            "{error}, as if another CA with the same name had signed it"
        )),
        // client-go accepts such a certificate, but webpki has no option for that.
        CertificateError::Other(other) if other.0.downcast_ref() == Some(&webpki::Error::CaUsedAsEndEntity) => {
            ProbeOutcome::Untrusted(
                "the serving certificate has CA:TRUE, which prismesh cannot verify; issue it again with basicConstraints=CA:FALSE".to_owned(),
            )
        }
        _ => ProbeOutcome::Untrusted(bounded(error)),
    }
}

/// Formats the error and truncates it, because it may list hundreds of certificate names.
fn bounded(error: &CertificateError) -> String {
    const MAX_LENGTH: usize = 300;
    // Strip the `Debug` syntax that rustls prints around the certificate's names.
    let text = ["DnsName(", "IpAddress(", ")", "\""]
        .iter()
        .fold(error.to_string(), |text, syntax| text.replace(syntax, ""));
    if text.chars().count() <= MAX_LENGTH {
        text
    } else {
        text.chars().take(MAX_LENGTH).chain(['…']).collect()
    }
}

/// The outcome for an error of an HTTP/1.1 request or connection.
pub(super) fn of_http1(error: &hyper::Error) -> ProbeOutcome {
    if let Some(io) = error
        .source()
        .and_then(|source| source.downcast_ref::<io::Error>())
    {
        return match of_stream(io) {
            ProbeOutcome::Refused => ProbeOutcome::Closed,
            outcome => outcome,
        };
    }
    if error.is_incomplete_message()
        || error.is_canceled()
        || error.is_closed()
        || error.is_shutdown()
    {
        return ProbeOutcome::Closed;
    }
    // The remaining errors concern responses that are invalid, too large or unexpected.
    ProbeOutcome::NotHttp
}

fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}
