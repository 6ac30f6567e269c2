//! Tests of running nodes. The network is in memory, and the clock is tokio's, paused.

mod discovery;
mod floods;
mod identity;
mod isolation;
mod real_sockets;
mod replay;
mod rotation;
mod samples;
mod survey;
