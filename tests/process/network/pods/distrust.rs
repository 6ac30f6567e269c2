//! The root service trusts neither the agent nor pods.

use std::io::Write as _;
use std::os::unix::net::UnixStream;

use lab::fault::Fault;
use lab::machine::USER;
use lab::process::command;
use serde_json::json;

use super::node::*;
use crate::support::fake_agent::FakeAgent;
use crate::support::*;

/// Acts as the agent: tells the root service to reset pods' connections to `from` at once, and to
/// send their new connections to `to`.
fn order(link: &mut UnixStream, from: &str, to: &str) -> Result<()> {
    let evicted = json!({from: {"secs": 0, "nanos": 0}});
    let orders = json!({"avoided": [from], "targets": [to], "evicted": evicted});
    Ok(link.write_all(format!("{}\n", json!({"orders": orders})).as_bytes())?)
}

#[test]
fn the_agent_can_steer_only_to_listed_apiservers_and_reset_rarely() -> Result<()> {
    in_namespace_as_root(async {
        let node = Node::new(Network::Routed).await?;
        node.add_pod("cni-1", 1)?;
        let (network, pod) = (node.network, node.client(Some("cni-1"))?);
        // Start a fourth apiserver (index 3) with a valid certificate, which the root service's
        // list of apiservers does not contain.
        shell("ip -n servers address add 10.0.1.13 dev node")?;
        let cluster_ip = network.cluster_ip().ip();
        let _unlisted = start_apiserver(&node.env, 3, network.apiserver(3), cluster_ip).await?;
        let addresses = [0, 1, 2, 3].map(|index| network.apiserver(index).to_string());
        let mut service = node.start_service(command(&node.env.prismesh)).await?;
        let watcher = start_watch(&pod).await?;

        for (user, target) in [(USER + 1, 1), (USER, 3)] {
            let mut link = FakeAgent::listen(&node.env, user)?.accept().await?;
            // The write may fail, because the root service closes the socket if the fake agent runs
            // as the wrong user.
            let _ = order(&mut link, &addresses[0], &addresses[target]);
            sleep(secs(2)).await;
            ensure!(
                watcher.is_undisturbed() && tables_of("cni-1")?.is_empty(),
                "{user}, {target}"
            );
        }
        let agent = FakeAgent::listen(&node.env, USER)?;
        for garbage in [&b"{\"orders\": 1}\n"[..], &[b'['; 100_000], b"\xff\n"] {
            let _ = agent.accept().await?.write_all(garbage);
        }

        let mut link = agent.accept().await?;
        for round in 0..12 {
            let (from, to) = (round % 3, (round + 1) % 3);
            order(&mut link, &addresses[from], &addresses[to])?;
            sleep(secs(1)).await;
        }
        let resets = watcher.streams().len() - 1;
        ensure!((1..=6).contains(&resets), "{resets} resets");

        // An agent that keeps changing where pods should go must not flood the root service's log.
        let changes = || service.output().matches("steering pods").count();
        let (began, before) = (Instant::now(), changes());
        for round in 0..500 {
            order(
                &mut link,
                &addresses[round % 3],
                &addresses[(round + 1) % 3],
            )?;
            sleep(millis(2)).await;
        }
        let count = changes() - before;
        let limit = 2.0 + began.elapsed().as_secs_f64();
        ensure!(count as f64 <= limit, "{count} changes");

        // A flood of messages leaves the service time for its other work.
        let (before, began) = (lab::procfs::cpu(service.pid())?, Instant::now());
        let orders = json!({"orders": {"avoided": [], "targets": [], "evicted": {}}});
        let burst = format!("{orders}\n").repeat(100);
        link.set_write_timeout(Some(millis(100)))?;
        let mut position = 0;
        while began.elapsed() < secs(3) {
            position += link.write(&burst.as_bytes()[position..]).unwrap_or(0);
            position %= burst.len();
        }
        let cpu = lab::procfs::cpu(service.pid())? - before;
        ensure!(cpu < began.elapsed() / 4, "{cpu:?}");
        service.check_running()
    })
}

/// Runs prismesh with the group and the capabilities that the chart gives the root service with the
/// value `pods`. `changes` adds or removes capabilities, as in `,-net_raw`.
fn as_in_chart(node: &Node, changes: &str) -> Result<std::process::Command> {
    let chart = include_str!("../../../../docs/deploy/chart/templates/agents.yaml");
    let (_, rest) = chart.split_once("add: [").context("no capabilities")?;
    let (list, _) = rest.split_once(']').context("no end of the list")?;
    let mut capabilities = "-all".to_owned();
    for name in list
        .split([' ', ',', '{'])
        .filter(|word| word.contains('_'))
    {
        capabilities += &format!(",+{}", name.to_lowercase());
    }
    let mut limited = command("setpriv");
    limited
        .args(["--regid", &USER.to_string()])
        .args(["--clear-groups", "--pdeathsig=KILL"])
        .arg(format!("--bounding-set={capabilities}{changes}"))
        .arg(node.env.path("prismesh"));
    Ok(limited)
}

#[test]
fn a_pod_with_its_own_users_is_steered_only_if_its_rules_are_known() -> Result<()> {
    const LEGACY_TABLES: &str = "/proc/net/ip_tables_names";
    in_namespace_as_root(async {
        let mut node = Node::new(Network::Routed).await?;
        // As with `hostUsers: false`, the pod's files in /proc/net belong to another user than root.
        let owner = (USER + 1).to_string();
        let mut sandbox = command("setpriv");
        sandbox
            .args(["--reuid", &owner, "--regid", &owner])
            .args(["--clear-groups", "unshare", "--map-root-user"])
            .args(["unshare", "--net", "sh", "-c", "echo ready; exec sleep 300"]);
        let sandbox = Process::start("sandbox", node.env.dir(), sandbox)?;
        let is_ready = async || sandbox.output().contains("ready");
        wait_until("the sandbox runs", TIMEOUT, is_ready).await?;
        let attach = format!("ip netns attach cni-1 {}", sandbox.pid());
        let script = node.script_for_pod("cni-1", 1);
        shell(&script.replace("ip netns add cni-1", &attach))?;
        let pod = node.client(Some("cni-1"))?;

        let mut service = node.start_service(as_in_chart(&node, "")?).await?;
        let agent = node.start_agent().await?;
        node.set_fault(0, Fault::SlowReadyz(secs(60)), true)?;
        wait_until_steered(&pod, true).await?;

        // A kernel without the module ip_tables has no such file, and no such rules.
        if std::fs::exists(LEGACY_TABLES)? {
            service.kill();
            let blind = as_in_chart(&node, ",-dac_read_search")?;
            let _service = node.start_service(blind).await?;
            let is_named = async || agent.check_note("ip_tables_names").await.is_ok();
            wait_until("the verdict names the file", START_TIMEOUT, is_named).await?;
            ensure!(!is_steered(&pod).await);
        }
        Ok(())
    })
}

#[test]
fn with_the_privileges_of_the_chart_the_service_reaches_each_new_agent() -> Result<()> {
    in_namespace_as_root(async {
        let node = Node::new(Network::Routed).await?;
        shell(&format!(
            "chmod 700 {}",
            node.env.path("agent-state").display()
        ))?;
        let _service = node.start_service(as_in_chart(&node, "")?).await?;
        for _ in 0..2 {
            let mut agent = node.start_agent().await?;
            agent.wait_for_verdict("protected", "").await?;
            agent.process.kill();
        }
        Ok(())
    })
}

#[test]
fn a_pod_that_fights_its_steering_delays_no_other_pod() -> Result<()> {
    in_namespace_as_root(async {
        let mut node = Node::new(Network::Routed).await?;
        for (host, name) in (1..).zip(["cni-a", "cni-b", "cni-c"]) {
            node.add_pod(name, host)?;
        }
        let (service, agent) = node.protect().await?;
        let has_visited = async || {
            agent
                .status()
                .await
                .is_ok_and(|status| status["pods"]["untouched"] == 3)
        };
        wait_until("the pods are found", START_TIMEOUT, has_visited).await?;
        // Two hostile pods: `cni-a` has its own table with the name that prismesh uses, and `cni-b`
        // has 5,000 chains and drops all incoming packets. The chains are added in batches, because
        // in a user namespace one netlink message cannot hold them all.
        shell(
            "ip netns exec cni-a nft 'table ip prismesh-pods { set steered { type mark; }; }'
            ip netns exec cni-b nft add table ip many
            seq -f 'add chain ip many c%g;' 5000 | xargs -L 1000 ip netns exec cni-b nft
            ip netns exec cni-b nft 'table ip mute { chain input { type filter hook input priority 0; policy drop; }; }'",
        )?;
        let watcher = start_watch(&node.client(Some("cni-c"))?).await?;
        let began = Instant::now();
        node.set_fault(0, Fault::EtcdLost, true)?;
        check_has_left(&watcher, began)
            .await
            .with_context(|| service.output())?;
        agent
            .wait_for_verdict("protected", "such as the pod 10.0.2.1")
            .await
    })
}

/// Runs prismesh with only the capabilities that the service's unit has with `--pods`.
fn as_in_unit(node: &Node) -> Result<std::process::Command> {
    let mut capabilities = "-all".to_owned();
    for unit in [
        include_str!("../../../../docs/deploy/systemd/prismesh-root.service"),
        include_str!("../../../../docs/deploy/systemd/pods.conf"),
    ] {
        for name in unit
            .split([' ', '=', '\n'])
            .filter_map(|word| word.strip_prefix("CAP_"))
        {
            capabilities += &format!(",+{}", name.to_lowercase());
        }
    }
    ensure!(!capabilities.contains("ptrace"), "{capabilities}");
    let mut limited = command("setpriv");
    limited
        .args(["--bounding-set", &capabilities])
        .arg(&node.env.prismesh);
    Ok(limited)
}

#[test]
fn pods_are_steered_without_ptrace_and_beside_a_flood_of_sockets() -> Result<()> {
    in_namespace_as_root(async {
        let mut node = Node::new(Network::Routed).await?;
        node.add_pod("cni-1", 1)?;
        // The certificates cover this address.
        let balancer = std::net::SocketAddr::new(node.network.cluster_ip().ip(), 6443);
        node.settings = node.settings.flag("--redirect", balancer.to_string());
        shell(&format!(
            "ip -n servers route add blackhole {}; prlimit --pid {} --nofile=16384:",
            balancer.ip(),
            std::process::id()
        ))?;
        let mut flood = Vec::new();
        for _ in 0..14_000 {
            let kind = socket2::Type::STREAM.nonblocking();
            let socket = socket2::Socket::new(socket2::Domain::IPV4, kind, None)?;
            let _in_progress = socket.connect(&balancer.into());
            flood.push(socket);
        }
        let service = node.start_service(as_in_unit(&node)?).await?;
        let agent = node.start_agent().await?;
        // Not the verdict's reason, which is soon the warning that the load balancer is down.
        let covers_pods = async || {
            let status = agent.status().await.unwrap_or_default();
            status["verdict"]["covered"].to_string().contains("pods")
        };
        agent
            .wait_until("pods are covered", START_TIMEOUT, covers_pods)
            .await?;
        agent.wait_for_verdict("protected", "").await?;
        let watcher = start_watch(&node.client(Some("cni-1"))?).await?;
        let began = Instant::now();
        node.set_fault(0, Fault::EtcdLost, true)?;
        check_has_left(&watcher, began).await?;

        // The root service's main thread redirects the pods, and must leave the scan of all sockets
        // to other threads. Otherwise a larger flood would delay the failover.
        let process = procfs::process::Process::new(service.pid().try_into()?)?;
        let [steering, all] = [process.task_main_thread()?.stat()?, process.stat()?]
            .map(|stat| stat.utime + stat.stime);
        ensure!(2 * steering < all, "{steering} of {all} ticks");
        Ok(())
    })
}
