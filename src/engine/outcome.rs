//! What a probe or a client's connection has shown of an endpoint.

use std::time::Duration;

use super::Moment;
use super::liveness::Silence;

/// How a probe ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeOutcome {
    /// An HTTP answer to `GET /readyz` from a server with a valid certificate.
    Status {
        code: u16,
        /// The certificate's chain is valid, but its validity period has ended or not begun.
        expired: bool,
    },
    /// An HTTP answer from a server whose certificate this node could neither verify nor reject,
    /// because the CA cannot be read.
    Unverified { code: u16, reason: String },
    /// The TLS handshake succeeded, but the answer was not HTTP.
    NotHttp,
    /// The server refused, reset or closed the connection before an answer.
    Refused,
    /// The dial timed out: nothing answers at the address, or its accept queue is full.
    DialTimedOut,
    /// The TLS handshake timed out.
    HandshakeTimedOut {
        /// The server's kernel acked the whole ClientHello and sent no data: the process hangs.
        /// Otherwise the path loses the ClientHello or its answer.
        hung: bool,
    },
    /// The answer to `GET /readyz` timed out. On a fresh connection, the TLS handshake had
    /// succeeded.
    AnswerTimedOut,
    /// The server does not speak TLS.
    NotTls,
    /// The certificate is not signed by the cluster's CA; the text gives the error.
    Untrusted(String),
    /// The certificate is signed by the CA, but does not cover the expected name.
    WrongName(String),
    /// A kept connection was closed before an answer. This is no evidence against the endpoint.
    Stale,
    /// The kernel has no route to the address, or a rule forbids the connection; the text names the
    /// errno. This is evidence against the endpoint only while another endpoint can be reached.
    Unreachable(String),
    /// This node lacked the resources for a probe (file descriptors, ports, memory). This is no
    /// evidence against the endpoint.
    LocalError(String),
}

/// What the proxy observed about an upstream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UpstreamEvent {
    /// A dial connected, with this round trip.
    Connected(Duration),
    /// The first byte arrived, and it belongs to a TLS handshake.
    Answered {
        /// Size of the ClientHello that was answered.
        hello_bytes: u32,
    },
    /// A dial was refused or reset.
    Refused,
    /// A dial that began later connected first. A single lost packet can cause this.
    Overtaken {
        /// When the attempt delay ended.
        deadline: Moment,
    },
    /// A dial did not connect within the dial timeout.
    DialTimedOut {
        /// When the timeout was due.
        deadline: Moment,
    },
    /// The upstream received the complete ClientHello and sent nothing within the first-byte
    /// timeout, and another upstream then answered the same ClientHello in time.
    NoFirstByte {
        /// Size of the ClientHello.
        hello_bytes: u32,
    },
    /// The connection was reset or closed before the upstream's first byte, and another upstream
    /// then answered the same ClientHello in time.
    ClosedEarly {
        /// Size of the ClientHello.
        hello_bytes: u32,
    },
    /// The upstream leaves data or keepalives of an established connection unacknowledged.
    /// Repeated at each check of the connections.
    FellSilent(Silence),
    /// The proxy has dialled the address because a connection lost packets, and got no answer before
    /// its next check.
    DialLost,
    /// A client of an established connection waits for an answer, or sends every few seconds as a
    /// leader does. This is no evidence against the upstream. Repeated at most once a second.
    ClientWaits,
    /// A ClientHello got no answer, or a client of an established connection kept sending for
    /// [`UNANSWERED_TIMEOUT`](super::policy::UNANSWERED_TIMEOUT) without any answer. Any client can
    /// cause this.
    Unanswered,
    /// The agent is at its connection limit, and leaves new clients to this load balancer.
    /// Repeated in place of each heartbeat.
    TakesOverflow,
    /// The answer to a complete ClientHello was not TLS.
    NotTls,
    /// The kernel has no route to the address, or a rule forbids the connection; the text names the
    /// errno.
    Unreachable(String),
    /// This node lacked the resources for a dial (file descriptors, ports, memory); the text names
    /// the errno.
    LocalError(String),
}
