//! The classification of connection errors, for dials, probes and simulations alike: is the other
//! side, the path or this node at fault?
//!
//! Misclassification breaks health checking. If a lack of file descriptors on this node counted
//! against an apiserver, the node would consider all apiservers `down`. If a firewall rule against
//! a single apiserver counted as a fault of this node, that apiserver would never become `down`.
//! Errors that could have either cause are [`ConnectionError::Unreachable`]; the agent assigns the
//! blame by checking whether other endpoints still work.

use std::io;

use rustix::io::Errno;

use super::shortage::is_shortage;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConnectionError {
    /// The other side refused, reset or closed the connection.
    Refused,
    /// The kernel's time limit passed without an answer.
    TimedOut,
    /// The kernel has no route to the destination, or a rule forbids the connection. This may
    /// affect one destination or all. The text names the errno.
    Unreachable(String),
    /// This node lacks what every dial needs: file descriptors, ports or memory. The text names the
    /// errno.
    Local(String),
}

impl From<&io::Error> for ConnectionError {
    fn from(error: &io::Error) -> ConnectionError {
        match Errno::from_io_error(error) {
            Some(errno) => of_errno(errno, error),
            None => of_kind(error),
        }
    }
}

fn of_errno(errno: Errno, error: &io::Error) -> ConnectionError {
    match errno {
        Errno::CONNREFUSED
        | Errno::CONNRESET
        | Errno::CONNABORTED
        | Errno::NOTCONN
        | Errno::PIPE => ConnectionError::Refused,
        Errno::TIMEDOUT => ConnectionError::TimedOut,
        _ if is_shortage(error) => ConnectionError::Local(described(errno, error)),
        // Any other error may be specific to one destination: EPERM and EACCES (a firewall, a
        // prohibit route), ENETUNREACH, EHOSTUNREACH, EINVAL (a blackhole route), ENETDOWN,
        // EAFNOSUPPORT, EADDRNOTAVAIL (no address of this family), and so on.
        _ => ConnectionError::Unreachable(described(errno, error)),
    }
}

/// Classifies errors without an errno: those of TLS and HTTP libraries, and of simulations.
fn of_kind(error: &io::Error) -> ConnectionError {
    use io::ErrorKind as Kind;
    match error.kind() {
        Kind::ConnectionRefused
        | Kind::ConnectionReset
        | Kind::ConnectionAborted
        | Kind::BrokenPipe
        | Kind::NotConnected
        | Kind::UnexpectedEof => ConnectionError::Refused,
        Kind::TimedOut => ConnectionError::TimedOut,
        Kind::HostUnreachable
        | Kind::NetworkUnreachable
        | Kind::NetworkDown
        | Kind::PermissionDenied
        | Kind::AddrNotAvailable => ConnectionError::Unreachable(error.to_string()),
        _ => ConnectionError::Local(error.to_string()),
    }
}

/// Prefixes an error with its errno name: `EPERM: Operation not permitted (os error 1)`.
fn described(errno: Errno, error: &io::Error) -> String {
    format!(
        "{:?}: {error}",
        nix::errno::Errno::from_raw(errno.raw_os_error())
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(errno: Errno) -> ConnectionError {
        ConnectionError::from(&io::Error::from(errno))
    }

    #[test]
    fn errors_of_the_other_side_are_refusals_or_timeouts() {
        for errno in [
            Errno::CONNREFUSED,
            Errno::CONNRESET,
            Errno::CONNABORTED,
            Errno::NOTCONN,
            Errno::PIPE,
        ] {
            assert_eq!(of(errno), ConnectionError::Refused, "{errno}");
        }
        assert_eq!(of(Errno::TIMEDOUT), ConnectionError::TimedOut);
    }

    #[test]
    fn a_lack_of_resources_is_a_local_error() {
        for errno in [Errno::MFILE, Errno::NFILE, Errno::NOBUFS, Errno::NOMEM] {
            assert!(matches!(of(errno), ConnectionError::Local(_)), "{errno}");
        }
    }

    #[test]
    fn errors_of_one_destination_are_unreachable_and_name_the_errno() {
        let named = [
            (Errno::PERM, "EPERM: "),
            (Errno::ACCESS, "EACCES: "),
            (Errno::NETUNREACH, "ENETUNREACH: "),
            (Errno::HOSTUNREACH, "EHOSTUNREACH: "),
            (Errno::INVAL, "EINVAL: "),
            (Errno::ADDRNOTAVAIL, "EADDRNOTAVAIL: "),
        ];
        for (errno, name) in named {
            let ConnectionError::Unreachable(text) = of(errno) else {
                panic!("{errno}: {:?}", of(errno))
            };
            assert!(text.starts_with(name), "{text}");
        }
    }

    #[test]
    fn errors_without_an_errno_are_classified_by_their_kind() {
        assert_eq!(
            ConnectionError::from(&io::ErrorKind::ConnectionRefused.into()),
            ConnectionError::Refused
        );
        assert!(matches!(
            ConnectionError::from(&io::ErrorKind::NetworkUnreachable.into()),
            ConnectionError::Unreachable(_)
        ));
        assert!(matches!(
            ConnectionError::from(&io::ErrorKind::AddrNotAvailable.into()),
            ConnectionError::Unreachable(_)
        ));
        assert!(matches!(
            ConnectionError::from(&io::ErrorKind::OutOfMemory.into()),
            ConnectionError::Local(_)
        ));
        assert!(matches!(
            ConnectionError::from(&io::Error::other("what?")),
            ConnectionError::Local(_)
        ));
    }
}
