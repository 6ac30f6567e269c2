//! Keyrings, and what is encrypted with their keys: datagrams and the peer cache. Signatures are in [`wire`](super::wire).

mod cookie;
mod datagram;
mod file;
mod keyring;
mod sealing;

pub(crate) use self::cookie::Cookies;
pub use self::cookie::{Cookie, UNSET};
pub use self::datagram::{DatagramCipher, DatagramKind, MAX_DATAGRAM, MAX_PLAINTEXT, OVERHEAD, OpenedDatagram};
pub use self::file::{FileError, open_file, seal_file};
pub use self::keyring::{EditError, Edited, Key, KeyId, KeyIdError, KeyKind, Keyring, KeyringError, KeyringProblem, MAX_KEYS};
pub use self::sealing::OpenError;
