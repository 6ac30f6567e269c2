//! Models how a control-plane node measures the CPU of its apiserver.

use std::time::Duration;

use prismesh::internal::engine::event::{CPU_SAMPLE_INTERVAL, CpuSample};
use tokio::time::sleep;

use crate::sim::model::state::{Mode, api_address};
use crate::sim::model::world::host::Host;

/// The spare cores of an apiserver whose capacity is not limited.
const AMPLE_CORES: f64 = 8.0;
/// A starved apiserver gets this part of the CPU that it needs.
const STARVED_SHARE: f64 = 0.1;

/// Reports a sample each second while the apiserver listens, until the agent's process ends.
pub(crate) async fn sample(host: Host, report: impl Fn(CpuSample)) {
    let (address, period) = (api_address(host.machine), CPU_SAMPLE_INTERVAL);
    while host.pass().await.is_ok() {
        let (before, _) = host.sim.core().apiserver_cpu(address);
        sleep(period).await;
        let (after, cores) = host.sim.core().apiserver_cpu(address);
        let server = *host.sim.core().state.server(host.machine);
        let needed = (after - before) / period.as_secs_f64();
        let (used, spare) = match server.mode {
            _ if !server.is_port_open() || server.mode.is_stranger() => continue,
            Mode::Hung => (0.0, AMPLE_CORES),
            Mode::Starved => (needed * STARVED_SHARE, 0.0),
            _ => (needed, cores.map_or(AMPLE_CORES, |cores| cores - needed)),
        };
        let of_period = |cores: f64| -> Duration { period.mul_f64(cores.max(0.0)) };
        report(CpuSample {
            period,
            used: of_period(used),
            spare: of_period(spare),
            limit: of_period(cores.unwrap_or(AMPLE_CORES)),
        });
    }
}
