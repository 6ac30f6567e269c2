//! A control-plane node measures the CPU of its apiserver, and the other nodes show its figures.

use std::fs;
use std::path::Path;

use lab::process::command;
use lab::quota::Quota;

use crate::commands::doctor::checks;
use crate::support::gossip_cluster::{GossipCluster, control_plane_agent};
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

#[tokio::test]
#[ignore = "takes 11 minutes"]
async fn every_report_warns_if_a_failover_has_not_fitted_for_ten_minutes() -> Result<()> {
    const HEADROOM: &str = "prismesh_failover_headroom_cores";
    const WARNING: &str = "cores for a failover from";
    if Need::Root.is_missing() {
        return Ok(());
    }
    let cluster = GossipCluster::start().await?;
    let other = cluster.env.start_apiserver(12).await?;
    let settings = control_plane_agent(&cluster.env, "second", 43, 12);
    let agent = settings.start_ready(&[11, 12]).await?;

    // The reconnections of three nodes alone need more than this.
    let quotas = [
        Quota::start(&cluster.apiserver, 0.02)?,
        Quota::start(&other, 0.02)?,
    ];
    let is_short = agent.wait_for_metric(HEADROOM, 3 * START_TIMEOUT, |cores| cores < 0.0);
    is_short.await?;
    let warns = async || {
        sleep(secs(5)).await;
        agent.notes().await.contains(WARNING)
    };
    let waited = agent.wait_until("the warning", secs(900), warns).await?;
    ensure!(waited > secs(540), "a warning after {waited:?}");

    let admin = agent.admin.to_string();
    for report in [
        run_prismesh(&["status", "--admin", &admin])?.1,
        run_prismesh(&["status", "--cluster", "--admin", &admin])?.1,
        lab::status::admin_page(agent.admin, "/cluster.json").await?,
        serde_json::to_string(&checks(&settings)?)?,
    ] {
        ensure!(unwrapped(&report).contains(WARNING), "{report}");
    }

    drop(quotas);
    let has_ended = async || agent.has_no_note(WARNING).await;
    let waited = agent.wait_until("the warning's end", secs(300), has_ended);
    waited.await.map(drop)
}

/// The cgroups of kubeadm on a node with two cores, and their weights.
const KUBEADM: [(&str, u32); 5] = [
    ("service.slice", 100),
    ("kubepods.slice", 79),
    ("kubepods.slice/besteffort", 1),
    ("kubepods.slice/burstable", 26),
    ("kubepods.slice/burstable/apiserver", 10),
];

#[tokio::test]
#[ignore = "changes the root cgroup, so only in a virtual machine: .ci/run kernel"]
async fn in_a_guest_spare_cpu_is_what_the_weights_guarantee() -> Result<()> {
    let root = Path::new("/sys/fs/cgroup");
    for (cgroup, weight) in KUBEADM {
        let directory = root.join(cgroup);
        fs::write(directory.with_file_name("cgroup.subtree_control"), "+cpu")?;
        fs::create_dir(&directory)?;
        fs::write(directory.join("cpu.weight"), weight.to_string())?;
    }
    let enter = |cgroup: &str, process: &Process| {
        fs::write(
            root.join(cgroup).join("cgroup.procs"),
            process.pid().to_string(),
        )
    };
    let env = TestEnv::new().await?;
    env.create_keyring()?;
    let apiserver = env.start_apiserver(11).await?;
    enter(KUBEADM[4].0, &apiserver)?;
    let cluster = GossipCluster::around(env, apiserver).await?;

    let (mut hogs, cpus) = (Vec::new(), std::thread::available_parallelism()?.get());
    for number in 0..cpus {
        let mut hog = command("awk");
        hog.arg("BEGIN { while (1) {} }");
        hogs.push(Process::start(
            &format!("hog-{number}"),
            cluster.env.dir(),
            hog,
        )?);
    }
    // No CPU is idle. A pod without requests yields nearly all, and a service 79 of 179 parts.
    for (cgroup, expected) in [(KUBEADM[2].0, 0.8..1.0), (KUBEADM[0].0, 0.35..0.5)] {
        hogs.iter().try_for_each(|hog| enter(cgroup, hog))?;
        sleep(secs(6)).await;
        let share = cluster.control_plane.metric(SPARE).await? / cpus as f64;
        ensure!(expected.contains(&share), "{share} beside {cgroup}");
    }
    Ok(())
}
