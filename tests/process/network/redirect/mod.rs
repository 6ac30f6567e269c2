//! The redirect, with the root service and the kernel's rules.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use std::{fs, io};

use lab::process::{command, output};
use prismesh::internal::protection::CLIENT_WAIT_TIMEOUT;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use self::node::*;
use crate::support::name_server::{Question, Reply};
use crate::support::*;

mod api;
mod firewall;
mod host;
mod local_proxy;
mod local_users;
mod node;
mod passthrough;
mod removal;
mod resets;

#[test]
fn clients_of_the_load_balancer_use_the_agent_only_while_it_works() -> Result<()> {
    in_namespace_as_root(async {
        let mut node = Node::new(LOAD_BALANCER).await?;
        node.write_config()?;
        node.start_service("refusing", 65_532, "is shared")
            .await?
            .kill();
        let mut agent = node.agent.start_ready(&[11]).await?;
        agent.wait_for_note("heartbeats do not arrive").await?;
        let (path, mut older) = connect(LOAD_BALANCER).await?;
        ensure!(path == Path::Direct);

        // conntrack tracks connections only once the rules are loaded. Let the first packet that it
        // sees on the older connection come from the server, as happens on a watch.
        agent.process.suspend()?;
        let service = node.load().await?;
        let mut server = node.server_of(&older)?;
        io::Write::write_all(&mut server, b"e")?;
        timeout(allowed(TIMEOUT), older.read_u8()).await??;
        agent.process.resume()?;
        wait_for_path(LOAD_BALANCER, Path::Agent).await?;
        check_is_reset(older).await?;
        ensure!(connect_from(Some("pod"), LOAD_BALANCER).await?.0 == Path::Direct);

        agent.process.suspend()?;
        let took = wait_for_path(LOAD_BALANCER, Path::Direct).await?;
        ensure!(took < allowed(secs(4)), "{took:?}");
        agent.process.resume()?;
        wait_for_path(LOAD_BALANCER, Path::Agent).await?;

        shell(
            "nft 'table ip firewall { chain input { type filter hook input priority 0; tcp dport 7445 drop; }; }'",
        )?;
        agent.wait_for_note("heartbeats do not arrive").await?;
        wait_for_path(LOAD_BALANCER, Path::Direct).await?;
        ensure!(
            service.output().matches(LOADED).count() == 1,
            "rules that are up to date were loaded again"
        );
        shell("nft flush ruleset")?;
        wait_for_path(LOAD_BALANCER, Path::Agent).await?;

        // Connections that bypassed the agent are normally reset only after a waiting period, the
        // hold-down. This load balancer answers no probe, so the agent cuts that period short.
        agent.process.kill();
        wait_for_path(LOAD_BALANCER, Path::Direct).await?;
        let (_, older) = connect(LOAD_BALANCER).await?;
        let agent = node.agent.start_ready(&[11]).await?;
        wait_for_path(LOAD_BALANCER, Path::Agent).await?;
        check_is_reset(older).await?;

        // Now neither an apiserver nor the load balancer works. The agent keeps the redirect for
        // `CLIENT_WAIT_TIMEOUT`, so that clients can wait out a short outage, and then pauses it.
        node.apiserver.kill();
        let is_paused = async || {
            agent
                .notes()
                .await
                .contains("no apiserver answers the agent directly")
        };
        agent
            .wait_until(
                "the redirect pauses",
                CLIENT_WAIT_TIMEOUT + TIMEOUT,
                is_paused,
            )
            .await?;
        agent.check_no_panic().await
    })
}

#[test]
fn clients_of_a_full_agent_go_to_the_load_balancer() -> Result<()> {
    in_namespace_as_root(async {
        let mut node = Node::new(LOAD_BALANCER).await?;
        node.agent = node.agent.flag("--max-connections", "2");
        node.let_load_balancer_answer_probes()?;
        let _service = node.load().await?;
        let agent = node.agent.start_ready(&[11]).await?;
        agent.wait_for_log(&["is redirected"], TIMEOUT).await?;
        let mut held = Vec::new();
        eventually(async || {
            let (path, stream) = connect(LOAD_BALANCER).await?;
            held.extend((path == Path::Agent).then_some(stream));
            ensure!(held.len() == 2);
            Ok(())
        })
        .await?;
        wait_for_path(LOAD_BALANCER, Path::Direct).await?;
        agent.wait_for_note("max-connections").await.map(drop)
    })
}

#[test]
fn gaining_the_vip_ends_the_redirect_without_a_warning() -> Result<()> {
    in_namespace_as_root(async {
        let node = Node::new(LOAD_BALANCER).await?;
        node.let_load_balancer_answer_probes()?;
        let _service = node.load().await?;
        let agent = node.agent.start_ready(&[11]).await?;
        agent.wait_for_log(&["is redirected"], TIMEOUT).await?;
        let vip = LOAD_BALANCER.parse::<SocketAddr>()?.ip();
        lab::netns::run(&format!("ip address add {vip}/32 dev lo"))?;
        agent.wait_for_log(&["has ended"], TIMEOUT).await?;
        agent.check_logged(0, &["WARN", "redirect"])
    })
}

#[test]
fn an_agent_in_a_crash_loop_leaves_direct_connections_alone() -> Result<()> {
    in_namespace_as_root(async {
        let node = Node::new(LOAD_BALANCER).await?;
        node.let_load_balancer_answer_probes()?;
        let _service = node.load().await?;
        let start = async |name: &str| node.agent.clone().name(name).start_ready(&[11]).await;
        let mut agent = start("first").await?;
        wait_for_path(LOAD_BALANCER, Path::Agent).await?;
        let marker = node.env.path("agent-state/running");
        let is_marked = async || fs::read(&marker).is_ok_and(|text| !text.is_empty());
        wait_until("the start is noted", TIMEOUT, is_marked).await?;
        agent.process.kill();
        wait_for_path(LOAD_BALANCER, Path::Direct).await?;
        let (_, mut direct) = connect(LOAD_BALANCER).await?;
        let mut server = node.server_of(&direct)?;
        for name in ["second", "third"] {
            agent.process.kill();
            agent = start(name).await?;
            agent.wait_for_log(&["a crash"], TIMEOUT).await?;
            direct.write_all(b"more").await?;
            io::Write::write_all(&mut server, b"e")?;
            timeout(allowed(TIMEOUT), direct.read_u8()).await??;
        }

        // On a busy machine, the agent may fail to record its clean shutdown, which then counts as
        // a crash. So try repeatedly.
        let mut stops = 0;
        eventually(async || {
            agent.stop().await?;
            stops += 1;
            agent = start(&format!("after-stop-{stops}")).await?;
            agent.wait_for_log(&["redirected"], TIMEOUT).await?;
            let state = &agent.status().await?["redirects"][0]["state"];
            ensure!(state != "held_down");
            Ok(())
        })
        .await?;
        wait_for_path(LOAD_BALANCER, Path::Agent).await.map(drop)
    })
}

#[test]
fn all_addresses_of_a_name_stay_redirected_while_answers_rotate() -> Result<()> {
    in_namespace_as_root(async {
        let mut node = Node::new("0.0.0.0:6443").await?;
        let host = Arc::new(AtomicU8::new(10));
        let answered = host.clone();
        let answer = move |question: &Question| match answered.load(Relaxed) {
            0 => Reply::NxDomain,
            _ if question.ipv6 => Reply::NoData,
            host => Reply::Addresses(vec![[192, 0, 2, host].into()], 1),
        };
        let _dns = node.redirect_name(answer).await?;
        let mut agent = node.agent.start_ready(&[11]).await?;
        let mut service = node.load().await?;
        let address = |host| format!("192.0.2.{host}:6443");
        // When the name resolves to the next address, the previous address must stay redirected.
        // Try four changes instead of two, because a busy machine can let the redirect expire.
        let mut is_redirected = false;
        for (next, previous) in [(10, 11), (11, 10)].repeat(2) {
            host.store(next, Relaxed);
            wait_for_path(&address(next), Path::Agent).await?;
            is_redirected |= connect(&address(previous)).await?.0 == Path::Agent;
        }
        ensure!(is_redirected);

        host.store(0, Relaxed);
        service.kill();
        agent.process.suspend()?;
        shell("nft flush set ip prismesh active")?;
        // Wait until the new root service has applied its rules once. After that, it sends the
        // agent a check result, which has the field `subject`. The agent is frozen, so the test
        // listens at the agent's socket instead.
        let socket = fake_agent::FakeAgent::listen(&node.env, USER)?;
        let _service = node.start_service("second", USER, "").await?;
        socket.wait_for_report("subject").await?;
        agent.process.resume()?;
        // The name no longer resolves, but the address of its last DNS answer is still redirected.
        wait_for_path(&address(10), Path::Agent).await.map(drop)
    })
}

#[test]
fn an_address_of_a_name_is_redirected_only_once_it_has_a_route() -> Result<()> {
    in_namespace_as_root(async {
        let mut node = Node::new(LOAD_BALANCER).await?;
        shell("ip -6 route del default")?;
        let [ipv4, ipv6]: [SocketAddr; 2] = [LOAD_BALANCER.parse()?, "[fd00:96::1]:6443".parse()?];
        let answer = move |_: &Question| Reply::Addresses(vec![ipv4.ip(), ipv6.ip()], 60);
        let _dns = node.redirect_name(answer).await?;
        node.listen_in_both_families();
        let agent = node.agent.start_ready(&[11]).await?;
        agent.wait_for_endpoint(ipv6, TIMEOUT).await?;
        let _service = node.load().await?;
        agent.wait_for_log(&["is redirected"], TIMEOUT).await?;
        let redirects = agent.status().await?["redirects"].to_string();
        ensure!(!redirects.contains("fd00"), "{redirects}");

        shell("ip route add default via fd00:1::2")?;
        wait_for_path(&ipv6.to_string(), Path::Agent)
            .await
            .map(drop)
    })
}

#[test]
fn doctor_names_only_a_program_that_bypasses_the_agent() -> Result<()> {
    use crate::commands::doctor::{checks, expect};
    in_namespace_as_root(async {
        let node = Node::new(LOAD_BALANCER).await?;
        let older = connect(LOAD_BALANCER).await?;
        // Load the rules, and kill the root service, which would otherwise reset `older`.
        node.load().await?.kill();
        let _agent = node.agent.start_ready(&[11]).await?;
        let this = format!("(pid {})", std::process::id());
        eventually(async || expect(&checks(&node.agent)?, "bypass", "warning", &this)).await?;
        drop(older);
        eventually(async || {
            let _redirected = connect(LOAD_BALANCER).await?;
            expect(&checks(&node.agent)?, "bypass", "success", "")
        })
        .await
    })
}

#[test]
fn on_the_node_of_a_daemon_set_the_commands_see_the_redirect() -> Result<()> {
    in_namespace_as_root(async {
        let node = Node::new(LOAD_BALANCER).await?;
        let _service = node.load().await?;
        // Configure the apiserver on host 11 as the load balancer. The test's own load balancer
        // speaks no TLS, so the agent would report it as down.
        let agent = node.agent.load_balancer(11).start_ready(&[11]).await?;
        // Imitate a node with the Helm chart's volume, and with the files that `prismesh disable`
        // leaves behind. The script has its own mount namespace, so only `doctor` sees these files.
        let (program, admin) = (node.env.prismesh.display(), agent.admin);
        let script = format!(
            "mount -t tmpfs none /var/lib; mount -t tmpfs none /etc
            install -d -g {USER} -m 770 /var/lib/prismesh-chart; install -d -o 999 /var/lib/prismesh
            mkdir -p /etc/kubernetes /etc/systemd/system; touch /etc/systemd/system/prismesh.service
            echo 'clusters: [{{name: a, cluster: {{server: \"https://{LOAD_BALANCER}\"}}}}]' >/etc/kubernetes/kubelet.conf
            {program} doctor --admin {admin}"
        );
        agent.wait_for_verdict("protected", "").await?;
        eventually(async || {
            let text = unwrapped(&output(
                command("unshare").args(["--mount", "sh", "-ec", &script]),
            )?);
            for part in [
                "Errors: 0. Warnings: 0.",
                "ok verdict: protected",
                "which has a redirect",
                "ok bypass",
            ] {
                ensure!(text.contains(part), "{part}: {text}");
            }
            Ok(())
        })
        .await
    })
}

#[test]
fn the_verdict_follows_the_clients_path_and_not_the_heartbeat() -> Result<()> {
    in_namespace_as_root(async {
        let mut node = Node::new(LOAD_BALANCER).await?;
        node.agent = node.agent.flag("--hosts-fallback", "false");
        let _dns = node.redirect_name(|_| Reply::NxDomain).await?;
        let hosts = "192.0.2.10 kubernetes.default.svc\n";
        node.etc.write("hosts", hosts)?;
        let _service = node.load().await?;
        let agent = node.agent.start_ready(&[11]).await?;
        agent.wait_for_verdict("protected", "").await?;

        // The load balancer's name stops resolving. The agent still has the address, but new
        // clients cannot look it up, so the node is unprotected.
        node.etc.write("hosts", "")?;
        agent
            .wait_for_verdict("unprotected", "does not resolve")
            .await?;

        // Another program's DNAT rule diverts the clients' port. The agent's heartbeats, which keep
        // the redirect active, use another port and still arrive.
        shell(
            "nft 'table ip other { chain output {
                type nat hook output priority -120; ip daddr 192.0.2.10 tcp dport 6443 dnat to 192.0.2.11; }; }'",
        )?;
        node.etc.write("hosts", hosts)?;
        agent
            .wait_for_verdict("unprotected", "cannot connect to")
            .await
    })
}

#[test]
fn a_certificate_that_only_the_agent_accepts_protects_nothing() -> Result<()> {
    in_namespace_as_root(async {
        let mut node = Node::new(LOAD_BALANCER).await?;
        // The agent accepts an expired certificate, because the node's clock may be wrong. Clients
        // reject it.
        let (env, address) = (&node.env, LOAD_BALANCER.parse::<SocketAddr>()?.ip());
        let expired = env.ca.expired_server_certificate("expired", &[address])?;
        node.apiserver.kill();
        let _apiserver = env
            .start_apiserver_with(11, |options| options.certificate = expired)
            .await?;
        let _service = node.load().await?;
        let agent = node.agent.start().await?;
        agent
            .wait_for_verdict("unprotected", "is rejected: the certificate expired")
            .await
    })
}

#[test]
fn a_reload_can_turn_the_redirect_on() -> Result<()> {
    in_namespace_as_root(async {
        let node = Node::new(LOAD_BALANCER).await?;
        let _service = node.load().await?;
        // The agent knows this address from the start, so the reload adds only `redirect`, and
        // changes no resolved address.
        let settings = format!("load-balancers: [{LOAD_BALANCER}]\n");
        let file = node.env.path("config.yaml");
        fs::write(&file, &settings)?;
        let agent = node.agent.without_flag("--redirect");
        let mut agent = agent.flag("--config", &file).start_ready(&[11]).await?;
        fs::write(&file, format!("{settings}redirect: {LOAD_BALANCER}\n"))?;
        agent.reload("configuration reloaded").await?;
        wait_for_path(LOAD_BALANCER, Path::Agent).await?;
        agent.check_no_panic().await
    })
}

async fn check_saved_ruleset(load_balancer: &str) -> Result<()> {
    let mut node = Node::new(load_balancer).await?;
    node.listen_in_both_families();
    node.load().await?.kill();
    let mut agent = node.agent.start_ready(&[11]).await?;
    wait_for_path(load_balancer, Path::Agent).await?;
    let saved = node.env.path("ruleset");
    let saved = saved.display();
    // Leave out ufw's `xt` rules: nft lists them but cannot load them, with or without prismesh.
    shell(&format!(
        "nft add table inet firewall; nft list ruleset | grep -vw xt >{saved}"
    ))?;
    agent.stop().await?;

    shell(&format!(
        "nft flush ruleset; nft -f {saved}; nft list table inet firewall"
    ))?;
    wait_for_path(load_balancer, Path::Direct).await?;

    // The restored rules must work like the original ones: they redirect again once an agent runs.
    let _agent = node.agent.name("second").start_ready(&[11]).await?;
    wait_for_path(load_balancer, Path::Agent).await.map(drop)
}

#[test]
fn a_saved_ruleset_loads_and_redirects_only_to_a_working_agent() -> Result<()> {
    in_namespace_as_root(check_saved_ruleset(LOAD_BALANCER))
}

#[test]
fn a_saved_ruleset_loads_with_ipv6_too() -> Result<()> {
    in_namespace_as_root(check_saved_ruleset("[fd00:96::1]:6443"))
}

#[test]
fn after_a_typo_and_a_reboot_the_redirect_returns_and_status_says_why() -> Result<()> {
    in_namespace_as_root(async {
        let node = Node::new(LOAD_BALANCER).await?;
        node.load().await?.kill();
        node.etc.write(CONFIG, "max-conections: 1\n")?;
        shell("nft flush ruleset")?;

        let _service = node.start_service("rebooted", USER, LOADED).await?;
        let agent = node.agent_of_service().start_ready(&[11]).await?;
        wait_for_path(LOAD_BALANCER, Path::Agent).await?;
        agent.wait_for_note("config.yaml:1").await?;
        let (is_valid, text) = run_prismesh(&["config", "check"])?;
        ensure!(!is_valid && text.contains("max-conections"), "{text}");
        let bundle = run_prismesh(&["bundle", "--output", "-"])?.1;
        ensure!(
            bundle.contains("a new connection goes to the agent"),
            "{bundle}"
        );

        node.write_config()?;
        agent.wait_for_verdict("protected", "").await
    })
}

#[test]
fn an_edit_that_could_break_the_next_start_never_reaches_the_agent() -> Result<()> {
    in_namespace_as_root(async {
        let node = Node::new(LOAD_BALANCER).await?;
        let once = ["root-service", "--once", "--user", &USER.to_string()];
        for (edit, reason) in [
            ("sed -i s/ca.crt/ca.ctr/ config.yaml", "does not exist"),
            (
                "echo >>config.yaml; chmod 666 config.yaml",
                "other than root",
            ),
            ("echo >>config.yaml; chown 1 config.yaml", "other than root"),
            ("rm config.yaml; mkfifo config.yaml", "cannot read"),
            (
                "sed -i 's|/[^\"]*ca.crt|/etc/hosts|' config.yaml",
                "no usable certificate",
            ),
            ("sed -i s/agent-state/typo/ config.yaml", "is no directory"),
            ("rm config.yaml", "cluster"),
        ] {
            node.write_config()?;
            ensure!(run_prismesh(&once)?.0);
            let before = fs::read("/var/lib/prismesh-root/agent.yaml")?;
            shell(&format!("cd /etc/prismesh; {edit}"))?;
            let (is_accepted, text) = run_prismesh(&once)?;
            ensure!(!is_accepted && text.contains(reason), "{edit}: {text}");
            ensure!(fs::read("/var/lib/prismesh-root/agent.yaml")? == before);
        }
        Ok(())
    })
}

#[test]
fn the_rules_outlive_the_root_service_while_the_agent_runs() -> Result<()> {
    in_namespace_as_root(async {
        let node = Node::new(LOAD_BALANCER).await?;
        let mut service = node.load().await?;
        let mut agent = node.agent_of_service().start_ready(&[11]).await?;
        wait_for_path(LOAD_BALANCER, Path::Agent).await?;
        let rules = "nft list chain ip prismesh nat-output";
        let before = shell(rules)?;

        // Stop the root service while the agent hangs and the redirect has expired. The rules must
        // stay even then, because the agent still holds connections.
        agent.process.suspend()?;
        shell("nft flush set ip prismesh active")?;
        service.terminate()?;
        ensure!(service.wait_for_exit(TIMEOUT).await?.success());
        agent.process.resume()?;
        wait_for_path(LOAD_BALANCER, Path::Agent).await?;

        // A new root service must keep the nftables sets, or the redirect would be interrupted. A
        // set that was created again would have another handle.
        let table = "nft --handle list table ip prismesh | grep -E '^(table|.set)'";
        let handles = shell(table)?;
        node.start_service("second", USER, LOADED).await?.kill();
        ensure!(shell(rules)? == before && shell(table)? == handles);
        Ok(())
    })
}

#[test]
fn the_rules_follow_a_new_listener_only_when_the_agent_does() -> Result<()> {
    in_namespace_as_root(async {
        let mut node = Node::new(LOAD_BALANCER).await?;
        let _service = node.load().await?;
        let mut first = node.agent.clone().name("first").start_ready(&[11]).await?;
        wait_for_path(LOAD_BALANCER, Path::Agent).await?;
        node.agent = node
            .agent
            .flag("--listen", "127.0.0.1:7555")
            .flag("--steer-pods", "192.0.2.96:443");
        node.write_config()?;
        // The edit also turns on `--steer-pods`. Once `/status` shows pods, the root service must
        // have read the new listener too.
        let has_edit = async || {
            first
                .status()
                .await
                .is_ok_and(|status| status["pods"].is_object())
        };
        wait_until("the edit is applied", TIMEOUT, has_edit).await?;
        if shell("nft list ruleset")?.contains(":7555") {
            // The rules may point at the new port this early only if the redirect had expired,
            // which can happen on a busy machine.
            ensure!(first.metric("prismesh_redirect_expiries_total").await? > 0.0);
        }

        first.stop().await?;
        let _agent = node.agent.start_ready(&[11]).await?;
        wait_for_path(LOAD_BALANCER, Path::Agent).await.map(drop)
    })
}

#[test]
fn disable_removes_everything_whatever_the_operators_file_holds() -> Result<()> {
    const ENROLMENT: &str = r#"{"access": {"machine": {"kubeconfig": "/k"}}, "choices": {}}"#;
    in_namespace_as_root(async {
        let node = Node::new(LOAD_BALANCER).await?;
        // This systemctl records its calls, and finds every unit enabled.
        fs::write(
            "/run/systemctl",
            "#!/bin/sh\necho \"$@\" >>/run/calls\necho enabled\n",
        )?;
        let disable = format!(
            "chmod +x /run/systemctl; PATH=/run {} disable",
            node.env.prismesh.display()
        );
        for (name, text) in [("typo", "clustre: a"), ("other", "log-level: debug")] {
            node.write_config()?;
            node.start_service(name, USER, LOADED).await?.kill();
            fs::write("/var/lib/prismesh-root/enrolment.json", ENROLMENT)?;
            node.etc.write(CONFIG, text)?;

            ensure!(shell(&disable)?.contains("\nchanged: "));
            ensure!(!shell("nft list tables")?.contains("prismesh"));
            ensure!(shell("ls /var/lib")?.is_empty());
            ensure!(shell("cat /etc/prismesh/config.yaml")? == text);
            let calls = unwrapped(&shell(
                "grep -E '^(disable|stop)' /run/calls; rm /run/calls",
            )?);
            ensure!(
                calls
                    == "disable prismesh.service stop prismesh.socket prismesh.service stop prismesh-root.service",
                "{calls}"
            );
        }
        Ok(())
    })
}
