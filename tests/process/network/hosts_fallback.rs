//! The root service's entry in /etc/hosts. Each test has a network and an /etc of its own.

use std::fs;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use lab::netns;
use lab::process::{command, output};

use crate::support::name_server::{
    Etc, NameServer, Protocols, Question, Reply, SERVFAIL, resolve_with_glibc,
};
use crate::support::*;

const NAME: &str = "api.cluster.example";
const HOSTS: &str = "/etc/hosts";
const ORIGINAL: &str = "127.0.0.1 localhost\n# no final newline";
const LAST_ANSWER: &str = "/var/lib/prismesh-root/last-answer.json";
const IN_USE: &str = "/etc/hosts has its last addresses";
/// The time allowed for the root service to notice that the name no longer resolves. Look-ups must
/// fail for 10 s, and each takes 7 s if the name server is silent.
const NOTICED: Duration = secs(30);

fn addresses() -> Vec<IpAddr> {
    let all = ["192.0.2.10", "192.0.2.11", "fd00:96::1"];
    all.iter().flat_map(|ip| ip.parse()).collect()
}

fn alive() -> Reply {
    Reply::Addresses(addresses(), 1)
}

fn shell(script: &str) -> Result<String> {
    output(command("sh").args(["-ec", script]))
}

fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

struct Node {
    env: TestEnv,
    etc: Etc,
    /// What the name server says about [`NAME`].
    reply: Arc<Mutex<Reply>>,
}

/// Runs a test on a node whose root service has resolved the load balancer's name, saved the
/// answer, and been killed. The name server is 127.0.0.2. A forwarder at 127.0.0.53 prefers
/// /etc/hosts, as systemd-resolved does.
fn with_node(body: impl AsyncFnOnce(Node) -> Result<()>) -> Result<()> {
    let test = async {
        let env = TestEnv::new().await?;
        let etc = Etc::mount(env.dir())?;
        shell(
            "mount -t tmpfs -o mode=755 none /var/lib; mount -t tmpfs none /run
            mkdir -p /etc/prismesh /run/systemd/resolve
            echo nameserver 127.0.0.2 | tee /etc/resolv.conf /run/systemd/resolve/resolv.conf",
        )?;
        // glibc leaves out a family in which the machine has no address.
        shell("ip address add 198.51.1.1 dev lo; ip address add fd00:1::1 dev lo nodad")?;
        shell("ip route add 192.0.2.0/24 dev lo")?;
        etc.write("hosts", ORIGINAL)?;
        let reply = Arc::new(Mutex::new(alive()));
        let mut servers = Vec::new();
        for (address, reads_hosts) in [("127.0.0.2:53", false), ("127.0.0.53:53", true)] {
            let reply = reply.clone();
            let answer = move |question: &Question| {
                if reads_hosts && read(HOSTS).contains(&question.name) {
                    alive()
                } else if question.name == NAME {
                    reply.lock().expect("no panic").clone()
                } else {
                    Reply::NxDomain
                }
            };
            servers.push(NameServer::start(address.parse()?, Protocols::Both, answer).await?);
        }

        let node = Node { env, etc, reply };
        node.configure(NAME, true)?;
        let mut service = node.start("")?;
        wait(&service, "saved", || read(LAST_ANSWER).contains(NAME)).await?;
        service.kill();
        ensure!(read(HOSTS) == ORIGINAL);
        body(node).await
    };
    netns::run_root_test_inside(|| tokio::runtime::Runtime::new()?.block_on(test))
}

impl Node {
    fn configure(&self, name: &str, is_on: bool) -> Result<()> {
        let settings = format!(
            "cluster: a\ngossip-listen: \"off\"\nredirect: {name}:6443\nhosts-fallback: {is_on}\n"
        );
        self.etc.write("prismesh/config.yaml", settings)
    }

    fn answer(&self, reply: Reply) {
        *self.reply.lock().expect("no panic") = reply;
    }

    /// Starts the root service in a mount namespace that the script `mounts` prepares.
    fn start(&self, mounts: &str) -> Result<Process> {
        let script = format!("{mounts}\nexec \"$0\" root-service --user 64992");
        let mut service = command("unshare");
        service.args(["--mount", "sh", "-ec", &script]);
        service.arg(&self.env.prismesh);
        Process::start("root", self.env.dir(), service)
    }
}

async fn wait(service: &Process, what: &str, is_done: impl Fn() -> bool) -> Result<()> {
    wait_until(what, NOTICED, async || is_done())
        .await
        .with_context(|| format!("{}\n{}", read(HOSTS), service.output()))?;
    Ok(())
}

async fn wait_for_entry(service: &Process) -> Result<()> {
    wait(service, "an entry", || read(HOSTS).contains(NAME)).await?;
    let (found, _) = resolve_with_glibc(NAME, allowed(TIMEOUT)).await?;
    ensure!(found == addresses(), "{found:?}");
    Ok(())
}

#[test]
fn a_dead_name_gets_its_last_addresses_also_after_a_shutdown() -> Result<()> {
    with_node(async |node| {
        shell("mv /etc/hosts /run/hosts; ln -s /run/hosts /etc/hosts")?;
        for reply in [Reply::NoData, Reply::Code(SERVFAIL), Reply::Silence] {
            node.answer(reply);
            let mut service = node.start("")?;
            wait_for_entry(&service).await?;
            service.terminate()?;
            service.wait_for_exit(TIMEOUT).await?;
            ensure!(read(HOSTS) == ORIGINAL && fs::read_link(HOSTS).is_ok());
        }
        Ok(())
    })
}

#[test]
fn a_boot_with_a_late_network_and_later_dns_writes_no_entry() -> Result<()> {
    with_node(async |node| {
        let written = fs::metadata(HOSTS)?.modified()?;
        shell("ip route del 192.0.2.0/24")?;
        node.answer(Reply::Code(SERVFAIL));
        let service = node.start("")?;
        sleep(secs(15)).await;
        shell("ip route add 192.0.2.0/24 dev lo")?;
        sleep(secs(4)).await;
        node.answer(Reply::Addresses(vec!["192.0.2.99".parse()?], 1));
        wait(&service, "saved", || {
            read(LAST_ANSWER).contains("192.0.2.99")
        })
        .await?;
        ensure!(
            fs::metadata(HOSTS)?.modified()? == written,
            "it was written"
        );
        Ok(())
    })
}

#[test]
fn behind_a_forwarder_only_the_real_answer_removes_the_entry() -> Result<()> {
    with_node(async |node| {
        node.etc.write("resolv.conf", "nameserver 127.0.0.53\n")?;
        node.answer(Reply::NxDomain);
        let service = node.start("")?;
        wait_for_entry(&service).await?;
        shell("echo 192.0.2.99 other >>/etc/hosts")?;
        let written = fs::metadata(HOSTS)?.modified()?;
        sleep(secs(3)).await;
        ensure!(fs::metadata(HOSTS)?.modified()? == written, "it flaps");
        ensure!(service.output().contains(IN_USE), "{}", service.output());

        node.answer(alive());
        let rest = format!("{ORIGINAL}\n192.0.2.99 other\n");
        wait(&service, "no entry", || read(HOSTS) == rest).await
    })
}

#[test]
fn the_entry_gives_way_to_the_operators_line_and_settings() -> Result<()> {
    with_node(async |node| {
        node.answer(Reply::NxDomain);
        let service = node.start("")?;
        wait_for_entry(&service).await?;
        let line = format!("192.0.2.99 {NAME}\n");
        node.etc.write("hosts", line.clone() + &read(HOSTS))?;
        let rest = line + ORIGINAL;
        wait(&service, "no entry", || read(HOSTS) == rest).await?;

        // cloud-init writes the file from its template.
        fs::write(HOSTS, ORIGINAL)?;
        wait_for_entry(&service).await?;

        node.configure(NAME, false)?;
        wait(&service, "forgotten", || read(LAST_ANSWER).is_empty()).await?;
        ensure!(read(HOSTS) == ORIGINAL);
        Ok(())
    })
}

#[test]
fn a_full_disk_leaves_no_half_line_and_another_name_no_entry() -> Result<()> {
    with_node(async |node| {
        shell(
            "mkdir /run/disk; mount -t tmpfs -o nr_blocks=1 none /run/disk
            yes '#' | head -c $(($(getconf PAGESIZE) - 30)) >/run/disk/hosts
            mount --bind /run/disk/hosts /etc/hosts",
        )?;
        let before = read(HOSTS);
        node.answer(Reply::NxDomain);
        let service = node.start("")?;
        let has_failed = || service.output().contains("cannot update") && read(HOSTS) == before;
        wait(&service, "a report", has_failed).await?;
        shell("mount -o remount,nr_blocks=2 /run/disk")?;
        wait_for_entry(&service).await?;

        node.configure("other.example", true)?;
        wait(&service, "no entry", || read(HOSTS) == before).await
    })
}

#[test]
fn a_service_that_has_lost_its_mount_of_the_file_restarts() -> Result<()> {
    const UNIT: &str = "mount --bind /etc/hosts /etc/hosts; mount -o remount,bind,ro /etc";
    const POD: &str = "cp -a /etc /run; mount --bind /etc/hosts /run/etc/hosts
        mount --rbind /run/etc /etc";
    with_node(async |node| {
        node.answer(Reply::NxDomain);
        for mounts in [UNIT, POD] {
            let mut service = node.start(mounts)?;
            wait_for_entry(&service).await?;
            node.etc.write("hosts", ORIGINAL)?;
            ensure!(service.wait_for_exit(TIMEOUT).await?.success());
        }
        Ok(())
    })
}
