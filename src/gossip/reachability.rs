//! Asks a node whether it answers, for `doctor`.

use std::net::SocketAddr;

use tokio::time::timeout;

use super::cookies::Header;
use super::crypto::{Cipher, Keyring, Kind, MAX_DATAGRAM};
use crate::world::address::wildcard_for;
use crate::world::{ANSWER_TIMEOUT, Datagram};

const ATTEMPTS: u32 = 3;

/// Sends a request without a cookie, which changes nothing at the receiver. A retry shows that UDP
/// passes, and that the receiver has the same key and cluster.
pub(crate) async fn answers(
    network: &dyn Datagram,
    keyring: &Keyring,
    cluster: &str,
    to: SocketAddr,
) -> bool {
    let cipher = Cipher::new(keyring, cluster);
    let request = cipher.seal(None, Kind::Report, &Header::default().join(&[]));
    let (Ok(request), Ok(socket)) = (request, network.bind(wildcard_for(to)).await) else {
        return false;
    };
    let mut buffer = [0; MAX_DATAGRAM];
    for _ in 0..ATTEMPTS {
        if socket.send(to, &request).await.is_ok()
            && let Ok(Ok(received)) =
                timeout(ANSWER_TIMEOUT / ATTEMPTS, socket.receive(&mut buffer)).await
            && let Ok(answer) = cipher.open(&buffer[..received.length])
            && answer.kind == Kind::Retry
        {
            return true;
        }
    }
    false
}
