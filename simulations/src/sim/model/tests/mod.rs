//! Tests of the model, and the small worlds that they use.

mod apiserver;
mod contract;
mod network;
pub(crate) mod support;
