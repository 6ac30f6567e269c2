//! Programs that run on modelled machines, and speak the model's own protocol over its TCP.

use std::io;

use tokio::io::AsyncReadExt;

use super::wire;
use super::world::host::SimStream;

pub(crate) mod client;
pub(crate) mod exchange;
pub(crate) mod kubelet;
pub(crate) mod kubeprism;
pub(crate) mod leader;
pub(crate) mod load_balancer;
pub(crate) mod pausing;
pub(crate) mod pod;
pub(crate) mod prober;

/// Reads the next record. Data that is not TLS is an `InvalidData` error.
pub(crate) async fn next_record(
    stream: &mut SimStream,
    read: &mut Vec<u8>,
) -> io::Result<(u8, Vec<u8>)> {
    loop {
        if read.first().is_some_and(|kind| !matches!(*kind, 20..=23)) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        if let Some(record) = wire::take_record(read) {
            return Ok(record);
        }
        let mut space = [0; 2048];
        let count = stream.read(&mut space).await?;
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        read.extend_from_slice(&space[..count]);
    }
}
