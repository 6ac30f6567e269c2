//! The root service of an enabled node, with an API that has only the list of apiservers.

use std::fs;
use std::future::pending;
use std::ops::Range;

use futures_util::{StreamExt as _, stream};
use http_body_util::StreamBody;
use hyper::body::Frame;
use hyper::server::conn::{http1, http2};
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use lab::machine::AGENT_FILE;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::node::*;
use crate::support::*;

const APISERVER: &str = "192.0.2.11:6443";
/// An apiserver that answers `/readyz` with 401.
const HARDENED: &str = "192.0.2.12:6443";
/// An apiserver with the cluster's certificate, and the etcd that was abandoned at a restore.
const ABANDONED: &str = "192.0.2.13:6443";
const CLUSTER_FILE: &str = "/var/lib/prismesh-root/cluster.json";
const RELAY: &str = "192.0.2.66:6443";

/// A node that was enabled with a kubeconfig for this user.
async fn enabled_node(user: Value) -> Result<Node> {
    let mut node = Node::new("192.0.2.9:6443").await?;
    node.agent = node
        .agent
        .without_flag("--static-endpoint")
        .without_flag("--redirect");
    node.write_config()?;
    let cluster = json!({"server": format!("https://{LOAD_BALANCER}"), "certificate-authority": "/etc/ca.crt"});
    let kubeconfig = json!({
        "clusters": [{"name": "a", "cluster": cluster}],
        "users": [{"name": "a", "user": user}],
        "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
        "current-context": "a",
    });
    node.etc
        .write("ca.crt", fs::read(node.env.ca.cert_file())?)?;
    node.etc.write("kubelet.conf", kubeconfig.to_string())?;
    let enrolment =
        json!({"access": {"machine": {"kubeconfig": "/etc/kubelet.conf"}}, "choices": {}});
    fs::create_dir("/var/lib/prismesh-root")?;
    fs::write(
        "/var/lib/prismesh-root/enrolment.json",
        enrolment.to_string(),
    )?;
    Ok(node)
}

/// Serves pings and probes. `answer` gives the status and body for a path of the API, or stalls the request.
/// A watch stays open after that body.
fn serve(
    node: &Node,
    address: &str,
    answer: impl Fn(&str) -> Option<(u16, Value)> + Clone + Send + 'static,
) -> Result<()> {
    let certificate = node
        .env
        .ca
        .server_certificate("api", &["192.0.2.10".parse()?])?;
    let mut tls = certificate.server_config()?;
    tls.alpn_protocols = vec![b"h2".into(), b"http/1.1".into()];
    let tls = tokio_rustls::TlsAcceptor::from(std::sync::Arc::new(tls));
    let listener = inside("servers", || std::net::TcpListener::bind(address))?;
    listener.set_nonblocking(true)?;
    let listener = tokio::net::TcpListener::from_std(listener)?;
    let readyz = if address == HARDENED { 401 } else { 200 };
    let service = hyper::service::service_fn(move |request: Request<_>| {
        let answer = match request.uri().path() {
            path if path.starts_with("/api") => {
                answer(path).map(|(status, body)| (status, format!("{body}\n")))
            }
            _ => Some((readyz, "ok".to_owned())),
        };
        let is_watch = request.uri().to_string().contains("watch=true");
        async move {
            let Some((status, body)) = answer else {
                pending::<!>().await;
            };
            let frame = Ok::<_, !>(Frame::data(bytes::Bytes::from(body)));
            let frames = stream::iter([frame]).chain(stream::pending());
            let frames = frames.take(if is_watch { usize::MAX } else { 1 });
            Response::builder()
                .status(status)
                .body(StreamBody::new(frames))
        }
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (handshake, service) = (tls.accept(stream), service.clone());
            tokio::spawn(async move {
                let io = TokioIo::new(handshake.await?);
                if io.inner().get_ref().1.alpn_protocol() == Some(b"h2") {
                    let server = http2::Builder::new(TokioExecutor::new());
                    server.serve_connection(io, service).await?;
                } else {
                    http1::Builder::new().serve_connection(io, service).await?;
                }
                anyhow::Ok(())
            });
        }
    });
    Ok(())
}

fn failure(code: u16, reason: &str) -> (u16, Value) {
    (
        code,
        json!({"status": "Failure", "code": code, "reason": reason}),
    )
}

/// An API whose Service lists these hosts.
fn api_with(listed: watch::Receiver<Range<u8>>) -> impl Fn(&str) -> Option<(u16, Value)> + Clone {
    move |path: &str| {
        if !path.contains("/endpointslices/") {
            return Some(failure(403, "Forbidden"));
        }
        Some((200, slice(listed.borrow().clone(), 6443)))
    }
}

fn slice(hosts: Range<u8>, port: u16) -> Value {
    let addresses: Vec<String> = hosts.map(|host| format!("192.0.2.{host}")).collect();
    json!({
        "metadata": {"name": "kubernetes"},
        "ports": [{"port": port}],
        "endpoints": [{"addresses": addresses}],
    })
}

/// Serves an API that may be watched. A read gets the slice `read`, and a watch gets `watched`.
/// Returns the paths of all requests.
fn serve_with_watches(
    node: &Node,
    address: &str,
    read: Value,
    watched: Value,
) -> Result<watch::Receiver<Vec<String>>> {
    let (record, paths) = watch::channel(Vec::new());
    serve(node, address, move |path| {
        record.send_modify(|paths| paths.push(path.to_owned()));
        Some(match path.rsplit('/').next()? {
            "kubernetes" if path.contains("/endpointslices/") => (200, read.clone()),
            "endpointslices" => (200, json!({"type": "ADDED", "object": watched})),
            "prismesh" => failure(404, "NotFound"),
            "secrets" => (200, json!({"type": "ADDED", "object": {"metadata": {}}})),
            _ => failure(403, "Forbidden"),
        })
    })?;
    Ok(paths)
}

/// Serves an API whose Service lists only [`APISERVER`], there and at the load balancer.
fn serve_real_cluster(node: &Node) -> Result<()> {
    for address in [LOAD_BALANCER, APISERVER] {
        serve_with_watches(node, address, slice(11..12, 6443), slice(11..12, 6443))?;
    }
    Ok(())
}

/// A node that has followed a restore of etcd from [`ABANDONED`] to [`APISERVER`].
async fn node_after_restore() -> Result<Node> {
    let node = enabled_node(json!({"token": "a"})).await?;
    let cluster = json!({
        "listed": [APISERVER],
        "departed": {ABANDONED: 0},
        "endpoint": {"redirected": LOAD_BALANCER},
    });
    fs::write(CLUSTER_FILE, cluster.to_string())?;
    Ok(node)
}

fn saved_list() -> Value {
    let cluster = serde_json::from_slice(&fs::read(CLUSTER_FILE).unwrap_or_default());
    cluster.unwrap_or(Value::Null)["listed"].clone()
}

/// Waits until the root service has read the list twice, or has saved another one.
async fn wait_for_second_read(paths: &watch::Receiver<Vec<String>>) -> Result<()> {
    let has_decided = async || {
        let reads = paths.borrow().join(" ").matches("/endpointslices/").count();
        reads >= 2 || saved_list() != json!([APISERVER])
    };
    wait_until("the list is read again", secs(60), has_decided).await?;
    Ok(())
}

#[test]
fn an_abandoned_cluster_is_neither_believed_nor_watched() -> Result<()> {
    in_namespace_as_root(async {
        let node = node_after_restore().await?;
        let foreign = slice(13..14, 6443);
        let paths = serve_with_watches(&node, ABANDONED, foreign.clone(), foreign)?;
        let service = node.start_service("root", USER, LOADED).await?;
        wait_for_second_read(&paths).await?;
        ensure!(saved_list() == json!([APISERVER]), "{}", service.output());
        ensure!(!paths.borrow().iter().any(|path| path.ends_with("/secrets")));
        Ok(())
    })
}

#[test]
fn a_watch_cannot_deliver_the_list_of_an_abandoned_cluster() -> Result<()> {
    in_namespace_as_root(async {
        let node = node_after_restore().await?;
        let paths = serve_with_watches(&node, ABANDONED, slice(11..12, 6443), slice(13..14, 6443))?;
        let service = node.start_service("root", USER, LOADED).await?;
        wait_for_second_read(&paths).await?;
        ensure!(saved_list() == json!([APISERVER]), "{}", service.output());
        Ok(())
    })
}

#[test]
fn foreign_lists_are_read_less_and_less_often() -> Result<()> {
    in_namespace_as_root(async {
        let node = node_after_restore().await?;
        let paths = serve_with_watches(&node, ABANDONED, slice(11..12, 6443), slice(13..14, 6443))?;
        let _service = node.start_service("root", USER, LOADED).await?;
        let watches = || {
            let paths = paths.borrow();
            let is_watch = |path: &&String| path.ends_with("/endpointslices");
            paths.iter().filter(is_watch).count()
        };
        wait_until("the first watch", secs(60), async || watches() >= 1).await?;
        let began = Instant::now();
        wait_until("the fifth watch", secs(90), async || watches() >= 5).await?;
        ensure!(began.elapsed() > secs(10), "{:?}", began.elapsed());
        Ok(())
    })
}

#[test]
fn a_returning_load_balancer_corrects_a_list_that_changed_in_steps() -> Result<()> {
    in_namespace_as_root(async {
        let node = node_after_restore().await?;
        serve_with_watches(&node, ABANDONED, slice(11..14, 6443), slice(13..14, 6443))?;
        let service = node.start_service("root", USER, LOADED).await?;
        let is_misled = async || saved_list() == json!([ABANDONED]);
        wait_until("the node is misled", TIMEOUT, is_misled).await?;

        serve_real_cluster(&node)?;
        let is_back = async || saved_list() == json!([APISERVER]);
        let waited = wait_until("the list is corrected", secs(60), is_back).await;
        waited.map(drop).with_context(|| service.output())
    })
}

#[test]
fn the_file_of_a_newer_build_stays_as_it_is_and_a_damaged_one_is_replaced() -> Result<()> {
    in_namespace_as_root(async {
        let node = enabled_node(json!({"token": "a"})).await?;
        serve_real_cluster(&node)?;
        let newer = json!({"listed": [ABANDONED], "endpoint": {"later": 1}}).to_string();
        fs::write(CLUSTER_FILE, &newer)?;
        let service = node
            .start_service(
                "root",
                USER,
                "cannot follow the API: /var/lib/prismesh-root/cluster.json has a format",
            )
            .await?;
        ensure!(service.output().contains("install the newer prismesh"));
        ensure!(fs::read_to_string(CLUSTER_FILE)? == newer);

        fs::write(CLUSTER_FILE, &newer[..20])?;
        let is_replaced = async || saved_list() == json!([APISERVER]);
        let waited = wait_until("the file is replaced", secs(60), is_replaced).await;
        waited.map(drop).with_context(|| service.output())
    })
}

/// Passes each connection to `listener` on to [`APISERVER`].
fn relay(listener: std::net::TcpListener) -> Result<()> {
    listener.set_nonblocking(true)?;
    let listener = tokio::net::TcpListener::from_std(listener)?;
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut server = tokio::net::TcpStream::connect(APISERVER).await?;
                tokio::io::copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
    Ok(())
}

#[test]
fn only_a_server_in_the_nodes_own_network_becomes_its_apiserver() -> Result<()> {
    const OWN: &str = "198.51.1.1";
    in_namespace_as_root(async {
        let node = enabled_node(json!({"token": "a"})).await?;
        let (list, port) = watch::channel(6443);
        for address in [LOAD_BALANCER, APISERVER] {
            let port = port.clone();
            serve(&node, address, move |path| {
                if !path.contains("/endpointslices/") {
                    return Some(failure(403, "Forbidden"));
                }
                let mut slice = slice(0..0, *port.borrow());
                slice["endpoints"][0]["addresses"] = json!([OWN]);
                Some((200, slice))
            })?;
        }
        let own_after = async |port: u16| {
            list.send_replace(port);
            let service = node
                .start_service(&format!("root-{port}"), USER, "")
                .await?;
            let is_read = async || saved_list() == json!([format!("{OWN}:{port}")]);
            wait_until("the list is read", secs(60), is_read)
                .await
                .with_context(|| service.output())?;
            let cluster: Value = serde_json::from_slice(&fs::read(CLUSTER_FILE)?)?;
            anyhow::Ok(cluster["own-apiserver"].clone())
        };

        // A host port hides whatever listens at its number.
        let _hidden = std::net::TcpListener::bind((OWN, 30443))?;
        shell(&format!(
            "nft 'table ip portmap {{ chain output {{ type nat hook output priority -100;
                ip daddr {OWN} tcp dport 30443 dnat to {APISERVER}; }}; }}'"
        ))?;
        ensure!(own_after(30443).await? == Value::Null);

        for port in [6443, 8443] {
            relay(std::net::TcpListener::bind((OWN, port))?)?;
        }
        ensure!(own_after(6443).await? == format!("{OWN}:6443"));
        for port in [8443, 1] {
            ensure!(own_after(port).await? == format!("{OWN}:6443"), "{port}");
        }
        Ok(())
    })
}

/// Sets `allow-cidrs` to one entry.
fn allow(node: &Node, entry: &str) -> Result<()> {
    let agent = node.agent.clone().flag("--allow-cidr", entry);
    node.etc.write(CONFIG, agent.config())
}

#[test]
fn an_empty_or_excluded_list_changes_nothing() -> Result<()> {
    in_namespace_as_root(async {
        let node = node_after_restore().await?;
        allow(&node, "192.0.2.0/24")?;
        serve_with_watches(
            &node,
            LOAD_BALANCER,
            slice(0..0, 6443),
            slice(11..12, 30443),
        )?;
        let service = node.start_service("root", USER, "192.0.2.11:30443").await?;
        ensure!(saved_list() == json!([APISERVER]), "{}", service.output());
        ensure!(service.output().contains("allow-cidrs excludes"));
        Ok(())
    })
}

#[test]
fn apiservers_on_another_port_are_used_once_allow_cidrs_names_it() -> Result<()> {
    in_namespace_as_root(async {
        let node = enabled_node(json!({"token": "a"})).await?;
        allow(&node, "192.0.2.0/24")?;
        for address in [LOAD_BALANCER, "192.0.2.11:8443"] {
            serve_with_watches(&node, address, slice(11..12, 8443), slice(11..12, 8443))?;
        }
        let service = node
            .start_service("root", USER, "allow-cidrs excludes 192.0.2.11:8443")
            .await?;
        ensure!(!service.output().contains("k0s"), "{}", service.output());

        allow(&node, "192.0.2.0/24:8443")?;
        let is_redirected = async || service.output().contains(LOADED);
        wait_until("the rules are loaded", TIMEOUT, is_redirected)
            .await
            .with_context(|| service.output())?;
        ensure!(saved_list() == json!(["192.0.2.11:8443"]));
        Ok(())
    })
}

#[test]
fn the_agent_gets_the_token_only_after_a_refused_probe() -> Result<()> {
    in_namespace_as_root(async {
        let node = enabled_node(json!({"token": "a"})).await?;
        let (list, listed) = watch::channel(11..12);
        for address in [LOAD_BALANCER, APISERVER, HARDENED] {
            serve(&node, address, api_with(listed.clone()))?;
        }
        let service = node.start_service("root", USER, LOADED).await?;
        fs::write("/var/lib/prismesh-root/probe-token", "the.token")?;
        let agent = node.agent_of_service().start().await?;
        agent
            .wait_for_state(APISERVER.parse()?, "ready", TIMEOUT)
            .await?;
        ensure!(run_prismesh(&["root-service", "--once", "--user", &USER.to_string()])?.0);
        let has_token =
            async || fs::read_to_string(AGENT_FILE).is_ok_and(|text| text.contains("the.token"));
        ensure!(
            !has_token().await,
            "the agent has a token that it does not need"
        );

        list.send_replace(11..13);
        let waited = wait_until("the agent has the token", secs(60), has_token).await;
        waited.map(drop).with_context(|| service.output())
    })
}

#[test]
fn a_node_follows_its_cluster_while_a_named_file_is_missing() -> Result<()> {
    in_namespace_as_root(async {
        let node = enabled_node(json!({"token": "a"})).await?;
        let (list, listed) = watch::channel(11..12);
        for address in [LOAD_BALANCER, APISERVER] {
            serve(&node, address, api_with(listed.clone()))?;
        }
        let service = node.start_service("root", USER, LOADED).await?;
        fs::remove_file(node.env.ca.cert_file())?;
        list.send_replace(11..13);
        let follows = async || {
            fs::read_to_string(AGENT_FILE)
                .is_ok_and(|text| text.contains(HARDENED) && text.contains("CERTIFICATE"))
        };
        let waited = wait_until("the agent has the new list", TIMEOUT, follows).await;
        waited.map(drop).with_context(|| service.output())
    })
}

#[test]
fn a_listed_relay_cannot_hide_the_repair_of_the_list() -> Result<()> {
    in_namespace_as_root(async {
        let node = enabled_node(json!({"token": "a"})).await?;
        // This admits the relay, and the real apiserver then needs no signature.
        allow(&node, "192.0.2.0/24")?;
        // At first, the Service lists host 66, which is `RELAY`, and 31 addresses without a server.
        let (list, listed) = watch::channel(66..98);
        let api = api_with(listed);
        serve(&node, LOAD_BALANCER, api.clone())?;
        serve(&node, APISERVER, api)?;
        let (stall, mut stalled) = watch::channel(());
        serve(&node, RELAY, move |_| {
            stall.send_replace(());
            None
        })?;
        let service = node.start_service("root", USER, LOADED).await?;
        let agent = node.agent_of_service().start().await?;
        timeout(allowed(secs(60)), stalled.changed()).await??;

        list.send_replace(11..12);
        let is_back = agent.wait_for_state(APISERVER.parse()?, "ready", secs(60));
        is_back.await.with_context(|| service.output())?;
        let client = node
            .env
            .client_of(LOAD_BALANCER.parse()?, "/apis/endpointslices/")?;
        for _ in 0..20 {
            client.get(allowed(TIMEOUT)).await?;
        }
        Ok(())
    })
}

#[test]
fn k0s_with_an_external_address_is_refused_with_its_remedy() -> Result<()> {
    in_namespace_as_root(async {
        let node = enabled_node(json!({"token": "a"})).await?;
        serve(&node, LOAD_BALANCER, |path| {
            if !path.contains("/endpoints/") {
                return Some(failure(404, "NotFound"));
            }
            let subset = json!({"addresses": [{"ip": "192.0.2.10"}], "ports": [{"port": 6443}]});
            Some((200, json!({"subsets": [subset]})))
        })?;
        let service = node
            .start_service("root", USER, "endpoint-reconciler")
            .await?;
        ensure!(service.output().contains("lists only the endpoint"));
        Ok(())
    })
}

#[test]
#[ignore = "slow: a minute"]
fn without_a_slice_a_new_apiserver_is_listed_within_minutes() -> Result<()> {
    in_namespace_as_root(async {
        let node = node_after_restore().await?;
        let (list, listed) = watch::channel(vec![json!({"ip": "192.0.2.11"})]);
        let (record, is_watching) = watch::channel(false);
        let api = move |path: &str| {
            let subset = json!({"addresses": *listed.borrow(), "ports": [{"port": 6443}]});
            Some(match path.rsplit('/').next()? {
                "kubernetes" if path.contains("/endpoints/") => (200, json!({"subsets": [subset]})),
                "endpointslices" | "secrets" => {
                    record.send_replace(true);
                    let object = json!({"apiVersion": "v1", "kind": "Any", "metadata": {"resourceVersion": "1"}});
                    (200, json!({"type": "BOOKMARK", "object": object}))
                }
                "kubernetes" | "prismesh" => failure(404, "NotFound"),
                _ => failure(403, "Forbidden"),
            })
        };
        for address in [LOAD_BALANCER, APISERVER] {
            serve(&node, address, api.clone())?;
        }
        let service = node.start_service("root", USER, LOADED).await?;
        let has_begun = async || *is_watching.borrow();
        wait_until("the watches begin", secs(60), has_begun).await?;

        list.send_modify(|list| list.push(json!({"ip": "192.0.2.12"})));
        let is_listed = async || saved_list() == json!([APISERVER, HARDENED]);
        let waited = wait_until("the apiserver is listed", secs(120), is_listed).await;
        waited.map(drop).with_context(|| service.output())
    })
}

#[test]
fn the_output_of_a_credential_program_is_never_published() -> Result<()> {
    in_namespace_as_root(async {
        let exec = json!({"command": "/bin/sh", "args": ["/etc/credentials"]});
        let node = enabled_node(json!({"exec": exec})).await?;
        let fails = "echo SECRET; echo SECRET >&2; exit 1";
        // The Kubernetes client runs the program twice when it is created. Those two runs return an
        // expired token, so the first request runs the program again, and that run fails.
        let expired =
            json!({"status": {"token": "a", "expirationTimestamp": "2000-01-01T00:00:00Z"}});
        let fails_later = format!(
            "echo >>/run/calls; [ $(wc -l </run/calls) -le 2 ] && exec echo '{expired}'; {fails}"
        );
        for (name, script) in [
            ("fails", fails),
            ("garbage", "echo 'status: [SECRET'"),
            ("renewal", &fails_later),
        ] {
            node.etc.write("credentials", script)?;
            // The root service logs each problem that it reports, so checking the log for the
            // secret also covers those reports.
            let mut service = node
                .start_service(name, USER, "cannot follow the API")
                .await?;
            service.kill();
            let log = service.output();
            ensure!(
                log.contains("kubeconfig's program") && !log.contains("SECRET"),
                "{log}"
            );
        }
        Ok(())
    })
}
