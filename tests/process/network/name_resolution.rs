//! Names of apiservers while DNS misbehaves. The agent must resolve what Go's resolver resolves.
//! glibc, which Go imitates, serves for comparison.
//!
//! Each test has a network namespace and an /etc of its own, so that glibc and the agent use the
//! same name servers.

use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use lab::netns::run;
use lab::watcher::Watcher;

use crate::support::name_server::{
    Etc, FORMERR, NOTIMP, NameServer, Protocols, Question, REFUSED, Reply, SERVFAIL,
    resolve_with_glibc,
};
use crate::support::*;

const NAME: &str = "api.cluster.example";
/// Addresses of the name servers.
const FIRST: &str = "127.0.0.53:53";
const SECOND: &str = "127.0.0.54:53";
const IPV6: &str = "fd00::11";
/// The time allowed for a look-up that does not have to wait for a silent name server.
const ONE_ANSWER: Duration = secs(1);
/// Time limit for cases in which the resolver must first wait for a query to time out.
const ONE_TIMEOUT: Duration = secs(4);
/// Go waits this long for an address family that gets no answer.
const GO_TIMEOUT: Duration = secs(10);
const GLIBC_TIMEOUT: Duration = secs(2);

/// An apiserver on host 11 with IPv4 and IPv6 addresses, and an /etc that the test can change.
struct Setup {
    env: TestEnv,
    etc: Etc,
    _apiserver: Process,
}

/// Runs a test in a namespace whose `resolv.conf` names the first name server.
fn with_dns(body: impl AsyncFnOnce(Setup) -> Result<()>) -> Result<()> {
    in_namespace(async {
        run("ip -6 addr add fd00::11/128 dev lo nodad")?;
        run("ip -6 addr add fd00::12/128 dev lo nodad")?;
        let env = TestEnv::new().await?;
        let etc = Etc::mount(env.dir())?;
        etc.write("resolv.conf", one_server(""))?;
        let apiserver = env.start_apiserver(11).await?;
        body(Setup {
            env,
            etc,
            _apiserver: apiserver,
        })
        .await
    })
}

impl Setup {
    /// The IPv4 address of the apiserver.
    fn ipv4(&self) -> IpAddr {
        self.env.endpoint(11).ip()
    }

    /// An answer with the IPv4 address of the apiserver.
    fn reply(&self, ttl: u32) -> Reply {
        Reply::Addresses(vec![self.ipv4()], ttl)
    }

    /// Starts an agent whose only endpoint is a name, and that knows no address of an earlier run.
    async fn start_agent(&self, name: &str) -> Result<Agent> {
        let _ = std::fs::remove_file(self.env.path("agent-state/names"));
        self.env
            .agent()
            .flag("--static-endpoint", format!("{name}:6443"))
            .start()
            .await
    }

    /// Checks that a new agent resolves a name to the apiserver's IPv4 address in time. Prints how
    /// long glibc needs.
    async fn check_resolves(&self, case: &str, name: &str, timeout: Duration) -> Result<Agent> {
        let (found, took) = resolve_with_glibc(name, GLIBC_TIMEOUT).await?;
        let glibc = if found.is_empty() {
            format!("nothing in {took:.1?}")
        } else {
            format!("{found:?} in {took:.1?}")
        };
        let agent = self.start_agent(name).await?;
        let resolved = agent
            .wait_for_endpoint(self.env.endpoint(11), timeout)
            .await;
        print_measurement(&format!("{case}: glibc {glibc}; prismesh {resolved:.1?}"));
        resolved.with_context(|| format!("{case}; glibc: {glibc}"))?;
        Ok(agent)
    }
}

async fn serve(
    addr: &str,
    answer: impl Fn(&Question) -> Reply + Send + Sync + 'static,
) -> Result<NameServer> {
    NameServer::start(addr.parse()?, Protocols::Both, answer).await
}

/// A name server that gives `reply` for the IPv4 address of [`NAME`], and knows no other names.
fn healthy(reply: Reply) -> impl Fn(&Question) -> Reply + Send + Sync + 'static {
    move |question| match (question.name.as_str(), question.ipv6) {
        (NAME, false) => reply.clone(),
        (NAME, true) => Reply::NoData,
        _ => Reply::NxDomain,
    }
}

/// A `resolv.conf` with both name servers.
fn two_servers(more: &str) -> String {
    format!("nameserver 127.0.0.53\nnameserver 127.0.0.54\n{more}")
}

/// A `resolv.conf` with the first name server.
fn one_server(more: &str) -> String {
    format!("nameserver 127.0.0.53\n{more}")
}

#[test]
fn the_second_name_server_is_asked_if_the_first_refuses() -> Result<()> {
    with_dns(async |setup| {
        setup.etc.write("resolv.conf", two_servers(""))?;
        // The refusal arrives before the good answer.
        let good = || healthy(Reply::After(millis(50), Box::new(setup.reply(60))));
        for (error, code) in [
            ("SERVFAIL", SERVFAIL),
            ("REFUSED", REFUSED),
            ("NOTIMP", NOTIMP),
            ("FORMERR", FORMERR),
        ] {
            for (refusing_addr, good_addr) in [(FIRST, SECOND), (SECOND, FIRST)] {
                let _refusing = serve(refusing_addr, move |_| Reply::Code(code)).await?;
                let _good = serve(good_addr, good()).await?;
                setup
                    .check_resolves(&format!("{error} from {refusing_addr}"), NAME, ONE_ANSWER)
                    .await?;
            }
        }
        let _good = serve(SECOND, healthy(setup.reply(60))).await?;
        setup
            .check_resolves("the first port is closed", NAME, ONE_ANSWER)
            .await?;
        Ok(())
    })
}

#[test]
fn the_second_name_server_is_asked_only_if_the_first_is_silent() -> Result<()> {
    with_dns(async |setup| {
        setup.etc.write("resolv.conf", two_servers(""))?;
        let slow = Reply::After(millis(500), Box::new(setup.reply(60)));
        for (first, second) in [(Reply::Silence, setup.reply(60)), (slow, Reply::NxDomain)] {
            let case = format!("{first:?}");
            let _first = serve(FIRST, healthy(first)).await?;
            let _second = serve(SECOND, healthy(second)).await?;
            setup.check_resolves(&case, NAME, ONE_TIMEOUT).await?;
        }
        Ok(())
    })
}

#[test]
fn a_silent_name_server_delays_a_long_search_only_once() -> Result<()> {
    with_dns(async |setup| {
        let search = "search a.test b.test c.test d.test e.test\noptions timeout:1 ndots:5\n";
        setup.etc.write("resolv.conf", two_servers(search))?;
        let _first = serve(FIRST, |_| Reply::Silence).await?;
        let _second = serve(SECOND, healthy(setup.reply(60))).await?;
        setup
            .check_resolves("five domains", NAME, ONE_TIMEOUT)
            .await?;
        Ok(())
    })
}

#[test]
fn unanswered_aaaa_queries_do_not_hide_ipv4() -> Result<()> {
    with_dns(async |setup| {
        let ipv4 = healthy(setup.reply(60));
        let answer = move |question: &Question| {
            if question.ipv6 {
                Reply::Silence
            } else {
                ipv4(question)
            }
        };
        let _server = serve(FIRST, answer).await?;
        setup
            .check_resolves("no answer for AAAA", NAME, ONE_TIMEOUT)
            .await?;
        Ok(())
    })
}

#[test]
fn unanswered_a_queries_do_not_hide_ipv6() -> Result<()> {
    with_dns(async |setup| {
        let ipv6: IpAddr = IPV6.parse()?;
        let answer = move |question: &Question| {
            if question.ipv6 {
                Reply::Addresses(vec![ipv6], 60)
            } else {
                Reply::Silence
            }
        };
        let _server = serve(FIRST, answer).await?;
        let agent = setup.start_agent(NAME).await?;
        agent
            .wait_for_endpoint(SocketAddr::new(ipv6, 6443), GO_TIMEOUT)
            .await?;
        Ok(())
    })
}

#[test]
fn a_family_that_fails_keeps_its_last_addresses() -> Result<()> {
    with_dns(async |setup| {
        let (ipv4, ipv6): (IpAddr, IpAddr) = (setup.ipv4(), IPV6.parse()?);
        let questions = Arc::new(AtomicUsize::new(0));
        let counter = questions.clone();
        let answer = move |question: &Question| match question.ipv6 {
            false => Reply::Addresses(vec![ipv4], 1),
            true if counter.fetch_add(1, Ordering::Relaxed) == 0 => Reply::Addresses(vec![ipv6], 1),
            true => Reply::Code(SERVFAIL),
        };
        let _server = serve(FIRST, answer).await?;
        let agent = setup.start_agent(NAME).await?;
        let ipv6 = SocketAddr::new(ipv6, 6443);
        agent.wait_for_endpoint(ipv6, ONE_ANSWER).await?;
        wait_until("it has asked again", secs(15), async || {
            questions.load(Ordering::Relaxed) >= 3
        })
        .await?;
        sleep(millis(500)).await;
        ensure!(
            agent.upstream(ipv6).await?.is_some(),
            "SERVFAIL has removed it:\n{}",
            agent.log()
        );
        ensure!(
            agent.upstream(setup.env.endpoint(11)).await?.is_some(),
            "IPv4 is gone:\n{}",
            agent.log()
        );
        agent.check_no_panic().await
    })
}

#[test]
fn answers_that_rotate_through_subsets_keep_all_endpoints() -> Result<()> {
    with_dns(async |setup| {
        let all: Vec<IpAddr> = (11..=14).map(|host| setup.env.subnet.ip(host)).collect();
        let (rotation, questions) = (all.clone(), Arc::new(AtomicUsize::new(0)));
        let counter = questions.clone();
        let answer = move |question: &Question| match question.ipv6 {
            true => Reply::NoData,
            false => Reply::Addresses(
                vec![rotation[counter.fetch_add(1, Ordering::Relaxed) % rotation.len()]],
                1,
            ),
        };
        let _server = serve(FIRST, answer).await?;
        let agent = setup.start_agent(NAME).await?;
        wait_until("each address was in an answer", secs(30), async || {
            questions.load(Ordering::Relaxed) > 3
        })
        .await?;
        agent
            .wait_for_endpoint(setup.env.endpoint(14), TIMEOUT)
            .await?;
        sleep(millis(500)).await;
        for ip in all {
            agent
                .wait_for_endpoint(SocketAddr::new(ip, 6443), Duration::ZERO)
                .await?;
        }
        agent.check_logged(0, &["endpoint removed"])?;
        agent.check_no_panic().await
    })
}

#[test]
fn invalid_utf_8_in_hosts_and_resolv_conf_is_tolerated() -> Result<()> {
    with_dns(async |setup| {
        let ipv4 = setup.ipv4().to_string();
        setup.etc.write("resolv.conf", "")?;
        let before = b"127.0.0.1 localhost\n10.0.0.1 m\xfcnchen # B\xfcro\n".to_vec();
        let line = format!("{ipv4} {NAME} # B").into_bytes();
        setup
            .etc
            .write("hosts", [before, line, b"\xfcro\r\n".to_vec()].concat())?;
        setup
            .check_resolves("Latin-1 in the hosts file", NAME, ONE_ANSWER)
            .await?;
        setup.etc.write("hosts", "127.0.0.1 localhost\n")?;
        let _server = serve(FIRST, healthy(setup.reply(60))).await?;
        setup.etc.write(
            "resolv.conf",
            b"# B\xfcro\nsearch m\xfcnchen.example\nnameserver 127.0.0.53 # B\xfcro\n",
        )?;
        setup
            .check_resolves("Latin-1 in resolv.conf", NAME, ONE_ANSWER)
            .await?;
        Ok(())
    })
}

#[test]
fn a_huge_hosts_file_is_read_completely_with_little_memory() -> Result<()> {
    with_dns(async |setup| {
        setup.etc.write("resolv.conf", "")?;
        let blocked =
            (0..700_000).map(|number| format!("0.0.0.0 blocked-{number}.advertising.example\n"));
        let mut hosts: String = blocked.collect();
        hosts.push_str(&format!("{} {NAME}\n", setup.ipv4()));
        ensure!(hosts.len() > 20 << 20, "{} bytes", hosts.len());
        setup.etc.write("hosts", hosts)?;
        let agent = setup
            .check_resolves("a hosts file of 28 MB", NAME, secs(10))
            .await?;
        let resident = agent.process.resident_kib()?;
        ensure!(resident < 80.0 * 1024.0, "{resident} KiB");
        Ok(())
    })
}

#[test]
fn an_answer_with_a_missing_additional_record_is_used() -> Result<()> {
    with_dns(async |setup| {
        let addresses = vec![setup.ipv4()];
        let answer = move |_: &Question| Reply::MissingRecord(addresses.clone());
        let _server = serve(FIRST, answer).await?;
        setup
            .check_resolves("a missing record", NAME, ONE_ANSWER)
            .await?;
        Ok(())
    })
}

#[test]
fn a_truncated_answer_is_used_if_tcp_is_refused() -> Result<()> {
    with_dns(async |setup| {
        for protocols in [Protocols::Both, Protocols::Udp] {
            let reply = Reply::Truncated(vec![setup.ipv4(), setup.env.subnet.ip(12)]);
            let _server = NameServer::start(FIRST.parse()?, protocols, healthy(reply)).await?;
            let agent = setup
                .check_resolves(&format!("truncated, {protocols:?}"), NAME, ONE_ANSWER)
                .await?;
            let complete = agent.upstream(setup.env.endpoint(12)).await?.is_some();
            ensure!(
                protocols == Protocols::Udp || complete,
                "the answer over TCP was not used"
            );
        }
        let _server =
            NameServer::start(FIRST.parse()?, Protocols::Tcp, healthy(setup.reply(60))).await?;
        setup
            .etc
            .write("resolv.conf", one_server("options use-vc\n"))?;
        setup
            .check_resolves("only TCP, use-vc", NAME, ONE_ANSWER)
            .await?;
        Ok(())
    })
}

#[test]
fn a_link_local_name_server_is_asked_over_its_interface() -> Result<()> {
    with_dns(async |setup| {
        run("ip link add br-lan.7 type veth peer name far")?;
        run("ip link set br-lan.7 up")?;
        run("ip link set far up")?;
        run("ip -6 addr add fe80::53/64 dev br-lan.7 nodad")?;
        let any = rustix::net::socket(
            rustix::net::AddressFamily::INET,
            rustix::net::SocketType::DGRAM,
            None,
        )?;
        let index = rustix::net::netdevice::name_to_index(any, "br-lan.7")?;
        let addr = SocketAddrV6::new("fe80::53".parse()?, 53, 0, index).into();
        let _server = NameServer::start(addr, Protocols::Both, healthy(setup.reply(60))).await?;
        setup
            .etc
            .write("resolv.conf", "nameserver fe80::53%br-lan.7\n")?;
        setup
            .check_resolves("a link-local name server", NAME, ONE_ANSWER)
            .await?;
        Ok(())
    })
}

#[test]
fn without_name_servers_in_resolv_conf_localhost_is_asked() -> Result<()> {
    with_dns(async |setup| {
        let _server = serve("127.0.0.1:53", healthy(setup.reply(60))).await?;
        for (case, text) in [
            ("empty", ""),
            ("only comments", "; none\n# none\n"),
            (
                "only invalid lines",
                "nameserver\nnameserver ::g\noptions no-such:1\nlookup file bind\n",
            ),
        ] {
            setup.etc.write("resolv.conf", text)?;
            setup
                .check_resolves(&format!("resolv.conf: {case}"), NAME, ONE_ANSWER)
                .await?;
        }
        setup.etc.remove("resolv.conf")?;
        setup
            .check_resolves("no resolv.conf", NAME, ONE_ANSWER)
            .await?;
        Ok(())
    })
}

#[test]
fn resolv_conf_is_parsed_like_glibc_does() -> Result<()> {
    with_dns(async |setup| {
        let _server = serve(FIRST, healthy(setup.reply(60))).await?;
        let _refusing = serve(SECOND, |_| Reply::Code(REFUSED)).await?;
        for (text, name) in [
            ("nameserver\t127.0.0.53\r\noptions edns0 trust-ad\r\n", NAME),
            (
                "nameserver 127.0.0.53 # the first\n; a comment\n# another\nno-such-keyword x\n",
                NAME,
            ),
            (
                "options rotate no-such-option timeout:x ndots: single-request\nnameserver 127.0.0.53\n",
                NAME,
            ),
            (
                "nameserver 127.0.0.53\nsearch nowhere.example cluster.example\n",
                "api",
            ),
            ("nameserver 127.0.0.53\ndomain cluster.example\n", "api"),
            (
                "nameserver 127.0.0.53\nsearch -- .. x..y cluster.example\n",
                "api",
            ),
            (
                "nameserver 127.0.0.53\nsearch cluster.example\n",
                "api.cluster.example.",
            ),
            (
                "nameserver 127.0.0.54\nnameserver 127.0.0.54\nnameserver 127.0.0.53\nnameserver 127.0.0.54\n",
                NAME,
            ),
            (
                "nameserver 127.0.0.53\nnameserver 127.0.0.53\nnameserver 127.0.0.53\nnameserver 127.0.0.53\n",
                NAME,
            ),
        ] {
            setup.etc.write("resolv.conf", text)?;
            setup
                .check_resolves(&format!("{text:?}"), name, ONE_ANSWER)
                .await?;
        }
        Ok(())
    })
}

#[test]
fn search_domains_are_tried_like_glibc_does() -> Result<()> {
    with_dns(async |setup| {
        let (ipv4, wrong) = (setup.ipv4(), setup.env.subnet.ip(19));
        let ipv6: IpAddr = IPV6.parse()?;
        // One domain has the name in IPv6 only, one has a different IPv4 address, and one does not
        // answer.
        let answer = move |question: &Question| match (question.name.as_str(), question.ipv6) {
            ("api.broken.example", _) => Reply::Code(SERVFAIL),
            ("api.six.example", true) => Reply::Addresses(vec![ipv6], 60),
            ("api.six.example", false) => Reply::NoData,
            ("api.wrong.example", false) => Reply::Addresses(vec![wrong], 60),
            ("api.four.example", false) => Reply::Addresses(vec![ipv4], 60),
            ("api.four.example" | "api.wrong.example", true) => Reply::NoData,
            _ => Reply::NxDomain,
        };
        let _server = serve(FIRST, answer).await?;
        for (search, expected) in [
            ("six.example wrong.example", ipv6),
            ("nowhere.example four.example wrong.example", ipv4),
            ("broken.example four.example", ipv4),
        ] {
            setup
                .etc
                .write("resolv.conf", one_server(&format!("search {search}\n")))?;
            let (found, _) = resolve_with_glibc("api", allowed(GLIBC_TIMEOUT)).await?;
            ensure!(found == [expected], "glibc: {found:?}");
            let agent = setup.start_agent("api").await?;
            agent
                .wait_for_endpoint(SocketAddr::new(expected, 6443), ONE_ANSWER)
                .await?;
            sleep(millis(700)).await;
            let needless = agent.upstream(SocketAddr::new(wrong, 6443)).await?;
            ensure!(
                needless.is_none(),
                "the endpoint of a later domain is used, {search}:\n{}",
                agent.log()
            );
        }
        Ok(())
    })
}

#[test]
fn a_removed_endpoint_is_probed_while_it_has_connections() -> Result<()> {
    with_dns(async |setup| {
        let env = &setup.env;
        let mut removed = env.start_apiserver(12).await?;
        let config = env.write(
            "prismesh.yaml",
            format!("static-endpoints:\n  - {}\n", env.endpoint(12)),
        )?;
        let mut agent = env
            .agent()
            .flag("--config", &config)
            .start_ready(&[12])
            .await?;
        let watcher = Watcher::start(env.client(&agent, "/watch")?.offering_http2());
        wait_until("the watch runs", TIMEOUT, async || {
            watcher.current().is_some()
        })
        .await?;
        std::fs::write(
            &config,
            format!("static-endpoints:\n  - {}\n", env.endpoint(11)),
        )?;
        agent.process.signal(rustix::process::Signal::HUP)?;
        agent
            .wait_for_state(env.endpoint(11), "ready", TIMEOUT)
            .await?;
        sleep(secs(2)).await;
        removed.suspend()?;
        let begin = Instant::now();
        let streams = watcher.streams().len();
        let reset = async || watcher.streams().len() > streams;
        let reset = wait_until("the watch on the hung apiserver is reset", secs(14), reset).await;
        removed.resume()?;
        reset.with_context(|| agent.log())?;
        print_measurement(&format!("reset after {:.1?}", begin.elapsed()));
        let is_gone = async || agent.does_not_know(env.endpoint(12)).await;
        agent
            .wait_until("the endpoint is removed", TIMEOUT, is_gone)
            .await?;
        agent.check_no_panic().await
    })
}

#[test]
fn a_name_that_leads_to_a_foreign_server_gets_no_client_after_a_probe() -> Result<()> {
    with_dns(async |setup| {
        let env = &setup.env;
        let (_, foreign) = env.start_foreign_apiserver(12).await?;
        setup
            .etc
            .write("hosts", format!("{} {NAME}\n", env.subnet.ip(12)))?;
        let agent = setup.start_agent(NAME).await?;
        agent
            .wait_for_state(env.endpoint(12), "down", TIMEOUT)
            .await?;
        env.check_gets_no_client(&foreign, &agent, secs(1)).await
    })
}
