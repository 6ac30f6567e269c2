//! Measures the CPU of this node's apiserver, if no root service does.

use std::future::pending;
use std::path::Path;

use crate::agent::reporting::root_problems::has_root_service;
use crate::agent::shared::SharedState;
use crate::world::real::sample_apiserver;

/// The settings that this reads change only with a restart.
pub(super) async fn run(shared: &SharedState) -> ! {
    let config = shared.config.load_full();
    let Some(address) = config
        .local_apiserver
        .filter(|_| !has_root_service(&config))
    else {
        pending::<!>().await;
    };
    sample_apiserver(Path::new("/proc"), address, shared.cpu_sink()).await
}
