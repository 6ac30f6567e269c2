//! Apiservers that are far away, or become so. No timeout may be shorter than the path needs.

use lab::network::Link;

use crate::support::emulated_network::{RankingChanges, RequestStats, with_distant_apiservers};
use crate::support::raw_client::{
    check_all_kept, check_connections, check_no_resets, connect_nine,
};
use crate::support::*;

const FIRST: u8 = 11;
const SECOND: u8 = 12;

/// Checks an agent that has just started, with this round trip to all apiservers.
fn new_agent(round_trip: Duration) -> Result<()> {
    with_distant_apiservers(&[FIRST, SECOND], async |setup| {
        for host in [FIRST, SECOND] {
            setup.network.set_round_trip(host, round_trip);
        }
        let agent = setup.agent()?.start().await?;
        let client = setup.env.client(&agent, "/")?;
        let at_start = RequestStats::measure(&client, millis(250), secs(5)).await;
        let ready = async |host| {
            agent
                .wait_for_state(setup.endpoint(host)?, "ready", START_TIMEOUT)
                .await
        };
        let ready_after = (ready(FIRST).await?, ready(SECOND).await?);
        let dials = agent.metric("prismesh_upstream_dials_total").await?;
        let (attempts, probes) = (
            setup.connection_attempts(),
            agent.metric("prismesh_upstream_probes_total").await?,
        );
        let later = RequestStats::measure(&client, millis(100), secs(5)).await;
        let dials = agent.metric("prismesh_upstream_dials_total").await? - dials;
        let attempts = setup.connection_attempts() - attempts;
        let probes = agent.metric("prismesh_upstream_probes_total").await? - probes;
        print_measurement(&format!(
            "{round_trip:?}: at start {}; ready {ready_after:?} later; then {}",
            at_start.summary(),
            later.summary()
        ));
        let clients = later.count();
        print_measurement(&format!(
            "  {dials} dials for {clients} clients; {attempts} SYNs with those of {probes} probes"
        ));
        at_start.check_none_failed(&agent)?;
        later.check_none_failed(&agent)?;
        ensure!(
            dials == clients as f64,
            "{dials} dials for {clients} connections"
        );
        agent.check_logged(0, &["state changed", "to=\"down\""])?;
        agent.check_no_panic().await
    })
}

#[test]
#[ignore = "load: needs an optimised build and an idle machine"]
fn a_new_agent_260_ms_from_all_apiservers_dials_once_per_client() -> Result<()> {
    new_agent(millis(260))
}

#[test]
#[ignore = "load: needs an optimised build and an idle machine"]
fn a_new_agent_400_ms_from_all_apiservers_dials_once_per_client() -> Result<()> {
    new_agent(millis(400))
}

#[test]
#[ignore = "load: needs an optimised build and an idle machine"]
fn a_new_agent_600_ms_from_all_apiservers_dials_once_per_client() -> Result<()> {
    new_agent(millis(600))
}

#[test]
#[ignore = "load: needs an optimised build and an idle machine"]
fn a_new_agent_1000_ms_from_all_apiservers_dials_once_per_client() -> Result<()> {
    new_agent(millis(1_000))
}

/// Lets the round trips to these hosts grow from about 100 to 400 ms, without loss.
fn growing_round_trip(growing: &[u8]) -> Result<()> {
    with_distant_apiservers(&[FIRST, SECOND], async |setup| {
        // All clients use the first apiserver, because it is nearer.
        setup.network.set_round_trip(FIRST, millis(100));
        setup.network.set_round_trip(SECOND, millis(130));
        let agent = setup.start_ready_agent().await?;
        let (first, client) = (setup.endpoint(FIRST)?, setup.env.client(&agent, "/")?);
        let prefers_first = async || {
            RequestStats::measure(&client, millis(100), millis(500))
                .await
                .share(FIRST)
                == 1.0
        };
        wait_until(
            "the nearer apiserver is preferred",
            START_TIMEOUT,
            prefers_first,
        )
        .await?;
        let mut clients = connect_nine(&setup.env, &agent).await?;
        for host in growing {
            setup.network.set_round_trip(*host, millis(400));
        }
        let requests = RequestStats::measure(&client, millis(50), secs(8)).await;
        print_measurement(&format!(
            "growing round trip to {growing:?}: {}",
            requests.summary()
        ));
        requests.check_none_failed(&agent)?;
        sleep(secs(1)).await;
        check_connections(&mut clients).await?;
        agent.check_logged(0, &["state changed", "to=\"down\""])?;
        if growing == [FIRST] {
            let later = RequestStats::measure(&client, millis(100), secs(2)).await;
            print_measurement(&format!(
                "  then {}; {first} is {}",
                later.summary(),
                agent.state(first).await
            ));
            later.check_none_failed(&agent)?;
            let prefers_second = later.share(SECOND) == 1.0;
            ensure!(
                prefers_second,
                "{}\n{}",
                later.summary(),
                agent.run_subcommand("status")?
            );
        }
        check_no_resets(&agent).await
    })
}

#[test]
#[ignore = "load: needs an optimised build and an idle machine"]
fn a_round_trip_that_grows_to_400_ms_resets_nothing_and_is_avoided() -> Result<()> {
    growing_round_trip(&[FIRST])
}

#[test]
fn round_trips_that_all_grow_to_400_ms_reset_and_fail_nothing() -> Result<()> {
    growing_round_trip(&[FIRST, SECOND])
}

/// Interrupts a path three times for 3 s, at different phases of the connections' keepalives.
fn interruptions(round_trip: Duration) -> Result<()> {
    with_distant_apiservers(&[FIRST, SECOND], async |setup| {
        setup.network.set_round_trip(FIRST, round_trip);
        setup.network.set_round_trip(SECOND, 2 * round_trip);
        let agent = setup.start_ready_agent().await?;
        let mut clients = connect_nine(&setup.env, &agent).await?;
        for number in 0..3 {
            sleep(secs(4) + round_trip + millis(370) * number).await;
            setup.network.set_links(
                FIRST,
                Link {
                    down: true,
                    ..Link::default()
                },
            );
            sleep(secs(3)).await;
            setup.network.set_round_trip(FIRST, round_trip);
        }
        sleep(secs(6)).await;
        check_all_kept(&mut clients, &agent).await
    })
}

#[test]
#[ignore = "slow: a minute"]
fn interruptions_of_3_s_reset_no_quiet_connection_over_500_ms() -> Result<()> {
    interruptions(millis(500))
}

#[test]
#[ignore = "slow: a minute"]
fn interruptions_of_3_s_reset_no_quiet_connection_over_1000_ms() -> Result<()> {
    interruptions(millis(1_000))
}

#[test]
#[ignore = "load: needs an optimised build and an idle machine"]
fn an_apiserver_at_20_ms_replaces_one_that_moves_from_1_to_40_ms() -> Result<()> {
    with_distant_apiservers(&[FIRST, SECOND], async |setup| {
        setup.network.set_round_trip(FIRST, millis(1));
        setup.network.set_round_trip(SECOND, millis(20));
        let agent = setup.start_ready_agent().await?;
        let client = setup.env.client(&agent, "/")?;
        let (first, second) = (setup.endpoint(FIRST)?, setup.endpoint(SECOND)?);
        // Requests do not show the ranking: a parallel dial can overtake the preferred apiserver.
        let prefers = async |endpoint| {
            let upstream = agent.upstream(endpoint).await.ok().flatten();
            upstream.is_some_and(|upstream| upstream["preferred"] == true)
        };
        agent
            .wait_until("the one at 1 ms is preferred", START_TIMEOUT, async || {
                prefers(first).await && !prefers(second).await
            })
            .await?;
        setup.network.set_round_trip(FIRST, millis(40));
        // The agent raises its estimate of a round trip only after several slow pings in a row.
        let replaced = agent
            .wait_until("the one at 20 ms is preferred", secs(15), async || {
                prefers(second).await && !prefers(first).await
            })
            .await?;
        let later = RequestStats::measure(&client, millis(50), secs(5)).await;
        print_measurement(&format!(
            "from 1 to 40 ms, the other at 20 ms: {replaced:.1?}, then {}",
            later.summary()
        ));
        later.check_none_failed(&agent)?;
        ensure!(
            later.share(SECOND) == 1.0,
            "{}\n{}",
            later.summary(),
            agent.run_subcommand("status")?
        );
        check_no_resets(&agent).await
    })
}

/// Lets the delay of each packet vary by 20%, with the same round trip to both apiservers.
fn jitter(round_trip: Duration, duration: Duration, max_changes_of_preferred: usize) -> Result<()> {
    with_distant_apiservers(&[FIRST, SECOND], async |setup| {
        for host in [FIRST, SECOND] {
            setup.network.set_links(
                host,
                Link {
                    delay: round_trip / 2,
                    jitter: 0.2,
                    ..Link::default()
                },
            );
        }
        let agent = setup.start_ready_agent().await?;
        let client = setup.env.client(&agent, "/")?;
        // Warm up for 3 s. The agent has few samples of the round trips at first, so changes of its
        // ranking in that time are not counted.
        RequestStats::measure(&client, millis(50), secs(3))
            .await
            .check_none_failed(&agent)?;
        let before = RankingChanges::count(&agent);
        let requests = RequestStats::measure(&client, millis(100), duration).await;
        let changes = RankingChanges::count(&agent).since(before);
        print_measurement(&format!(
            "{round_trip:?} with 20% jitter for {duration:?}: {changes:?}, {}",
            requests.summary()
        ));
        requests.check_none_failed(&agent)?;
        ensure!(
            changes.state == 0 && changes.preferred <= max_changes_of_preferred,
            "{changes:?}\n{}",
            agent.log()
        );
        agent.check_no_panic().await
    })
}

#[test]
#[ignore = "load: needs an optimised build and an idle machine"]
fn jitter_of_20_percent_of_20_ms_keeps_the_ranking() -> Result<()> {
    jitter(millis(20), secs(10), 2)
}

#[test]
#[ignore = "slow: two minutes"]
fn jitter_of_20_percent_of_20_ms_keeps_the_ranking_for_2_minutes() -> Result<()> {
    jitter(millis(20), secs(120), 2)
}

#[test]
#[ignore = "slow: two minutes"]
fn jitter_of_20_percent_of_100_ms_keeps_the_ranking_for_2_minutes() -> Result<()> {
    jitter(millis(100), secs(120), 4)
}
