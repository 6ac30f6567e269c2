//! Tests whether another node's gossip port answers, for `prismesh doctor`.

use std::net::SocketAddr;

use tokio::time::timeout;

use super::cookies::Header;
use super::crypto::{Cipher, Keyring, Kind, MAX_DATAGRAM};
use crate::world::address::wildcard_for;
use crate::world::{ANSWER_TIMEOUT, Datagram};

const ATTEMPTS: u32 = 3;

/// Whether the agent at `to` answers an empty request, which has no side effects. An answer proves
/// that UDP passes, and that both nodes have the same key and cluster name.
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
