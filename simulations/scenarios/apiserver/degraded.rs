//! Apiservers that serve some requests and fail others: slow, overloaded, without etcd, or out of
//! some resource.

use super::one_of_several;
use crate::sim::judge::expectations::Expectations;
use crate::sim::model::state::{Mode, Ms};
use crate::sim::plan::setup::Setup;
use crate::sim::plan::{Cluster, Fault, Plan, named};
use crate::sim::scenario::Scenario;

pub(in super::super) const OVERLOADED: Scenario = Scenario {
    name: "apiserver-overloaded",
    description: "One apiserver is overloaded: it answers late, and `/readyz` with 429. New connections use other apiservers, \
                  and established ones stay.",
    plan: |setup| one_of_several(setup, Mode::Overloaded),
    expect: |run| {
        let fault = run.step(0);
        run.no_failures()
            .no_resets(..)
            .delay_at_most(400, fault.from, fault.from..);
        run.unused(&fault.endpoints, fault.from + 2_500..fault.to);
        run.ready_everywhere(&fault.endpoints, fault.to + 10_000);
    },
    ..Scenario::QUICK
};

/// Clients of near apiservers leave one that takes longer than this for the first byte, in ms.
const FIRST_BYTE_TIMEOUT: u32 = 500;

pub(in super::super) const SLOW: Scenario = Scenario {
    name: "apiserver-slow",
    description: "Each answer of one apiserver takes longer, by 100 ms to 1.5 s. Below the first-byte timeout of 500 ms clients \
                  stay. Above it they use another apiserver if there is one.",
    plan: |setup| {
        // With many new connections, each apiserver that is used at all is used often.
        let cluster = Cluster {
            fresh_every: 200,
            ..setup.cluster(&[2, 3, 5])
        };
        let of = named(setup.control_plane(&cluster, "who"));
        let mode = Mode::Slow(setup.draw.choose("by", &[100, 300, 450, 550, 800, 1_500]));
        let at = setup.moment("when", 12_000, 15_000);
        let lasts = setup.moment("for how long", 15_000, 25_000);
        Plan::new(cluster, 60_000).fault(at, lasts, Fault::Apiserver { of, mode })
    },
    expect: |run| {
        let fault = run.step(0);
        run.no_failures()
            .delay_at_most(1_000, fault.from, fault.from..)
            .leases_renewed_within(30_000);
        if matches!(
            run.fault(0),
            Some(Fault::Apiserver {
                mode: Mode::Slow(FIRST_BYTE_TIMEOUT..),
                ..
            })
        ) {
            // Every node has probed it several times by then.
            run.unused_by_others(&fault, fault.from + 6_000..fault.to);
        }
    },
    ..Scenario::QUICK
};

pub(in super::super) const NOT_READY: Scenario = Scenario {
    name: "apiserver-not-ready-but-serving",
    description: "One apiserver answers `/readyz` with 500 for a while, and still serves requests. New connections use other \
                  apiservers, and established ones stay.",
    plan: |setup| one_of_several(setup, Mode::NotReady),
    expect: |run| {
        let fault = run.step(0);
        run.no_failures()
            .no_resets(..)
            .no_delay(fault.from, fault.from..);
        // Its own agent notices within 250 ms, and gossip tells the others.
        run.unused(&fault.endpoints, fault.from + 2_000..fault.to);
        run.ready_everywhere(&fault.endpoints, fault.to + 5_000);
    },
    ..Scenario::QUICK
};

/// One apiserver, or each, reads no uploads for `lasts` ms.
fn not_reading(setup: &Setup, lasts: Ms, all: Ms) -> Plan {
    let cluster = setup.cluster_with_exchanges(&[2, 3, 5]);
    let of = setup.one_or_all_control_planes(&cluster);
    let at = setup.moment("when", 12_000, 15_000);
    Plan::new(cluster, all).fault(
        at,
        lasts,
        Fault::Apiserver {
            of,
            mode: Mode::NotReading,
        },
    )
}

fn uploads_complete(run: &Expectations<'_>) {
    let fault = run.step(0);
    run.no_failures()
        .no_resets(..)
        .exchanges_complete(..)
        .leases_renewed_within(15_000);
    run.no_delay(fault.from, fault.from..)
        .ready_everywhere(&fault.endpoints, fault.from + 5_000);
}

pub(in super::super) const NOT_READING: Scenario = Scenario {
    name: "apiserver-does-not-read",
    description: "For 20 s one apiserver, or each of them, does not read uploads and serves everything else. Its kernel closes \
                  the TCP window and acknowledges window probes. Every upload waits and completes; none is reset.",
    plan: |setup| not_reading(setup, 20_000, 65_000),
    expect: uploads_complete,
    ..Scenario::QUICK
};

pub(in super::super) const NOT_READING_LONG: Scenario = Scenario {
    name: "apiserver-does-not-read-for-10-minutes",
    description: "For ten minutes one apiserver, or each of them, does not read uploads. In the end window probes are two \
                  minutes apart. Every upload waits and completes.",
    plan: |setup| not_reading(setup, 600_000, 640_000),
    expect: uploads_complete,
    ..Scenario::LONG
};

pub(in super::super) const QUEUE_FULL: Scenario = Scenario {
    name: "apiserver-queue-full",
    description: "The accept queue of one apiserver is full for a while: its kernel drops every SYN, and established connections \
                  are served. New connections use other apiservers, and no established one is reset.",
    plan: |setup| {
        let cluster = setup.cluster_with_exchanges(&[2, 3, 5]);
        let of = named(setup.control_plane(&cluster, "who"));
        let at = setup.moment("when", 12_000, 15_000);
        let lasts = setup.moment("for how long", 15_000, 30_000);
        Plan::new(cluster, 65_000).fault(
            at,
            lasts,
            Fault::Apiserver {
                of,
                mode: Mode::QueueFull,
            },
        )
    },
    expect: |run| {
        let full = run.step(0);
        run.no_failures()
            .no_resets(..)
            .exchanges_complete(..)
            .leases_renewed_within(15_000);
        run.brief_delay(300, 2_000, &full)
            .ready_everywhere(&full.endpoints, full.to + 5_000);
    },
    ..Scenario::QUICK
};

pub(in super::super) const WITHOUT_DESCRIPTORS: Scenario = Scenario {
    name: "apiserver-without-descriptors",
    description: "One apiserver runs out of file descriptors for a while: its kernel completes new connections that the process \
                  never accepts, and established ones are served. New connections use other apiservers, and HTTP/2 \
                  connections are moved. A node that still receives data from the apiserver resets no `exec`.",
    plan: |setup| {
        let mut cluster = setup.cluster_with_exchanges(&[2, 3, 5]);
        // A load balancer could send any new connection to it.
        cluster.balancer = None;
        cluster.execs = 2;
        let of = named(setup.control_plane(&cluster, "who"));
        let at = setup.moment("when", 12_000, 15_000);
        let lasts = setup.moment("for how long", 15_000, 30_000);
        Plan::new(cluster, 65_000).fault(
            at,
            lasts,
            Fault::Apiserver {
                of,
                mode: Mode::NoDescriptors,
            },
        )
    },
    expect: |run| {
        let fault = run.step(0);
        run.no_failures()
            .brief_delay(2_000, 5_000, &fault)
            .leases_renewed_within(15_000);
        run.ready_everywhere(&fault.endpoints, fault.to + 5_000);
    },
    ..Scenario::QUICK
};

/// Ranges of the delay of `/readyz`, in ms.
const LATE: &[Mode] = &[
    Mode::LateReadyz(300, 4_000),
    Mode::LateReadyz(1_300, 1_300),
    Mode::LateReadyz(60_000, 60_000),
];

pub(in super::super) const LATE_READYZ: Scenario = Scenario {
    name: "readyz-late",
    description: "One apiserver, or each of them, answers `/readyz` late: after a different time each time, sometimes with 500, \
                  or after a minute. All other requests are served as usual, so no connection is reset, fails or waits.",
    plan: |setup| {
        let cluster = setup.cluster_with_exchanges(&[2, 3, 5]);
        let of = setup.one_or_all_control_planes(&cluster);
        let mode = setup.draw.choose("how late", LATE);
        let at = setup.moment("when", 12_000, 15_000);
        let lasts = setup.moment("for how long", 20_000, 35_000);
        Plan::new(cluster, 70_000).fault(at, lasts, Fault::Apiserver { of, mode })
    },
    expect: |run| {
        let fault = run.step(0);
        run.no_failures()
            .no_resets(..)
            .exchanges_complete(..)
            .leases_renewed_within(15_000);
        run.no_delay(fault.from, fault.from..)
            .ready_everywhere(&fault.endpoints, fault.to + 5_000);
    },
    ..Scenario::QUICK
};

pub(in super::super) const ETCD_WITHOUT_QUORUM: Scenario = Scenario {
    name: "etcd-loses-quorum",
    description: "etcd has lost its quorum, so every apiserver answers `/readyz` with 500. They still serve what they can: no \
                  client is refused, waits, or loses its connection.",
    plan: |setup| {
        let mut cluster = setup.cluster(&[1, 3, 5]);
        cluster.balancer = setup.draw.chance("there is a balancer", 0.5).then_some(0);
        let at = setup.moment("when", 12_000, 15_000);
        let lasts = setup.moment("for how long", 15_000, 30_000);
        Plan::new(cluster, 60_000).fault(
            at,
            lasts,
            Fault::Apiserver {
                of: named("cp-*"),
                mode: Mode::NotReady,
            },
        )
    },
    expect: |run| {
        let fault = run.step(0);
        run.no_failures()
            .no_resets(..)
            .leases_renewed_within(15_000)
            .no_delay(fault.from, fault.from..);
    },
    ..Scenario::QUICK
};

pub(in super::super) const ETCD_FROZEN: Scenario = Scenario {
    name: "etcd-frozen",
    description: "etcd does not answer for 25 s. Every apiserver answers `/readyz` with 500, and only after a while. Requests \
                  that need etcd wait until it continues, and watches have no events. No connection is reset that would have \
                  been answered.",
    plan: |setup| {
        let cluster = setup.cluster_with_exchanges(&[1, 3, 5]);
        let at = setup.moment("when", 12_000, 15_000);
        Plan::new(cluster, 65_000).fault(
            at,
            25_000,
            Fault::Apiserver {
                of: named("cp-*"),
                mode: Mode::EtcdFrozen,
            },
        )
    },
    expect: |run| {
        let fault = run.step(0);
        run.no_failures()
            .no_resets(..)
            .exchanges_complete(..)
            .no_delay(fault.from, fault.from..);
        run.leases_renewed_within(fault.to - fault.from + 12_000)
            .ready_everywhere(&fault.endpoints, fault.to + 5_000);
    },
    ..Scenario::QUICK
};

/// Additional wait for a dial that times out once and is repeated, in ms.
const SECOND_DIAL: Ms = 3_000;

pub(in super::super) const ONLY_ONE_FAILS_CHECKS: Scenario = Scenario {
    name: "only-apiserver-fails-checks",
    description: "The only apiserver is so loaded that its health checks time out or return 429 (as in k3s issue 10240). There \
                  is no other, so no client is rejected or loses its connection; requests take longer.",
    plan: |setup| {
        let cluster = setup.cluster(&[1]);
        let mode = setup.draw.choose(
            "how",
            &[
                Mode::Overloaded,
                Mode::Slow(600),
                Mode::Slow(1_200),
                Mode::Slow(2_500),
            ],
        );
        let at = setup.moment("when", 12_000, 15_000);
        let lasts = setup.moment("for how long", 15_000, 30_000);
        Plan::new(cluster, 65_000).fault(
            at,
            lasts,
            Fault::Apiserver {
                of: named("cp-1"),
                mode,
            },
        )
    },
    expect: |run| {
        let slow = run.step(0);
        let Some(Fault::Apiserver { mode, .. }) = run.fault(0) else {
            return;
        };
        run.no_failures()
            .no_resets(..)
            .leases_renewed_within(20_000);
        run.delay_at_most(mode.delay() + SECOND_DIAL, slow.from, slow.from..);
        run.ready_everywhere(&slow.endpoints, slow.to + 5_000);
    },
    ..Scenario::QUICK
};
