//! The encryption and signing of datagrams.

mod datagram;

pub(super) use self::datagram::OpenError;
pub use self::datagram::{Cipher, Kind};
pub(super) use self::datagram::{MAX_DATAGRAM, Opened};
pub(crate) use crate::config::keyring::KeyId;
pub use crate::config::keyring::Keyring;
