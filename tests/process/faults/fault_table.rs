//! The table of faults in docs/design/TESTING.md, one test for each row.

use std::time::Duration;

use lab::cluster::ClusterConfig;
use lab::fault::{Fault, Target};
use lab::request_log::Request;
use lab::time::{allowed, millis, secs};
use prismesh::internal::protection::CLIENT_WAIT_TIMEOUT;

use super::checks::{Checks, check_guarantee, check_guarantee_as_root, strict_or_ordinary};
use super::loaded_cluster::{LoadedCluster, NOT_LATE};

const FIRST: Target = Target::Apiserver(0);

/// Limit for reactions that need only the kernel: it reports a closed connection.
const IMMEDIATELY: Duration = millis(500);
/// How late a request may be if it first tries an unreachable apiserver.
const LATE_IF_UNREACHABLE: Duration = millis(300);

#[test]
fn a_load_balancer_that_refuses_connections_disturbs_no_client() {
    check_guarantee_as_root(async |checks| check_load_balancer(Fault::Killed, checks).await);
}

#[test]
#[ignore = "needs an idle machine: .ci/run bounds"]
fn an_unreachable_load_balancer_disturbs_no_client() {
    check_guarantee_as_root(async |checks| check_load_balancer(Fault::Unreachable, checks).await);
}

async fn check_load_balancer(fault: Fault, checks: &mut Checks) -> anyhow::Result<()> {
    let mut cluster = LoadedCluster::start().await?;
    cluster.begin(&[Target::LoadBalancer], fault)?;
    cluster.sleep_until(secs(4)).await;
    cluster.finish(checks).await;
    cluster.check_latency(NOT_LATE, millis(0), checks);
    cluster.check_other_watches(None, checks);
    Ok(())
}

#[test]
fn a_killed_apiserver_fails_no_request() {
    check_guarantee_as_root(async |checks| {
        let mut cluster = LoadedCluster::start().await?;
        cluster.begin(&[FIRST], Fault::Killed)?;
        cluster.sleep_until(secs(4)).await;
        cluster.finish(checks).await;
        cluster.check_latency(NOT_LATE, millis(0), checks);
        cluster.check_watches_ended("api-1", millis(0), IMMEDIATELY, checks);
        cluster.check_other_watches(Some("api-1"), checks);
        Ok(())
    });
}

#[test]
fn an_unreachable_apiserver_fails_no_request() {
    check_guarantee_as_root(async |checks| {
        let mut cluster = LoadedCluster::start().await?;
        cluster.begin(&[FIRST], Fault::Unreachable)?;
        check_unreachable(&mut cluster, "api-1", true, checks).await;
        Ok(())
    });
}

/// Checks the reaction to an apiserver whose packets are lost.
async fn check_unreachable(
    cluster: &mut LoadedCluster,
    server: &str,
    had_watches: bool,
    checks: &mut Checks,
) {
    cluster
        .wait_until(allowed(secs(6)), async |cluster| {
            cluster.have_watches_ended(server)
        })
        .await;
    cluster
        .sleep_until(strict_or_ordinary(secs(8), secs(5)))
        .await;
    cluster.finish(checks).await;
    cluster.check_latency(LATE_IF_UNREACHABLE, millis(0), checks);
    cluster.check_latency(NOT_LATE, secs(2), checks);
    if had_watches {
        cluster.check_watches_ended(server, millis(0), secs(6), checks);
    }
    cluster.check_other_watches(Some(server), checks);
}

#[test]
fn a_hung_apiserver_fails_no_request() {
    check_guarantee_as_root(async |checks| {
        let mut cluster = LoadedCluster::start().await?;
        cluster.begin(&[FIRST], Fault::Suspended)?;
        cluster
            .wait_until(allowed(secs(8)), async |cluster| {
                cluster.have_watches_ended("api-1")
            })
            .await;
        cluster
            .sleep_until(strict_or_ordinary(secs(11), secs(6)))
            .await;
        cluster.finish(checks).await;
        cluster.check_latency(secs(2), millis(0), checks);
        cluster.check_latency(NOT_LATE, secs(5), checks);
        cluster.check_watches_ended("api-1", millis(0), secs(8), checks);
        cluster.check_other_watches(Some("api-1"), checks);
        Ok(())
    });
}

#[test]
#[ignore = "needs an idle machine: .ci/run bounds"]
fn a_draining_apiserver_gets_no_new_requests_before_it_exits() {
    check_guarantee_as_root(async |checks| {
        let mut cluster = LoadedCluster::start().await?;
        cluster.mark_fault();
        // Start the clock before SIGTERM is sent. The watches must last for 5 s after the signal,
        // and a clock that started later would make them seem to end too early.
        cluster.cluster.begin(FIRST, Fault::Terminated)?;
        let left = cluster
            .wait_until(allowed(millis(1500)), async |cluster| {
                cluster.is_ready_nowhere(0).await
            })
            .await;
        checks.add(
            left.is_some(),
            "no node considers it ready after 1.5 s",
            format!("{left:.2?}"),
        );
        cluster
            .wait_until(secs(7), async |cluster| cluster.have_watches_ended("api-1"))
            .await;
        cluster.sleep_until(secs(7)).await;
        cluster.finish(checks).await;
        let later = cluster.requests(left.unwrap_or_default().max(millis(1500)));
        let late = later
            .iter()
            .filter(|request| request.server() == Some("api-1"))
            .count();
        checks.add(
            late == 0 && !later.is_empty(),
            "it gets no request after that",
            format!("{late} of {}", later.len()),
        );
        // The apiserver closes them when it exits, 5 s after SIGTERM.
        cluster.check_watches_ended("api-1", millis(4900), secs(6), checks);
        cluster.check_other_watches(Some("api-1"), checks);
        Ok(())
    });
}

#[test]
#[ignore = "needs an idle machine: .ci/run bounds"]
fn an_unreachable_control_plane_node_fails_no_request() {
    check_guarantee_as_root(async |checks| {
        let mut cluster = LoadedCluster::start().await?;
        // Choose the node whose apiserver serves the first worker's watch, so that the fault hits
        // at least one watch.
        let worker = cluster.cluster.apiservers.len();
        let watched = cluster.watched_server(worker);
        let node = cluster
            .cluster
            .apiservers
            .iter()
            .position(|apiserver| Some(&apiserver.name) == watched.as_ref());
        let (had_watches, node) = (node.is_some(), node.unwrap_or_default());
        let server = Target::Apiserver(node).to_string();
        let agent = cluster.cluster.nodes[node].agent.take();
        cluster.remove_clients(node);
        cluster.begin(
            &[Target::Apiserver(node), Target::Node(node)],
            Fault::Unreachable,
        )?;
        // Kill the agent only now that its packets are dropped. As in a power loss, no other node
        // then hears that it has ended.
        drop(agent);
        check_unreachable(&mut cluster, &server, had_watches, checks).await;
        Ok(())
    });
}

#[test]
#[ignore = "needs an idle machine: .ci/run bounds"]
fn clients_wait_while_all_apiservers_are_down_and_none_fails() {
    check_guarantee(async |checks| {
        // This cluster has no redirect, so its clients dial the agent's own port, and wait there.
        // With a redirect, a long outage sends them back to the load balancer, as the next test
        // shows.
        let mut cluster = LoadedCluster::start_with(ClusterConfig::default()).await?;
        cluster.begin(&[0, 1, 2].map(Target::Apiserver), Fault::Killed)?;
        cluster.sleep_until(secs(5)).await;
        for index in 0..3 {
            cluster.cluster.spawn(Target::Apiserver(index))?;
        }
        cluster
            .wait_until(secs(20), async |cluster| cluster.all_watch())
            .await;
        cluster.sleep_until(secs(9)).await;
        cluster.finish(checks).await;
        let waited = cluster
            .requests(millis(0))
            .into_iter()
            .filter(|request| request.took() > secs(1))
            .count();
        checks.add(waited > 0, "clients have waited", waited);
        Ok(())
    });
}

#[test]
#[ignore = "needs an idle machine: .ci/run bounds"]
fn the_redirect_ends_without_apiservers_and_returns_with_them() {
    check_guarantee_as_root(async |checks| {
        let mut cluster = LoadedCluster::start().await?;
        cluster.begin(&[0, 1, 2].map(Target::Apiserver), Fault::Killed)?;
        // The load balancer has no backend either. The agent therefore keeps the redirect and lets
        // clients wait for `CLIENT_WAIT_TIMEOUT`, before the redirect expires.
        let limit = CLIENT_WAIT_TIMEOUT + secs(4);
        for agent in cluster.cluster.nodes.iter().flat_map(|node| &node.agent) {
            agent
                .wait_for_log(&["has ended", "no apiserver answers"], limit)
                .await?;
        }
        // Kill the load balancer, so that the watches can only come back through the redirect.
        cluster.cluster.begin(Target::LoadBalancer, Fault::Killed)?;
        cluster.cluster.spawn(FIRST)?;
        cluster.restart_clock();
        let back = cluster
            .wait_until(allowed(secs(5)), async |cluster| cluster.all_watch())
            .await;
        checks.add(
            back.is_some(),
            "all watches are back within 5 s",
            format!("{back:.2?}"),
        );
        Ok(())
    });
}

#[test]
#[ignore = "needs an idle machine: .ci/run bounds"]
fn an_apiserver_that_pauses_for_600_ms_keeps_its_watches() {
    check_guarantee_as_root(async |checks| {
        let mut cluster = LoadedCluster::start().await?;
        cluster.begin(&[FIRST], Fault::Suspended)?;
        cluster.sleep_until(millis(600)).await;
        cluster.cluster.end(FIRST, Fault::Suspended)?;
        cluster.sleep_until(secs(6)).await;
        cluster.finish(checks).await;
        cluster.check_other_watches(None, checks);
        Ok(())
    });
}

#[test]
#[ignore = "needs an idle machine: .ci/run bounds"]
fn a_recovered_apiserver_is_used_again() {
    check_guarantee_as_root(async |checks| {
        let mut cluster = LoadedCluster::start().await?;
        cluster.begin(&[FIRST], Fault::Killed)?;
        cluster
            .wait_until(allowed(secs(5)), async |cluster| {
                cluster.is_ready_nowhere(0).await
            })
            .await;
        tokio::time::sleep(secs(2)).await;
        cluster.cluster.spawn(Target::Apiserver(0))?;
        cluster.mark_fault();
        let ready = cluster
            .wait_until(allowed(secs(5)), async |cluster| {
                cluster.has_state_everywhere(0, "ready").await
            })
            .await;
        checks.add(
            ready.is_some(),
            "ready on all nodes within 5 s",
            format!("{ready:.2?}"),
        );
        cluster.sleep_until(secs(10)).await;
        cluster.finish(checks).await;
        let count = |requests: &[Request]| {
            requests
                .iter()
                .filter(|request| request.server() == Some("api-1"))
                .count()
        };
        let workers: Vec<_> = (3..5)
            .flat_map(|worker| cluster.requests_of(worker, millis(0)))
            .collect();
        let share = count(&workers);
        let measured = format!("{share} of {}", workers.len());
        checks.add(share > 0, "some of the workers' new connections", measured);
        let own_node = cluster.requests_of(0, allowed(secs(5)).min(secs(9)));
        let local = count(&own_node);
        let measured = format!("{local} of {}", own_node.len());
        checks.add(
            local == own_node.len() && local > 0,
            "all new connections of its own node",
            measured,
        );
        cluster.check_other_watches(None, checks);
        Ok(())
    });
}

/// At shutdown, the old agent resets connections that are over a second old. On a busy machine a
/// request can take that long, and would fail.
#[test]
#[ignore = "needs an idle machine: .ci/run bounds"]
fn an_agent_restart_with_an_inherited_socket_fails_no_request() {
    check_guarantee_as_root(async |checks| {
        let worker = 4;
        let mut cluster = LoadedCluster::start().await?;
        cluster.mark_fault();
        let agent = cluster.cluster.process(Target::Node(worker))?;
        agent.terminate()?;
        let status = agent.wait_for_exit(secs(15)).await?;
        checks.add(status.success(), "the agent exits with 0", status);
        cluster.cluster.spawn(Target::Node(worker))?;
        cluster.sleep_until(secs(12)).await;
        cluster
            .wait_until(secs(20), async |cluster| cluster.all_watch())
            .await;
        cluster.finish(checks).await;
        // After SIGTERM, the agent first waits for the redirect to expire, and then drains its
        // connections for 5 s.
        let expiry = millis(2500);
        cluster.check_watch_of_node_ended(worker, millis(4500), expiry + secs(7), checks);
        Ok(())
    });
}
