//! One of several apiservers fails completely for a while: clients use the others, and return when
//! it is back.

use crate::sim::judge::expectations::NO_DELAY;
use crate::sim::model::state::Mode;
use crate::sim::plan::setup::Setup;
use crate::sim::plan::{Cluster, Fault, Plan, named};
use crate::sim::scenario::Scenario;

pub(super) mod degraded;
pub(super) mod established;

/// One of several apiservers behaves like this for 8 to 20 s.
fn one_of_several(setup: &Setup, mode: Mode) -> Plan {
    let cluster = setup.cluster(&[2, 3, 5]);
    let of = named(setup.control_plane(&cluster, "who"));
    let at = setup.moment("when", 12_000, 15_000);
    let lasts = setup.moment("for how long", 8_000, 20_000);
    Plan::new(cluster, 60_000).fault(at, lasts, Fault::Apiserver { of, mode })
}

pub(super) const CRASHES: Scenario = Scenario {
    name: "apiserver-crashes",
    description: "The process of one apiserver dies, its kernel refuses connections, and later it is started again.",
    plan: |setup| one_of_several(setup, Mode::Refusing),
    expect: |run| {
        let crash = run.step(0);
        run.no_failures().no_delay(crash.from, crash.from..);
        run.others_leave_within(500, &crash)
            .ready_everywhere(&crash.endpoints, crash.to + 5_000);
    },
    ..Scenario::QUICK
};

pub(super) const DROPS: Scenario = Scenario {
    name: "apiserver-drops",
    description: "Packets to the port of one apiserver are dropped, as by a new firewall rule, while its machine and its agent \
                  work. Later they pass again.",
    plan: |setup| one_of_several(setup, Mode::Dropping),
    expect: |run| {
        let fault = run.step(0);
        run.no_failures()
            .brief_delay(300, 2_000, &fault)
            .others_leave_within(6_000, &fault);
        run.ready_everywhere(&fault.endpoints, fault.to + 5_000);
    },
    ..Scenario::QUICK
};

pub(super) const LOSES_ITS_MACHINE: Scenario = Scenario {
    name: "apiserver-loses-its-machine",
    description: "The machine of a control plane loses power, with its agent and its apiserver, and nothing announces it. Later \
                  it boots again.",
    plan: |setup| {
        let cluster = setup.cluster(&[2, 3, 5]);
        let of = named(setup.control_plane(&cluster, "who"));
        let at = setup.moment("when", 12_000, 15_000);
        let lasts = setup.moment("for how long", 10_000, 20_000);
        Plan::new(cluster, 60_000).fault(at, lasts, Fault::Machine { of })
    },
    expect: |run| {
        let loss = run.step(0);
        run.no_failures()
            .brief_delay(300, 2_000, &loss)
            .others_leave_within(6_000, &loss);
        run.ready_everywhere(&loss.endpoints, loss.to + 5_000);
    },
    ..Scenario::QUICK
};

pub(super) const HANGS: Scenario = Scenario {
    name: "apiserver-hangs",
    description: "One apiserver hangs: its kernel accepts connections, and the process does not answer. Later it continues.",
    plan: |setup| one_of_several(setup, Mode::Hung),
    expect: |run| {
        let fault = run.step(0);
        run.no_failures().brief_delay(2_000, 5_000, &fault);
        if fault.to > fault.from + 10_000 {
            run.others_leave_within(10_000, &fault);
        }
        run.ready_everywhere(&fault.endpoints, fault.to + 5_000);
    },
    ..Scenario::QUICK
};

pub(super) const HANGS_FOR_A_MINUTE: Scenario = Scenario {
    name: "apiserver-hangs-for-a-minute",
    description: "One apiserver hangs for a minute. A kubelet connected to it would notice after 45 s by itself, when its node \
                  is already NotReady. prismesh resets its connection earlier, and it renews its lease at another apiserver.",
    plan: |setup| {
        let cluster = setup.cluster(&[2, 3]);
        let of = named(setup.control_plane(&cluster, "who"));
        let at = setup.moment("when", 12_000, 15_000);
        Plan::new(cluster, 85_000).fault(
            at,
            60_000,
            Fault::Apiserver {
                of,
                mode: Mode::Hung,
            },
        )
    },
    expect: |run| {
        let fault = run.step(0);
        run.no_failures()
            .brief_delay(2_000, 5_000, &fault)
            .others_leave_within(10_000, &fault);
        // One renewal, the time-out of the next one, and the time until the reset.
        run.leases_renewed_within(30_000)
            .ready_everywhere(&fault.endpoints, fault.to + 5_000);
    },
    ..Scenario::QUICK
};

/// An apiserver closes its port this long after it was told to stop.
pub(super) const CLOSES_AFTER: u64 = 5_000;

pub(super) const DRAINS: Scenario = Scenario {
    name: "apiserver-drains",
    description: "One apiserver is told to stop: for 5 s it serves and reports that it is not ready, then it closes its \
                  connections and ends. Later it is started again.",
    plan: |setup| {
        let cluster = setup.cluster(&[2, 3, 5]);
        let of = named(setup.control_plane(&cluster, "who"));
        let at = setup.moment("when", 12_000, 15_000);
        let lasts = setup.moment("for how long", 7_000, 20_000);
        Plan::new(cluster, 60_000).fault(at, lasts, Fault::Drain { of })
    },
    expect: |run| {
        let drain = run.step(0);
        run.no_failures().no_delay(drain.from, drain.from..);
        run.unused(
            &drain.endpoints,
            drain.from + 1_500..drain.from + CLOSES_AFTER,
        );
        run.no_resets(drain.from..drain.from + CLOSES_AFTER);
        run.ready_everywhere(&drain.endpoints, drain.to + 5_000);
    },
    ..Scenario::QUICK
};

pub(super) const CLOSES_ITS_PORT: Scenario = Scenario {
    name: "apiserver-closes-its-port",
    description: "One apiserver that is told to stop closes its port at once. Open watches and requests continue for up to a \
                  minute, until it ends them in an orderly way. They are not reset before that, and new connections use other \
                  apiservers at once.",
    plan: |setup| {
        let cluster = setup.cluster_with_exchanges(&[2, 3, 5]);
        let of = named(setup.control_plane(&cluster, "who"));
        let at = setup.moment("when", 12_000, 15_000);
        let serves_on = setup.moment("for how long", 25_000, 60_000);
        let lasts = serves_on + setup.moment("how long it is gone", 2_000, 6_000);
        Plan::new(cluster, 88_000).fault(at, lasts, Fault::GracefulStop { of, serves_on })
    },
    expect: |run| {
        let stop = run.step(0);
        let Some(Fault::GracefulStop { serves_on, .. }) = run.fault(0) else {
            return;
        };
        let ends = stop.from + serves_on;
        run.no_failures()
            .no_delay(stop.from, stop.from..)
            .leases_renewed_within(15_000);
        run.no_resets(..).exchanges_complete(0..ends);
        // A connection that was opened before may send its ClientHello a moment later.
        run.unused(&stop.endpoints, stop.from + 100..ends);
        run.ready_everywhere(&stop.endpoints, stop.to + 5_000);
    },
    ..Scenario::QUICK
};

/// Duration of a pause, in ms.
const PAUSE: u64 = 600;

pub(super) const PAUSES: Scenario = Scenario {
    name: "apiserver-pauses",
    description: "One apiserver pauses for 600 ms, like a virtual machine that is migrated or a process without memory, and \
                  again some seconds later. No client loses a connection.",
    plan: |setup| {
        let cluster = setup.cluster(&[1, 2, 3, 5]);
        let of = named(setup.control_plane(&cluster, "who"));
        let at = setup.moment("when", 12_000, 15_000);
        let again = at + setup.moment("again after", 5_000, 15_000);
        let pause = || Fault::Apiserver {
            of: of.clone(),
            mode: Mode::Hung,
        };
        Plan::new(cluster, 50_000)
            .fault(at, PAUSE, pause())
            .fault(again, PAUSE, pause())
    },
    expect: |run| {
        let pause = run.step(0);
        run.no_failures()
            .no_resets(..)
            .delay_at_most(PAUSE + 50, pause.from, pause.from..);
    },
    ..Scenario::QUICK
};

pub(super) const FLAPS: Scenario = Scenario {
    name: "apiserver-flaps",
    description: "One apiserver crashes every six seconds and is back three seconds later, like one that is killed repeatedly \
                  for its memory use. New connections do not fail more often than if it stayed down.",
    plan: |setup| {
        let cluster = setup.cluster(&[2, 3, 5]);
        let of = named(setup.control_plane(&cluster, "who"));
        let at = setup.moment("when", 12_000, 15_000);
        Plan::new(cluster, 75_000).fault(at, 36_000, Fault::Flap { of, period: 6_000 })
    },
    expect: |run| {
        let fault = run.step(0);
        run.no_failures()
            .no_delay(fault.from, fault.from..)
            .leases_renewed_within(20_000);
        run.ready_everywhere(&fault.endpoints, fault.to + 10_000);
    },
    ..Scenario::QUICK
};

pub(super) const WITHOUT_TLS: Scenario = Scenario {
    name: "apiserver-answers-without-tls",
    description: "One apiserver restarts behind a program that accepts connections and answers in plain text. Agents recognise \
                  this at once, and use the apiserver again as soon as it answers itself.",
    plan: |setup| one_of_several(setup, Mode::NotTls),
    expect: |run| {
        let fault = run.step(0);
        run.no_failures()
            .no_client_data_to(&fault.endpoints, fault.from + 2_500..fault.to);
        run.ready_everywhere(&fault.endpoints, fault.to + 5_000);
    },
    ..Scenario::QUICK
};

/// Every node has probed a changed endpoint after this time, in ms.
pub(super) const PROBED: u64 = 2_500;

pub(super) const REPLACED: Scenario = Scenario {
    name: "apiserver-replaced-by-something-else",
    description: "Another program answers at the address of one apiserver, with a certificate of another CA or without TLS, \
                  while the agent there still advertises the endpoint. After the first probes no node sends client data to it.",
    plan: |setup| {
        let cluster = setup.cluster(&[2, 3, 5]);
        let of = named(setup.control_plane(&cluster, "whose address"));
        let mode = setup
            .draw
            .choose("does", &[Mode::WrongCertificate, Mode::NotTls]);
        let at = setup.moment("when", 12_000, 15_000);
        let lasts = setup.moment("for how long", 10_000, 25_000);
        Plan::new(cluster, 60_000).fault(at, lasts, Fault::Impostor { of, mode })
    },
    expect: |run| {
        let fault = run.step(0);
        run.no_client_data_to(&fault.endpoints, fault.from + PROBED..fault.to)
            .leases_renewed_within(20_000);
        run.no_failures_in(fault.from + PROBED..);
        run.ready_everywhere(&fault.endpoints, fault.to + 5_000);
    },
    ..Scenario::QUICK
};

pub(super) const LOCAL_HANGS: Scenario = Scenario {
    name: "local-apiserver-hangs",
    description: "The apiserver of a control-plane node hangs. The node's own clients prefer it to all others. They change to \
                  the other control planes, those with open connections too, and return when it continues.",
    plan: |setup| {
        let mut plan = one_of_several(setup, Mode::Hung);
        // The node has many clients, so that every failure is visible.
        plan.cluster.fresh_every = 200;
        plan.steps[0].lasts = Some(setup.moment("for how long", 12_000, 20_000));
        plan
    },
    expect: |run| {
        let hung = run.step(0);
        let (own, local) = (&hung.machines, &hung.endpoints);
        run.no_failures().brief_delay(2_000, 5_000, &hung);
        run.uses_only(own, local, 8_000..hung.from - 100);
        run.uses_none_of(own, local, hung.from + 5_000..hung.to);
        run.leave_within(own, 10_000, &hung);
        run.uses_only(own, local, hung.to + 5_000..);
    },
    ..Scenario::QUICK
};

/// All agents have started and tried each apiserver after this time, in ms.
const TRIED: u64 = 6_000;

pub(super) const ONE_OF_THREE_SERVES: Scenario = Scenario {
    name: "one-of-three-serves",
    description: "From the start one of three apiservers serves, one refuses connections and one never answers, as in a test of \
                  go-loadbalancer. Only the first one is used, and clients do not wait for the others once these have been \
                  probed.",
    plan: |setup| {
        let cluster = Cluster {
            fresh_every: 200,
            ..setup.cluster(&[3])
        };
        let order = setup.draw.sample("who does what", 3, 3);
        let of = |place: usize| named(format!("cp-{}", order[place] + 1));
        let silent = setup
            .draw
            .choose("how it times out", &[Mode::Hung, Mode::Dropping]);
        Plan::new(cluster, 45_000)
            .step(
                0,
                Fault::Apiserver {
                    of: of(0),
                    mode: Mode::Refusing,
                },
            )
            .step(
                0,
                Fault::Apiserver {
                    of: of(1),
                    mode: silent,
                },
            )
    },
    expect: |run| {
        let failed = &run.step(0).endpoints | &run.step(1).endpoints;
        run.no_failures()
            .unused(&failed, ..)
            .no_client_data_to(&failed, TRIED..);
        run.first_byte_within(NO_DELAY, TRIED..);
    },
    ..Scenario::QUICK
};
