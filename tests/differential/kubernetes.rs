//! Real API servers. All trials share them, because each takes seconds to start.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::task::JoinHandle;

use super::servers::Servers;
use lab::client::Client;
use lab::kubernetes::{self, WIDGETS, create_widget, update_widget, wait_until_served};
use lab::process::{Process, ProcessSpec};

/// Name of the widget that changes all the time.
pub(crate) const CHANGING_WIDGET: &str = "changing";
/// Number and size of the widgets that make a list large.
const LARGE_WIDGETS: usize = 60;
const LARGE_WIDGET_BYTES: usize = 100_000;
const ETCD_HOST: u8 = 9;
const ETCD_PORT: u16 = 2379;
const ETCD_START_TIMEOUT: Duration = Duration::from_secs(30);
const UPDATE_TIMEOUT: Duration = Duration::from_secs(1);

/// Real API servers on one etcd, and a client that changes a widget.
pub(crate) struct KubernetesServers {
    pub(crate) servers: Servers,
    writer: JoinHandle<()>,
}

impl KubernetesServers {
    pub(crate) async fn start(program: &Path) -> Result<KubernetesServers> {
        let mut servers = Servers::prepare(program)?;
        let etcd = servers.subnet.addr(ETCD_HOST, ETCD_PORT);
        let args = kubernetes::etcd_args(etcd, &servers.dir().join("etcd"));
        let (name, program, dir) = ("etcd".to_owned(), program.to_owned(), servers.dir().to_owned());
        let mut process = Process::start(ProcessSpec { name, program, args, dir, socket: None })?;
        process.wait_until_ready(ETCD_START_TIMEOUT).await?;
        servers.etcd = Some(process);
        servers.client_certificate = Some(servers.ca.client_certificate("differential", "system:masters")?);
        let ca = servers.ca.cert_file();
        for server in &mut servers.all {
            // Without a delay the port closes immediately, and pending requests go on.
            server.args = kubernetes::apiserver_args(&server.options, etcd, &ca, "0s");
        }
        servers.restore().await?;
        let clients: Vec<Client> =
            servers.all.iter().map(|server| Ok(servers.client(server.addr)?.with_path(WIDGETS))).collect::<Result<_>>()?;
        create_widgets(clients.first().context("an apiserver")?).await?;
        for client in &clients {
            wait_until_served(&client.with_path(&format!("{WIDGETS}/{CHANGING_WIDGET}"))).await?;
        }
        Ok(KubernetesServers { servers, writer: tokio::spawn(update_widget(CHANGING_WIDGET, clients, UPDATE_TIMEOUT)) })
    }
}

impl Drop for KubernetesServers {
    fn drop(&mut self) {
        self.writer.abort();
    }
}

async fn create_widgets(client: &Client) -> Result<()> {
    kubernetes::define_widgets(client).await?;
    create_widget(client, CHANGING_WIDGET, 1).await?;
    for number in 0..LARGE_WIDGETS {
        create_widget(client, &format!("large-{number}"), LARGE_WIDGET_BYTES).await?;
    }
    Ok(())
}
