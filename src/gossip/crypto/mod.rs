//! Keyrings, and what is encrypted with their keys: datagrams and the peer cache. Signatures are in
//! [`wire`](super::wire).

mod cookie;
mod datagram;
mod file;
mod keyring;
mod sealing;

pub(crate) use self::cookie::Cookies;
pub use self::cookie::{Cookie, UNSET};
#[cfg(test)]
pub(crate) use self::datagram::OVERHEAD;
pub(crate) use self::datagram::OpenedDatagram;
pub use self::datagram::{DatagramCipher, DatagramKind, MAX_DATAGRAM, MAX_PLAINTEXT};
pub use self::file::{open_file, seal_file};
pub use self::keyring::{KeyId, Keyring};
pub(crate) use self::sealing::OpenError;
