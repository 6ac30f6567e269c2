//! Measures the CPU of this node's apiserver for the agent, which sees no other process.

use std::future::pending;
use std::path::Path;

use tokio::sync::watch;

use crate::config::Config;
use crate::engine::event::CpuSample;
use crate::root::node::state::Reloads;
use crate::world::real::sample_apiserver;

pub(super) async fn run(
    proc: &Path,
    mut reloads: Reloads,
    samples: &watch::Sender<Option<CpuSample>>,
) -> ! {
    let address_in = |config: &Option<Config>| config.as_ref()?.local_apiserver;
    loop {
        let address = address_in(&reloads.borrow());
        let measure = async {
            let Some(address) = address else {
                return pending().await;
            };
            sample_apiserver(proc, address, |sample| {
                _ = samples.send_replace(Some(sample));
            })
            .await;
        };
        tokio::select! {
            () = measure => {}
            Ok(_) = reloads.wait_for(|config| address_in(config) != address) => {}
        }
    }
}
