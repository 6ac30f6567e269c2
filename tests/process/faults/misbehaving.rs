//! Apiservers that answer wrongly. Every node must give them the right health state, and no client
//! may fail.

use anyhow::Result;
use lab::apiserver::{ConnectionMode, Options};
use lab::ca::{Ca, CertificateFiles};
use lab::fault::{Fault, Target};
use lab::time::{allowed, secs};

use super::checks::{Checks, check_guarantee_as_root};
use super::loaded_cluster::LoadedCluster;

/// Index of the apiserver that misbehaves: the last of three.
const MISBEHAVING: usize = 2;

struct Certificates {
    expired: CertificateFiles,
    of_another_ca: CertificateFiles,
}

/// A description, the change of a healthy apiserver's options, and the expected state.
type Misbehaviour = (&'static str, fn(&mut Options, &Certificates), &'static str);

const MISBEHAVIOURS: [Misbehaviour; 12] = [
    (
        "closes at accept",
        |options, _| options.connection_mode = ConnectionMode::Close,
        "down",
    ),
    (
        "answers with a TLS alert",
        |options, _| options.connection_mode = ConnectionMode::Alert,
        "down",
    ),
    (
        "speaks plain HTTP",
        |options, _| options.connection_mode = ConnectionMode::PlainHttp,
        "down",
    ),
    (
        "speaks another protocol",
        |options, _| options.connection_mode = ConnectionMode::Garbage,
        "down",
    ),
    (
        "has a certificate of another CA",
        |options, certificates| options.certificate = certificates.of_another_ca.clone(),
        "down",
    ),
    (
        "has an expired certificate",
        |options, certificates| options.certificate = certificates.expired.clone(),
        "not-ready",
    ),
    (
        "answers /readyz after a minute",
        |options, _| options.readyz_delay_ms = 60_000,
        "not-ready",
    ),
    (
        "answers /readyz with 404",
        |options, _| options.readyz_status = 404,
        // A node that has heard by gossip that the apiserver is down does not probe it at once, so
        // it may still show `down`.
        "down or not-ready",
    ),
    (
        "answers /readyz with 500",
        |options, _| options.readyz_status = 500,
        "not-ready",
    ),
    (
        "answers /readyz with 429",
        |options, _| options.readyz_status = 429,
        "not-ready",
    ),
    (
        "answers /readyz with 401",
        |options, _| options.readyz_status = 401,
        "unverified",
    ),
    (
        "answers /readyz with 403",
        |options, _| options.readyz_status = 403,
        "unverified",
    ),
];

#[test]
#[ignore = "needs an idle machine: .ci/run bounds"]
fn a_misbehaving_apiserver_gets_its_state_and_fails_no_client() {
    check_guarantee_as_root(async |checks| {
        // Each case gets a new cluster. An agent probes an apiserver only a few times a minute, so
        // earlier cases would delay the probes of later ones.
        for (description, change, state) in MISBEHAVIOURS {
            let mut cluster = LoadedCluster::start().await?;
            cluster.mark_fault();
            let mut options = cluster.cluster.apiservers[MISBEHAVING].clone();
            let addrs = [
                options.listen.ip(),
                cluster.cluster.addr(Target::LoadBalancer).ip(),
            ];
            let lab = &cluster.cluster.lab;
            let certificates = Certificates {
                expired: lab.ca.expired_server_certificate("expired", &addrs)?,
                of_another_ca: Ca::create(lab.dir(), "other-ca")?
                    .server_certificate("other", &addrs)?,
            };
            change(&mut options, &certificates);
            check_state(&mut cluster, &options, description, state, checks).await?;
            cluster.finish(checks).await;
        }
        Ok(())
    });
}

/// Replaces the apiserver by one that misbehaves, and checks its state on all nodes.
async fn check_state(
    cluster: &mut LoadedCluster,
    options: &Options,
    description: &str,
    state: &str,
    checks: &mut Checks,
) -> Result<()> {
    let target = Target::Apiserver(MISBEHAVING);
    cluster.cluster.begin(target, Fault::Killed)?;
    cluster.restart_clock();
    cluster
        .wait_until(allowed(secs(5)), async |cluster| {
            cluster.is_ready_nowhere(MISBEHAVING).await
        })
        .await;
    cluster.cluster.apiservers[MISBEHAVING] = options.clone();
    cluster.cluster.end(target, Fault::Killed)?;
    cluster
        .cluster
        .process(target)?
        .wait_until_listening()
        .await?;
    cluster.restart_clock();
    // The agents may still show the state of the killed apiserver, which can equal the expected
    // state. Wait, so that the check sees the state of the new process.
    tokio::time::sleep(secs(2)).await;
    let took = cluster
        .wait_until(allowed(secs(8)), async |cluster| {
            cluster.has_state_everywhere(MISBEHAVING, state).await
        })
        .await;
    let measured = format!("{took:.1?}, {:?}", cluster.states(MISBEHAVING).await);
    checks.add(
        took.is_some(),
        &format!("one that {description} is {state} everywhere"),
        measured,
    );
    Ok(())
}
