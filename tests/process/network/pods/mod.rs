//! While an apiserver fails, the root service resets pods' connections to it, and *steers* their
//! new connections to another apiserver by DNAT. At other times it leaves pods alone.

use std::net::SocketAddr;

use lab::fault::Fault;
use lab::process::command;
use lab::procfs;
use lab::quota::Quota;
use lab::starvation::Starvation;

use self::node::*;
use crate::support::*;

mod counts;
mod distrust;
mod node;
mod stale_service;

const POD: &str = "cni-1";

/// Checks that the watches of a pod and of the node fail over from the first apiserver. `begin` starts
/// the fault, and its value is kept until the end.
async fn check_fault<T>(
    network: Network,
    begin: impl FnOnce(&mut Node) -> Result<T>,
) -> Result<()> {
    let mut node = Node::new(network).await?;
    node.add_pod(POD, 1)?;
    node.add_pod("vpn", 2)?;
    let (service, agent) = node.protect().await?;
    let (pod, host) = (node.client(Some(POD))?, node.client(None)?);
    let moving = [start_watch(&pod).await?, start_watch(&host).await?];
    // These watches must not be reset: one from a network namespace that belongs to no pod, and two
    // that dial the failing apiserver by its own address, as a monitoring tool would.
    let first = network.apiserver(0);
    let staying = [
        start_watch(&node.client(Some("vpn"))?).await?,
        start_watch(&pod.with_addr(first)).await?,
        start_watch(&host.with_addr(first)).await?,
    ];

    let began = Instant::now();
    let _fault = begin(&mut node)?;
    for watcher in &moving {
        let left = check_has_left(watcher, began).await;
        left.with_context(|| service.output() + &agent.log())?;
    }
    ensure!(staying.iter().all(|watcher| watcher.streams().len() == 1));
    ensure!(tables_of("vpn")?.is_empty());

    node.add_pod("cni-new", 3)?;
    wait_until_steered(&node.client(Some("cni-new"))?, true).await?;
    let is_counted = async || agent.metric("prismesh_pod_resets_total").await.ok() >= Some(2.0);
    wait_until("the resets are counted", START_TIMEOUT, is_counted).await?;
    let is_logged = async || service.output().contains("steering pods");
    wait_until("the steering is logged", TIMEOUT, is_logged).await?;
    Ok(())
}

#[test]
fn a_pod_leaves_an_apiserver_that_hangs() -> Result<()> {
    in_namespace_as_root(check_fault(Network::Routed, |node| {
        node.apiservers[0].suspend()
    }))
}

#[test]
fn a_pod_behind_a_bridge_leaves_an_apiserver_without_etcd() -> Result<()> {
    in_namespace_as_root(check_fault(Network::Bridge, |node| {
        node.set_fault(0, Fault::EtcdLost, true)
    }))
}

#[test]
fn a_pod_is_reset_although_conntrack_does_not_translate() -> Result<()> {
    // In a user namespace, the kernel refuses rules that rewrite packets.
    if Need::Root.is_missing() {
        return Ok(());
    }
    in_namespace_as_root(check_fault(Network::Untracked, |node| {
        node.apiservers[0].suspend()
    }))
}

#[test]
fn a_pod_leaves_a_machine_without_power() -> Result<()> {
    in_namespace_as_root(check_fault(Network::Routed, |node| node.cut_power()))
}

#[test]
fn a_pod_with_ipv6_leaves_an_apiserver_that_hangs() -> Result<()> {
    in_namespace_as_root(check_fault(Network::RoutedIpv6, |node| {
        node.apiservers[0].suspend()
    }))
}

#[test]
#[ignore = "needs spare CPU: .ci/run bounds"]
fn with_headroom_a_pod_leaves_a_starved_apiserver() -> Result<()> {
    in_namespace_as_root(check_fault(Network::Routed, |node| {
        Starvation::start(&node.apiservers[0], millis(5), millis(1_500))
    }))
}

/// A client in the host's network must not fail over from its own node's apiserver. kube-vip as a
/// DaemonSet is such a client, and must lose its lease so that the VIP moves.
#[test]
fn the_host_network_sees_a_hang_of_its_own_apiserver() -> Result<()> {
    in_namespace_as_root(async {
        let mut node = Node::new(Network::Routed).await?;
        let own = node.network.apiserver(0).to_string();
        node.settings = node
            .settings
            .flag("--apiserver", &own)
            .flag("--local-apiserver", &own);
        node.add_pod(POD, 1)?;
        let _running = node.protect().await?;
        let (pod, host) = (node.client(Some(POD))?, node.client(None)?);
        let (moving, staying) = (start_watch(&pod).await?, start_watch(&host).await?);

        let began = Instant::now();
        node.apiservers[0].suspend()?;
        check_has_left(&moving, began).await?;
        ensure!(!is_steered(&host).await, "the host network is steered");
        ensure!(staying.streams().len() == 1, "{:?}", staying.streams());
        Ok(())
    })
}

/// In IPVS mode, the node has the ClusterIP, and chooses it as the source of its own connections.
#[test]
fn the_node_is_steered_although_it_has_the_cluster_ip() -> Result<()> {
    in_namespace_as_root(async {
        let mut node = Node::new(Network::Routed).await?;
        let cluster_ip = node.network.cluster_ip().ip();
        shell(&format!(
            "ip address add {cluster_ip} dev lo
            ip -n servers route add blackhole {cluster_ip}"
        ))?;
        let _running = node.protect().await?;
        node.set_fault(0, Fault::PortClosed, true)?;
        wait_until_steered(&node.client(None)?, true).await?;

        // The root service must renew the steering without nftables transactions, because each
        // would make kube-proxy's `iptables-restore` start over. A late probe may change the target
        // apiserver and cause one transaction, so any 5 s without a transaction are enough.
        let is_quiet =
            async || shell("timeout 5 nft monitor || true").is_ok_and(|all| all.is_empty());
        wait_until("5 s pass without a transaction", TIMEOUT, is_quiet).await?;
        wait_until_steered(&node.client(None)?, true).await?;

        let saved = node.env.path("ruleset");
        let saved = saved.display();
        shell(&format!("nft list ruleset >{saved}; grep prismesh-pods {saved}; nft flush ruleset; nft -f {saved}")).map(drop)
    })
}

#[test]
fn a_pause_a_shutdown_and_a_stall_of_all_etcd_cut_nothing() -> Result<()> {
    in_namespace_as_root(async {
        let mut node = Node::new(Network::Routed).await?;
        node.add_pod(POD, 1)?;
        let (_service, agent) = node.protect().await?;
        let pod = node.client(Some(POD))?;
        let watcher = start_watch(&pod).await?;
        let is_untouched = async || tables_of(POD).is_ok_and(|tables| tables.is_empty());

        // A pause of up to 3 s must reset nothing. A busy machine lengthens the pause, so use the
        // full 3 s only in a strict run (`PRISMESH_BOUNDS=strict`).
        let (first, began) = (node.network.apiserver(0), Instant::now());
        node.apiservers[0].suspend()?;
        sleep(if is_strict() { secs(3) } else { secs(2) }).await;
        node.apiservers[0].resume()?;
        pod.with_addr(first).get(TIMEOUT).await?;
        if !was_in_time(began.elapsed(), secs(3)) {
            return Ok(());
        }
        wait_until_steered(&pod, false).await?;

        node.set_fault(0, Fault::PortClosed, true)?;
        wait_until_steered(&pod, true).await?;
        sleep(secs(6)).await;
        node.set_fault(0, Fault::PortClosed, false)?;
        wait_until_steered(&pod, false).await?;

        for begins in [true, false] {
            (0..3).try_for_each(|index| node.set_fault(index, Fault::EtcdLost, begins))?;
            sleep(secs(if begins { 9 } else { 0 })).await;
        }
        agent.wait_for_state(first, "ready", START_TIMEOUT).await?;
        wait_until("the table is removed", START_TIMEOUT, is_untouched).await?;
        ensure!(watcher.is_undisturbed(), "{:?}", watcher.streams());
        Ok(())
    })
}

#[test]
fn steering_ends_with_either_process_and_its_connections_last() -> Result<()> {
    in_namespace_as_root(async {
        let mut node = Node::new(Network::Routed).await?;
        node.add_pod(POD, 1)?;
        let (mut service, mut agent) = node.protect().await?;
        let pod = node.client(Some(POD))?;
        // The apiserver is not ready, and answers all requests.
        node.set_fault(0, Fault::SlowReadyz(secs(60)), true)?;
        wait_until_steered(&pod, true).await?;
        let watcher = start_watch_anywhere(&pod).await?;

        for process in [&mut agent.process, &mut service] {
            process.suspend()?;
            let took = wait_until_steered(&pod, false).await?;
            ensure!(took < allowed(secs(4)), "{took:?}");
            process.resume()?;
            wait_until_steered(&pod, true).await?;
        }
        service.kill();
        wait_until_steered(&pod, false).await?;
        let _service = node.start_service(command(&node.env.prismesh)).await?;
        wait_until_steered(&pod, true).await?;
        agent.process.kill();
        wait_until_steered(&pod, false).await?;

        let lines = watcher.current().context("the watch has ended")?.lines;
        let goes_on = async || watcher.current().is_some_and(|now| now.lines > lines + 5);
        wait_until("the watch goes on", TIMEOUT, goes_on).await?;
        ensure!(watcher.is_undisturbed());
        Ok(())
    })
}

/// Network policies must allow and deny the same pods during a fault. As with Calico, the test's
/// policies filter a pod's packets on the node, after kube-proxy has translated the ClusterIP.
#[test]
fn each_policy_keeps_its_verdict_during_a_fault() -> Result<()> {
    in_namespace_as_root(async {
        let mut node = Node::new(Network::Routed).await?;
        #[rustfmt::skip]
        let policies = [
            // Each row has a firewall rule, whether the pod can reach the API under it, and whether
            // the pod may fail over to another apiserver.
            ("drop", false, false),
            ("ip daddr 10.0.0.0/8 reject", false, false),
            ("ip daddr != 10.0.1.10-10.0.1.12 drop", true, true),
            ("ip daddr != { 10.0.1.10, 10.0.1.12 } drop", true, true),
            ("ct original ip daddr != 10.0.96.1 drop", true, false),
        ];
        shell(
            "nft 'table ip policies { chain forward { type filter hook forward priority 0; }; }'",
        )?;
        let mut pods = Vec::new();
        for (host, (rule, is_allowed, may_move)) in (1..).zip(policies) {
            let name = format!("cni-{host}");
            node.add_pod(&name, host)?;
            shell(&format!(
                "nft 'add rule ip policies forward iifname pod{host} {rule}'"
            ))?;
            pods.push((node.client(Some(&name))?, rule, is_allowed, may_move));
        }
        let _running = node.protect().await?;
        let mut watchers = Vec::new();
        for (client, rule, is_allowed, may_move) in &pods {
            if *is_allowed {
                watchers.push((start_watch(client).await?, *may_move));
            } else {
                ensure!(server_of(client).await.is_none(), "{rule}");
            }
        }

        let began = Instant::now();
        node.set_fault(0, Fault::EtcdLost, true)?;
        for (watcher, _) in watchers.iter().filter(|(_, may_move)| *may_move) {
            check_has_left(watcher, began).await?;
        }
        for (client, rule, is_allowed, may_move) in &pods {
            if *is_allowed {
                wait_until_steered(client, *may_move).await.context(*rule)?;
            } else {
                ensure!(server_of(client).await.is_none(), "{rule}");
            }
        }
        ensure!(
            watchers
                .iter()
                .all(|(watcher, may_move)| *may_move || watcher.is_undisturbed())
        );
        Ok(())
    })
}

#[test]
fn pods_that_cannot_be_covered_are_named_and_left_alone() -> Result<()> {
    in_namespace_as_root(async {
        let mut node = Node::new(Network::Routed).await?;
        for (host, name) in (1..).zip([POD, "cni-gvisor", "cni-kata", "cni-mesh"]) {
            node.add_pod(name, host)?;
        }
        // CRI-O also mounts the node's own network namespace among those of the pods. The root
        // service must not mistake it for a pod, or kube-proxy's rules in it for a service mesh.
        shell("ip netns attach 01234567-89ab-cdef-0123-456789abcdef $$")?;
        let (_service, agent) = node.protect().await?;
        shell(
            "ip -n cni-gvisor address flush dev eth0
            ip -n cni-kata link add tap0_kata type veth peer other
            ip netns exec cni-mesh nft 'table inet mesh { chain output { type nat hook output priority -100; }; }'",
        )?;
        let mesh = node.client(Some("cni-mesh"))?;
        let watcher = start_watch(&mesh).await?;
        let moving = start_watch(&node.client(Some(POD))?).await?;

        let began = Instant::now();
        node.set_fault(0, Fault::EtcdLost, true)?;
        check_has_left(&moving, began).await?;
        agent.wait_for_note("as under gVisor").await?;
        let has_counts = async || {
            let status = agent.run_subcommand("status");
            status.is_ok_and(|text| text.contains("4 found, 1 steered now, 3 not covered"))
        };
        wait_until("status counts the pods", START_TIMEOUT, has_counts).await?;
        ensure!(watcher.is_undisturbed() && !is_steered(&mesh).await);
        ensure!(tables_of("cni-gvisor")?.is_empty() && tables_of("cni-kata")?.is_empty());
        Ok(())
    })
}

#[test]
fn pods_that_dial_the_load_balancer_are_named_and_still_steered() -> Result<()> {
    in_namespace_as_root(async {
        let mut node = Node::new(Network::Routed).await?;
        // The certificates cover this address.
        let balancer = SocketAddr::new(node.network.cluster_ip().ip(), 6443);
        node.settings = node.settings.flag("--redirect", balancer.to_string());
        shell(&format!(
            "ip -n servers address add {} dev lo",
            balancer.ip()
        ))?;
        let _balancer = start_apiserver(&node.env, 3, balancer, balancer.ip()).await?;
        let mut direct = Vec::new();
        for (host, name) in (1..).zip([POD, "cni-2"]) {
            node.add_pod(name, host)?;
            let client = node.client(Some(name))?.with_addr(balancer);
            direct.push(start_watch_anywhere(&client).await?);
        }
        node.add_pod("cni-ordinary", 3)?;
        let (_service, agent) = node.protect().await?;
        let moving = start_watch(&node.client(Some(POD))?).await?;

        let has_text = async |text| {
            let status = agent.run_subcommand("status").unwrap_or_default();
            let words: Vec<_> = status.split_whitespace().collect();
            words.join(" ").contains(text)
        };
        let note = "not covered: the pods at 10.0.2.1, 10.0.2.2 (connected to the load balancer";
        wait_until(note, START_TIMEOUT, async || has_text(note).await).await?;
        ensure!(has_text("2 not covered").await && has_text("verdict protected").await);

        let began = Instant::now();
        node.set_fault(0, Fault::EtcdLost, true)?;
        check_has_left(&moving, began).await?;
        ensure!(direct.iter().all(|watcher| watcher.is_undisturbed()));
        drop(direct);
        let has_ended = async || has_text("0 not covered").await && !has_text("the pods at").await;
        wait_until("the note ends", START_TIMEOUT, has_ended)
            .await
            .map(drop)
    })
}

#[test]
fn without_process_ids_the_verdict_says_that_pods_are_not_steered() -> Result<()> {
    if Need::Root.is_missing() {
        return Ok(());
    }
    in_namespace_as_root(async {
        let mut node = Node::new(Network::Routed).await?;
        node.add_pod(POD, 1)?;
        let (service, agent) = node.protect().await?;
        let quota = Quota::of_no_new_threads(&service)?;
        node.set_fault(0, Fault::SlowReadyz(secs(60)), true)?;
        let problem = "pods are not protected: cannot start a thread";
        let is_reported = async || agent.check_note(problem).await.is_ok();
        wait_until(problem, START_TIMEOUT, is_reported).await?;
        agent.wait_for_verdict("degraded", "thread").await?;

        drop(quota);
        wait_until_steered(&node.client(Some(POD))?, true).await?;
        agent.wait_for_verdict("protected", "").await
    })
}

#[test]
fn pods_that_are_not_found_or_cannot_be_reset_are_named() -> Result<()> {
    in_namespace_as_root(async {
        let node = Node::new(Network::Routed).await?;
        node.add_pod("elsewhere", 1)?;
        let (_service, agent) = node.protect().await?;
        agent.wait_for_note("no pod was found").await?;

        // Translate the ClusterIP outside the node. As with an eBPF data plane, the node's
        // conntrack then does not show which apiserver a pod uses.
        let (cluster_ip, first) = (node.network.cluster_ip().ip(), node.network.apiserver(0));
        shell(&format!(
            "nft flush ruleset
            ip netns exec servers nft 'table ip ebpf {{ chain in {{
                type nat hook prerouting priority -100; ip daddr {cluster_ip} tcp dport 443 dnat to {first}; }}; }}'"
        ))?;
        node.add_pod(POD, 2)?;
        let watcher = start_watch(&node.client(Some(POD))?).await?;
        let warning = "but not reset, such as the pod 10.0.2.2";
        // The root service finds the pod within 10 s, and warns only 10 s later.
        let has_begun = async || agent.check_note(warning).await.is_ok();
        wait_until("the warning begins", 2 * START_TIMEOUT, has_begun).await?;
        agent.wait_for_verdict("protected", warning).await?;

        // The warning must last while the watch is open, and end when it closes. Wait first until
        // the root service has made the two checks that every new pod gets.
        sleep(secs(12)).await;
        agent.check_note(warning).await?;
        drop(watcher);
        let has_ended = async || agent.has_no_note(warning).await;
        let ended = wait_until("the warning ends", 2 * START_TIMEOUT, has_ended).await;
        ended.map(drop)
    })
}

#[test]
fn a_service_that_stops_leaves_only_the_tables_that_are_in_use() -> Result<()> {
    in_namespace_as_root(async {
        let mut node = Node::new(Network::Routed).await?;
        node.add_pod(POD, 1)?;
        node.add_pod("cni-idle", 2)?;
        let (mut service, _agent) = node.protect().await?;
        node.set_fault(0, Fault::PortClosed, true)?;
        let pod = node.client(Some(POD))?;
        wait_until_steered(&pod, true).await?;
        let watcher = start_watch_anywhere(&pod).await?;
        let tables =
            || shell("nft list tables; ip netns exec cni-idle nft list tables").unwrap_or_default();
        wait_until("all are steered", TIMEOUT, async || {
            tables().matches("prismesh").count() == 2
        })
        .await?;

        let began = Instant::now();
        service.terminate()?;
        ensure!(service.wait_for_exit(TIMEOUT).await?.success());
        // At its exit, the root service spends at most a second on removing unused tables. If it
        // took longer, as on a busy machine, some tables may remain.
        if was_in_time(began.elapsed(), secs(1)) {
            ensure!(!tables().contains("prismesh"), "{}", tables());
        }
        ensure!(tables_of(POD)?.contains("prismesh") && watcher.is_undisturbed());
        Ok(())
    })
}

#[test]
fn without_the_right_to_enter_pods_the_node_is_unprotected() -> Result<()> {
    in_namespace_as_root(async {
        let node = Node::new(Network::Routed).await?;
        let mut limited = command("setpriv");
        limited
            .args(["--bounding-set", "-sys_admin"])
            .arg(&node.env.prismesh);
        let _service = node.start_service(limited).await?;
        let agent = node.start_agent().await?;
        agent
            .wait_for_verdict("unprotected", "cannot steer them")
            .await
    })
}

#[test]
#[ignore = "creates 250 namespaces, and measures for two minutes"]
fn of_250_pods_all_are_steered_at_once_and_none_is_kept_alive() -> Result<()> {
    const PODS: u8 = 250;
    in_namespace_as_root(async {
        let mut node = Node::new(Network::Routed).await?;
        let (service, agent) = node.protect().await?;
        let idle_cpu = async || {
            // Wait until the root service is idle: it inspects each new pod twice, and checks
            // connectivity more often just after its start.
            sleep(secs(25)).await;
            let both = || {
                Ok::<_, anyhow::Error>(
                    procfs::cpu(service.pid())? + procfs::cpu(agent.process.pid())?,
                )
            };
            let before = both()?;
            sleep(secs(30)).await;
            Ok::<_, anyhow::Error>(both()? - before)
        };
        let without_pods = idle_cpu().await?;
        for host in 1..=PODS {
            node.add_pod(&format!("cni-{host}"), host)?;
        }
        let ratio = idle_cpu().await?.div_duration_f64(without_pods);
        print_measurement(&format!(
            "{PODS} idle pods multiply the CPU time by {ratio:.2}"
        ));

        let mut watchers = Vec::new();
        for host in 1..=PODS {
            watchers.push(start_watch(&node.client(Some(&format!("cni-{host}")))?).await?);
        }
        let namespaces =
            (1..=PODS).map(|host| std::fs::File::open(format!("/run/netns/cni-{host}")));
        let mut unsteered = namespaces.collect::<Result<Vec<_>, _>>()?;
        let began = Instant::now();
        node.apiservers[0].suspend()?;
        // The agent sends its order as soon as the apiserver is no longer ready.
        let first = [node.network.apiserver(0)];
        let is_ordered = async || {
            let status = lab::status::Status::fetch(agent.admin).await;
            status.is_ok_and(|status| !status.are_ready(&first))
        };
        wait_until("the order", TIMEOUT, is_ordered).await?;
        // conntrack starts in a pod's namespace only when the root service loads its rules there.
        // So a pod that tracks this datagram has the rules.
        let is_tracked = || {
            std::net::UdpSocket::bind("127.0.0.1:0")?.send_to(b"x", "127.0.0.1:9")?;
            std::fs::read_to_string("/proc/thread-self/net/stat/nf_conntrack")
        };
        let is_steered = |pod: &std::fs::File| {
            let counts = lab::netns::enter(pod, is_tracked).ok().and_then(Result::ok);
            counts.is_some_and(|text| {
                text.lines()
                    .nth(1)
                    .is_some_and(|line| !line.starts_with("00000000"))
            })
        };
        let took = wait_until("all pods are steered", TIMEOUT, async || {
            unsteered.retain(|pod| !is_steered(pod));
            unsteered.is_empty()
        })
        .await?;
        print_measurement(&format!(
            "{PODS} pods were steered {took:?} after the order"
        ));
        ensure!(took < allowed(secs(1)), "{took:?}");
        let mut servers = std::collections::BTreeSet::new();
        for watcher in &watchers {
            check_has_left(watcher, began).await?;
            servers.extend(watcher.current().and_then(|stream| stream.server));
        }
        ensure!(servers.len() == 2, "{servers:?}");

        // The link to a pod vanishes with its namespace.
        drop(watchers);
        shell("for pod in /run/netns/cni-*; do ip netns delete ${pod##*/}; done")?;
        let are_gone = async || shell("ip link").is_ok_and(|links| !links.contains("pod"));
        wait_until("the namespaces are gone", START_TIMEOUT, are_gone)
            .await
            .map(drop)
    })
}
