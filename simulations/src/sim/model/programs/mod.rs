//! Programs that run on modelled machines, and speak the model's own protocol over its TCP.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _};

use super::wire;

pub(crate) mod client;
pub(crate) mod cpu_sampler;
pub(crate) mod load_balancer;
pub(crate) mod prober;
pub(crate) mod root_service;
pub(crate) mod session;

/// Reads the next TLS record. Data that is not TLS is an `InvalidData` error.
pub(crate) async fn next_record(
    stream: &mut (impl AsyncRead + Unpin),
    read: &mut Vec<u8>,
) -> io::Result<(u8, Vec<u8>)> {
    loop {
        if read.first().is_some_and(|kind| !matches!(*kind, 20..=23)) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        if let Some(record) = wire::take_record(read) {
            return Ok(record);
        }
        if stream.read_buf(read).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}
