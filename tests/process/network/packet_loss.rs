//! Paths that lose packets, or only large ones. The path that works is used, and no client fails.

use hyper::Method;
use lab::client::{Client, request};
use lab::network::{Link, TEST_HOST};

use crate::support::emulated_network::{
    DistantApiservers, RankingChanges, RequestStats, with_distant_apiservers,
};
use crate::support::*;

const NEAREST: u8 = 11;
const FAR: [u8; 2] = [12, 13];
const ALL: [u8; 3] = [NEAREST, FAR[0], FAR[1]];
/// The emulated path silently drops packets above this size in bytes (an MTU black hole). Even the
/// agent's packets can be larger.
const PATH_MTU: usize = 1_200;

#[test]
fn large_lists_and_writes_pass_a_path_that_loses_large_packets() -> Result<()> {
    const BYTES: usize = 50_000;
    with_distant_apiservers(&[NEAREST], async |setup| {
        let agent = setup.start_ready_agent().await?;
        let client = setup.env.client(&agent, "/")?;
        let narrow = Link {
            mtu: Some(1_280),
            ..Link::default()
        };
        setup.network.set_links(NEAREST, narrow);
        for _ in 0..12 {
            let list = client.download_with_pause(BYTES as u64, Duration::ZERO);
            timeout(allowed(TIMEOUT), list).await??;
            let write = request(Method::POST, "/upload", "text/plain", vec![0_u8; BYTES]);
            client.send(write, allowed(TIMEOUT)).await?;
        }
        agent.check_no_panic().await
    })
}

#[test]
#[ignore = "slow: a minute"]
fn an_mtu_black_hole_fails_no_client_for_a_minute() -> Result<()> {
    mtu_black_hole((TEST_HOST, NEAREST), secs(60))
}

#[test]
#[ignore = "load: needs an optimised build and an idle machine"]
fn an_mtu_black_hole_from_an_apiserver_fails_no_client() -> Result<()> {
    mtu_black_hole((NEAREST, TEST_HOST), secs(20))
}

/// Drops packets over 1,200 bytes on one link of the nearest apiserver. Connections succeed, TLS
/// handshakes do not.
fn mtu_black_hole((from, to): (u8, u8), duration: Duration) -> Result<()> {
    with_distant_apiservers(&ALL, async |setup| {
        // The ClientHello must exceed the MTU, as that of Go 1.26 does with its 1,532 bytes.
        let hello = client_hello()?.len();
        ensure!(
            hello > PATH_MTU,
            "a ClientHello of {hello} bytes would not be lost"
        );
        let (agent, client) = start_with_nearest(&setup).await?;
        let series = format!(
            "prismesh_upstream_dials_total{{endpoint=\"{}\",outcome=\"connected\"}}",
            setup.endpoint(NEAREST)?
        );
        let (before, dials) = (RankingChanges::count(&agent), agent.metric(&series).await?);
        setup.network.set_link(
            from,
            to,
            Link {
                delay: millis(1),
                mtu: Some(PATH_MTU),
                ..Link::default()
            },
        );
        let requests = RequestStats::measure(&client, millis(100), duration).await;
        let dials = agent.metric(&series).await? - dials;
        let changes = RankingChanges::count(&agent).since(before);
        print_measurement(&format!(
            "MTU black hole for {duration:?}: {}; {dials} dials into it, {changes:?}",
            requests.summary()
        ));
        ensure!(
            setup.network.counters(from, to).too_large > 0,
            "no packet was too large"
        );
        requests.check_none_failed(&agent)?;
        // Pings are small enough to pass, so only a probe's TLS handshake shows the fault. The
        // agent must stop dialling that apiserver within 8 s, which is 80 dials at ten requests a
        // second.
        ensure!(dials <= 80.0, "{dials} dials into it\n{}", agent.log());
        ensure!(changes.state <= 4, "{changes:?}\n{}", agent.log());
        agent.check_no_panic().await
    })
}

/// Starts an agent whose clients all use the nearest of three apiservers.
async fn start_with_nearest(setup: &DistantApiservers) -> Result<(Agent, Client)> {
    setup.network.set_round_trip(NEAREST, millis(2));
    FAR.into_iter()
        .for_each(|host| setup.network.set_round_trip(host, millis(20)));
    let agent = setup.start_ready_agent().await?;
    let client = setup.env.client(&agent, "/")?;
    let prefers_nearest = async || {
        RequestStats::measure(&client, millis(50), millis(500))
            .await
            .share(NEAREST)
            == 1.0
    };
    wait_until(
        "the nearest apiserver is preferred",
        START_TIMEOUT,
        prefers_nearest,
    )
    .await?;
    Ok((agent, client))
}

#[test]
#[ignore = "slow: three minutes"]
fn a_path_that_loses_1_percent_stays_preferred_for_3_minutes() -> Result<()> {
    let max = RankingChanges {
        state: 4,
        preferred: 12,
    };
    random_loss(0.01, secs(180), max)
}

/// Loses this share of the packets to and from the nearest apiserver. Only a client whose SYN, or
/// the answer to it, is lost may use another apiserver.
fn random_loss(loss: f64, duration: Duration, max: RankingChanges) -> Result<()> {
    with_distant_apiservers(&ALL, async |setup| {
        let (agent, client) = start_with_nearest(&setup).await?;
        let before = RankingChanges::count(&agent);
        setup.network.set_links(
            NEAREST,
            Link {
                delay: millis(1),
                loss,
                ..Link::default()
            },
        );
        let requests = RequestStats::measure(&client, millis(50), duration).await;
        let changes = RankingChanges::count(&agent).since(before);
        let (elsewhere, lost) = (1.0 - requests.share(NEAREST), 1.0 - (1.0 - loss).powi(2));
        let percent = elsewhere * 100.0;
        print_measurement(&format!(
            "loss {loss}: {}; {percent:.1}% used others; {changes:?}",
            requests.summary()
        ));
        requests.check_none_failed(&agent)?;
        // A dial that loses its SYN or SYN-ACK (the share `lost`) goes to another apiserver. Allow
        // 20% more than that, plus three standard deviations for chance.
        let chance = 3.0 * (lost / requests.count() as f64).sqrt();
        ensure!(
            elsewhere <= 1.2 * lost + chance,
            "{elsewhere} used others, {lost} of the dials were lost\n{}",
            agent.log()
        );
        ensure!(
            changes.state <= max.state && changes.preferred <= max.preferred,
            "{changes:?}\n{}",
            agent.log()
        );
        agent.check_no_panic().await
    })
}
