//! A control-plane node measures the CPU of its apiserver, and the other nodes show its figures.

use lab::quota::Quota;

use crate::support::gossip_cluster::GossipCluster;
use crate::support::*;

const LOAD: &str = "prismesh_upstream_cpu_load_cores";
const SPARE: &str = "prismesh_upstream_cpu_spare_cores";

#[tokio::test]
async fn a_worker_shows_the_load_of_a_busy_apiserver_and_what_its_quota_leaves() -> Result<()> {
    if Need::Root.is_missing() {
        return Ok(());
    }
    let env = TestEnv::new().await?;
    env.create_keyring()?;
    let apiserver = env.start_apiserver(11).await?;
    let _quota = Quota::start(&apiserver, 0.2)?;
    let client = env.client_of(env.endpoint(11), "/")?;
    let cluster = GossipCluster::around(env, apiserver).await?;

    let worker = &cluster.worker;
    let has_load = worker.wait_for_metric(LOAD, 3 * START_TIMEOUT, |cores| cores > 0.0);
    tokio::select! {
        waited = has_load => waited.map(drop)?,
        ended = keep_busy(&client, 4 * START_TIMEOUT) => ended?,
    }
    let (load, spare) = (worker.metric(LOAD).await?, worker.metric(SPARE).await?);
    ensure!(load < 0.3 && spare <= 0.2, "{load} and {spare} cores");

    let status = worker.run_subcommand("status")?;
    ensure!(
        unwrapped(&status).contains("cpu load/spare cores: first 0."),
        "{status}"
    );
    let measured = format!(
        "measuring the apiserver's CPU pid={}",
        cluster.apiserver.pid()
    );
    let log = cluster.control_plane.log();
    ensure!(log.contains(&measured), "{log}");
    Ok(())
}
