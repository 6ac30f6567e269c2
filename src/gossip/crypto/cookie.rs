//! Cookies, which prove that a node receives at the address that it sends from. As with the tokens of QUIC's address validation
//! (RFC 9000, section 8.1), nothing is stored for an address.
//!
//! A cookie is a keyed hash of address and port. Each process has its own keys and replaces them every ten minutes; cookies of
//! the previous key are accepted too.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hmac::{Hmac, Mac};
use sha2::Sha256;
use tokio::time::Instant;

/// Eight bytes that prove that their sender receives at its address; [`UNSET`] if it has none yet.
pub type Cookie = [u8; 8];
/// Neither an echo nor a cookie.
pub const UNSET: [u8; 8] = [0; 8];

/// How long new cookies are made with the same key.
const KEY_LIFETIME: Duration = Duration::from_secs(600);

/// Makes and checks cookies.
pub(crate) struct Cookies {
    /// The current key and the previous one.
    keys: [[u8; 32]; 2],
    since: Instant,
}

impl Cookies {
    pub(crate) fn new(now: Instant) -> Cookies {
        Cookies { keys: rand::random(), since: now }
    }

    pub(crate) fn cookie_for(&mut self, now: Instant, addr: SocketAddr) -> Cookie {
        self.rotate(now);
        cookie(&self.keys[0], addr)
    }

    pub(crate) fn is_valid(&mut self, now: Instant, addr: SocketAddr, given: Cookie) -> bool {
        self.rotate(now);
        // Not in constant time: an attacker that can measure it holds the group key, and would gain a cookie for one foreign
        // address.
        given != UNSET && self.keys.iter().any(|key| cookie(key, addr) == given)
    }

    fn rotate(&mut self, now: Instant) {
        while now.saturating_duration_since(self.since) >= KEY_LIFETIME {
            self.keys = [rand::random(), self.keys[0]];
            self.since += KEY_LIFETIME;
        }
    }
}

fn cookie(key: &[u8; 32], addr: SocketAddr) -> Cookie {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC takes a key of any length");
    match addr.ip().to_canonical() {
        IpAddr::V4(ip) => mac.update(&ip.octets()),
        IpAddr::V6(ip) => mac.update(&ip.octets()),
    }
    mac.update(&addr.port().to_be_bytes());
    let mut cookie = UNSET;
    cookie.copy_from_slice(&mac.finalize().into_bytes()[..8]);
    cookie
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cookie_is_valid_for_one_address_and_for_10_to_20_minutes() {
        let now = Instant::now();
        let mut cookies = Cookies::new(now);
        let (here, there): (SocketAddr, SocketAddr) = ("10.0.0.1:7447".parse().unwrap(), "10.0.0.1:7448".parse().unwrap());
        let given = cookies.cookie_for(now, here);
        assert!(cookies.is_valid(now, here, given));
        assert!(!cookies.is_valid(now, there, given), "another port is another address");
        assert!(!cookies.is_valid(now, here, UNSET));
        assert!(cookies.is_valid(now + KEY_LIFETIME + KEY_LIFETIME / 2, here, given));
        assert!(!cookies.is_valid(now + 2 * KEY_LIFETIME, here, given));
        assert!(!Cookies::new(now).is_valid(now, here, given), "another process has other keys");
    }
}
