//! Cookies, which prove that a node receives at the address that it sends from. As with the tokens
//! of QUIC's address validation (RFC 9000, section 8.1), nothing is stored for an address.
//!
//! A cookie is a keyed hash of an address, a port and the current *epoch* of ten minutes. Each
//! process has its own key. Cookies of the previous epoch are accepted too.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hmac::{Hmac, Mac};
use sha2::Sha256;
use tokio::time::Instant;

/// Eight bytes that prove that their sender receives at its address; [`UNSET`] if it has none yet.
pub type Cookie = [u8; 8];
/// Neither an echo nor a cookie.
pub const UNSET: [u8; 8] = [0; 8];

const EPOCH: Duration = Duration::from_secs(600);

/// Makes and checks cookies.
pub(crate) struct Cookies {
    key: [u8; 32],
    since: Instant,
}

impl Cookies {
    /// `key` is random.
    pub(crate) fn new(now: Instant, key: [u8; 32]) -> Cookies {
        Cookies { key, since: now }
    }

    pub(crate) fn cookie_for(&self, now: Instant, addr: SocketAddr) -> Cookie {
        self.cookie(now, 0, addr)
    }

    pub(crate) fn is_valid(&self, now: Instant, addr: SocketAddr, given: Cookie) -> bool {
        // Not in constant time: an attacker that can measure the time holds the group key, and
        // would gain a cookie for one foreign address.
        given != UNSET && (0..2).any(|epochs_ago| self.cookie(now, epochs_ago, addr) == given)
    }

    fn cookie(&self, now: Instant, epochs_ago: u64, addr: SocketAddr) -> Cookie {
        let epoch = ((now - self.since).as_secs() / EPOCH.as_secs()).wrapping_sub(epochs_ago);
        let mut mac =
            Hmac::<Sha256>::new_from_slice(&self.key).expect("HMAC takes a key of any length");
        mac.update(&epoch.to_be_bytes());
        match addr.ip().to_canonical() {
            IpAddr::V4(ip) => mac.update(&ip.octets()),
            IpAddr::V6(ip) => mac.update(&ip.octets()),
        }
        mac.update(&addr.port().to_be_bytes());
        mac.finalize()
            .into_bytes()
            .first_chunk()
            .copied()
            .unwrap_or(UNSET)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cookie_is_valid_for_one_address_and_for_10_to_20_minutes() {
        let now = Instant::now();
        let cookies = Cookies::new(now, [1; 32]);
        let (here, there): (SocketAddr, SocketAddr) = (
            "10.0.0.1:7447".parse().unwrap(),
            "10.0.0.1:7448".parse().unwrap(),
        );
        let given = cookies.cookie_for(now, here);
        assert!(cookies.is_valid(now, here, given));
        assert!(
            !cookies.is_valid(now, there, given),
            "another port is another address"
        );
        assert!(!cookies.is_valid(now, here, UNSET));
        assert!(cookies.is_valid(now + EPOCH + EPOCH / 2, here, given));
        assert!(!cookies.is_valid(now + 2 * EPOCH, here, given));
        assert!(
            !Cookies::new(now, [2; 32]).is_valid(now, here, given),
            "another process has other keys"
        );
    }
}
