//! Keyrings, and the encryption and signing of datagrams with their keys.

mod datagram;
mod keyring;

pub(super) use self::datagram::OpenError;
pub use self::datagram::{Cipher, Kind};
pub(super) use self::datagram::{MAX_DATAGRAM, Opened};
pub(crate) use self::keyring::KeyId;
pub use self::keyring::Keyring;
