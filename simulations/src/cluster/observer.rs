//! Measures what one fault does to two halves of the workers. Those with odd numbers use the load
//! balancer, the others prismesh.

use std::collections::HashMap;
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsFd as _;
use std::process::Stdio;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use http_body_util::BodyExt as _;
use hyper::Method;
use lab::ca::CertificateFiles;
use lab::client::{Client, get_request, request, send_request};
use lab::kubernetes::create;
use lab::network::host_ip;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::report::{self, Figures};

const INTERVAL: Duration = Duration::from_millis(500);
/// client-go's limit for a TLS handshake, and kubelet's for a heartbeat.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit for the observer's own requests.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Limit for both halves to work normally, before the fault and after its end.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);
/// A kubelet renews its lease every 10 s.
const NORMAL_LEASE_AGE: Duration = Duration::from_secs(12);

const PODS: &str = "/api/v1/namespaces/default/pods";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// Command line of the observer.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Shell commands that start the fault
    begin: String,
    /// Shell commands that wait and end the fault
    end: String,
    /// An apiserver that the fault spares, if there is one
    #[arg(long)]
    apiserver: SocketAddr,
    /// Number of workers
    #[arg(long)]
    workers: u8,
    /// Seconds by which new pods may run later through prismesh
    #[arg(long, default_value_t = report::TOLERANCE.as_secs())]
    pod_tolerance: u64,
}

/// The workers that use one path to the API. The first one also runs a watch and sends requests.
struct Half {
    nodes: Vec<String>,
    server: SocketAddr,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Each node's last `renewTime`, and when it was first seen.
    leases: HashMap<String, (Value, Instant)>,
    last_event: Option<Instant>,
    /// When the new pods were requested, until they run.
    pods_requested: Option<Instant>,
    now: Figures,
    worst: Figures,
}

/// Runs the fault and prints the figures. Fails if one is worse through prismesh.
pub async fn observe(options: Options) -> Result<()> {
    let admin = CertificateFiles {
        cert: "/run/shared/admin.crt".into(),
        key: "/run/shared/admin.key".into(),
    };
    let api = Client::new(
        options.apiserver,
        "/version",
        "/run/shared/ca.crt".as_ref(),
        Some(&admin),
    )?;
    create(
        &api,
        CONFIG_MAPS,
        "application/json",
        json!({"metadata": {"name": "tick"}}).to_string(),
    )
    .await?;
    let halves = [
        (1, (host_ip(10), 6443).into()),
        (2, (Ipv4Addr::LOCALHOST, 7445).into()),
    ]
    .map(|(first, server)| {
        let nodes = (first..=options.workers)
            .step_by(2)
            .map(|number| format!("worker-{number}"))
            .collect();
        Arc::new(Half {
            nodes,
            server,
            state: Mutex::default(),
        })
    });
    let label = format!("fault-{:08x}", rand::random::<u32>());
    let _watches = halves
        .clone()
        .map(|half| AbortOnDropHandle::new(tokio::spawn(half.watch())));
    tokio::spawn(sample(api.clone(), halves.clone(), label.clone()));
    halves
        .iter()
        .try_for_each(|half| half.send_requests(&api))?;
    wait_until_normal(&halves)
        .await
        .context("before the fault")?;
    halves
        .iter()
        .for_each(|half| half.state().worst = Figures::default());
    shell(&options.begin).await?;
    tokio::try_join!(
        shell(&options.end),
        halves[0].create_pods(&api, &label),
        halves[1].create_pods(&api, &label)
    )?;
    let recovered = wait_until_normal(&halves).await.context("after the fault");
    let worst = halves.each_ref().map(|half| half.state().worst);
    report::compare(
        &worst,
        halves[0].nodes.len(),
        Duration::from_secs(options.pod_tolerance),
    )?;
    recovered
}

async fn shell(commands: &str) -> Result<()> {
    ensure!(
        Command::new("bash")
            .args(["-ec", commands])
            .status()
            .await?
            .success(),
        "failed: {commands}"
    );
    Ok(())
}

async fn wait_until_normal(halves: &[Arc<Half>; 2]) -> Result<()> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    while !halves.iter().all(|half| half.state().is_normal()) {
        ensure!(
            Instant::now() < deadline,
            "the cluster does not work: {:?}",
            halves.each_ref().map(|half| half.state().now)
        );
        sleep(INTERVAL).await;
    }
    Ok(())
}

/// Changes the object that the watches follow, and reads nodes, leases and pods. Turns to the next
/// apiserver after an error.
async fn sample(mut api: Client, halves: [Arc<Half>; 2], label: String) {
    let (tick, pods) = (
        format!("{CONFIG_MAPS}/tick"),
        format!("{PODS}?labelSelector={label}"),
    );
    let mut apiservers = (11..=13).cycle();
    loop {
        let object = json!({"metadata": {"name": "tick"}, "data": {"tick": rand::random::<u64>().to_string()}});
        // Errors are expected while the API is down.
        let _ = api
            .send(
                request(Method::PUT, &tick, "application/json", object.to_string()),
                SAMPLE_TIMEOUT,
            )
            .await;
        if let Ok((nodes, leases, pods)) = tokio::try_join!(
            list(&api, "/api/v1/nodes"),
            list(&api, LEASES),
            list(&api, &pods)
        ) {
            halves
                .iter()
                .for_each(|half| half.record(&nodes, &leases, &pods));
        } else if let Some(next) = apiservers.next() {
            api.addr.set_ip(host_ip(next));
        }
        sleep(INTERVAL).await;
    }
}

async fn list(api: &Client, path: &str) -> Result<Vec<Value>> {
    let exchange = async {
        send_request(api.connect().await?, get_request(path)?, |body| async {
            Ok(body.collect().await?.to_bytes())
        })
        .await
    };
    let mut list: Value = serde_json::from_slice(&timeout(SAMPLE_TIMEOUT, exchange).await??)?;
    Ok(serde_json::from_value(list["items"].take())?)
}

impl State {
    fn is_normal(&self) -> bool {
        self.last_event
            .is_some_and(|event| event.elapsed() < 2 * INTERVAL)
            && self.pods_requested.is_none()
            && self.now.not_ready == 0
            && self
                .leases
                .values()
                .map(|(_, seen)| seen.elapsed())
                .max()
                .is_some_and(|age| age < NORMAL_LEASE_AGE)
    }
}

impl Half {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record(&self, nodes: &[Value], leases: &[Value], pods: &[Value]) {
        let is_own = |name: &Value| self.nodes.iter().any(|node| name == node);
        let State {
            leases: known,
            last_event,
            pods_requested,
            now,
            worst,
        } = &mut *self.state();
        let conditions = nodes
            .iter()
            .filter(|node| is_own(&node["metadata"]["name"]));
        let conditions = conditions
            .filter_map(|node| node["status"]["conditions"].as_array())
            .flatten();
        now.not_ready = self.nodes.len()
            - conditions
                .filter(|one| one["type"] == "Ready" && one["status"] == "True")
                .count();
        now.lease_age = known
            .values()
            .map(|(_, seen)| seen.elapsed())
            .max()
            .unwrap_or_default();
        for lease in leases
            .iter()
            .filter(|lease| is_own(&lease["metadata"]["name"]))
        {
            let (name, renewed) = (
                lease["metadata"]["name"].to_string(),
                &lease["spec"]["renewTime"],
            );
            if known.get(&name).is_none_or(|(before, _)| before != renewed) {
                known.insert(name, (renewed.clone(), Instant::now()));
            }
        }
        now.watch_silence = last_event.map(|event| event.elapsed()).unwrap_or_default();
        now.pod_wait = pods_requested
            .map(|requested| requested.elapsed())
            .unwrap_or_default();
        let running = pods
            .iter()
            .filter(|pod| is_own(&pod["spec"]["nodeName"]) && pod["status"]["phase"] == "Running");
        pods_requested.take_if(|_| running.count() == self.nodes.len());
        worst.keep_worse(now);
    }

    async fn create_pods(&self, api: &Client, label: &str) -> Result<()> {
        self.state().pods_requested = Some(Instant::now());
        for node in &self.nodes {
            let containers =
                json!([{"name": "sleep", "image": "shell:1", "command": ["sleep", "infinity"]}]);
            let pod = json!({
                "metadata": {"name": format!("{label}-{node}"), "labels": {label: ""}},
                "spec": {"nodeName": node, "hostNetwork": true, "automountServiceAccountToken": false, "containers": containers},
            });
            // Under load, a control plane needs longer to return than `create` waits.
            if create(api, PODS, "application/json", pod.to_string())
                .await
                .is_err()
            {
                create(api, PODS, "application/json", pod.to_string()).await?;
            }
        }
        Ok(())
    }

    /// Runs a watch with kubectl, and starts it again when it ends.
    async fn watch(self: Arc<Half>) -> Result<()> {
        loop {
            let mut kubectl = Command::new("nsenter")
                .args([
                    &format!("--net=/run/netns/{}", self.nodes[0]),
                    "kubectl",
                    "--tls-server-name=kubernetes",
                ])
                .args([&format!("--server=https://{}", self.server), "get", "--raw"])
                .arg(format!(
                    "{CONFIG_MAPS}?watch=1&fieldSelector=metadata.name=tick"
                ))
                .stdout(Stdio::piped())
                .stderr(Stdio::null())
                .kill_on_drop(true)
                .spawn()?;
            let mut events = BufReader::new(kubectl.stdout.take().context("its output")?).lines();
            while events.next_line().await?.is_some() {
                let mut state = self.state();
                let watch_silence = state
                    .last_event
                    .replace(Instant::now())
                    .map(|event| event.elapsed())
                    .unwrap_or_default();
                state.worst.keep_worse(&Figures {
                    watch_silence,
                    ..Figures::default()
                });
            }
            sleep(2 * INTERVAL).await;
        }
    }

    /// Sends requests over new connections from now on, on a thread in the node's network
    /// namespace.
    fn send_requests(self: &Arc<Half>, api: &Client) -> Result<()> {
        let namespace = File::open(format!("/run/netns/{}", self.nodes[0]))?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let (half, client) = (self.clone(), api.with_addr(self.server));
        std::thread::spawn(move || {
            rustix::thread::move_into_link_name_space(namespace.as_fd(), None)
                .expect("root may enter a namespace");
            runtime.block_on(async {
                loop {
                    tokio::spawn(half.clone().send_request(client.clone()));
                    sleep(INTERVAL).await;
                }
            })
        });
        Ok(())
    }

    /// A request fails if it gets no connection. What an apiserver does after its first byte is not
    /// up to the path.
    async fn send_request(self: Arc<Half>, client: Client) {
        let has_failed = client
            .get(REQUEST_TIMEOUT)
            .await
            .is_err_and(|error| error.before_first_byte);
        let worst = &mut self.state().worst;
        worst.connections += 1;
        worst.failed_connections += usize::from(has_failed);
    }
}
