//! Waits until requests succeed on the paths that this node's clients take.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use crate::admin::Status;
use crate::admin::status::RedirectState;
use crate::config::Config;
use crate::config::redirect::{Clients, Redirect};
use crate::engine::Source;
use crate::engine::policy::REDIRECT_HOLD_DOWN;
use crate::root::kubernetes::Client;
use crate::root::redirect::options::check_certificates;
use crate::root::redirect::{connect_through, redirects};
use crate::root::service::pass::agent_config;
use crate::root::state::{File, agent_status};
use crate::support::text::list;
use crate::world::address::dialable;

/// An agent that works needs about 2 s to find the apiservers and to activate the redirect. After a
/// crash it holds the redirect down first.
const PROOF_TIMEOUT: Duration = REDIRECT_HOLD_DOWN.saturating_add(Duration::from_secs(10));
const PROOF_INTERVAL: Duration = Duration::from_millis(250);

/// Returns lines that say what works. The agent runs as `user`.
pub(super) async fn wait(client: &Client, user: u32) -> Result<String> {
    let config = agent_config().await?;
    let proof = Proof {
        client,
        config: &config,
        user,
    };
    let deadline = Instant::now() + PROOF_TIMEOUT;
    let mut result = proof.attempt().await;
    while result.is_err() && Instant::now() < deadline {
        sleep(PROOF_INTERVAL).await;
        result = proof.attempt().await;
    }

    // A certificate without the endpoint's name explains a failure better than its effect does.
    if let Some(endpoint) = &config.redirect {
        let upstreams = agent_status().await?.upstreams;
        let apiservers = upstreams.iter().map(|upstream| upstream.endpoint.addr());
        check_certificates(&client.ca, endpoint, apiservers).await?;
    }
    if let Err(error) = &result
        && let Some(problems) = File::Problems.read()?
    {
        let problems = String::from_utf8_lossy(&problems);
        bail!(
            "{error:#}. The root service reports: {}",
            problems.trim().replace('\n', "; ")
        );
    }
    result
}

struct Proof<'a> {
    client: &'a Client,
    config: &'a Config,
    user: u32,
}

impl Proof<'_> {
    /// Sends a request through the agent's listener, and through each redirect.
    async fn attempt(&self) -> Result<String> {
        let status = agent_status().await?;
        let seeds = list(&status.seeds);
        let mut apiservers = Vec::new();
        for upstream in &status.upstreams {
            if upstream.can_serve() && upstream.sources != [Source::LoadBalancer] {
                apiservers.push(upstream.endpoint);
            }
        }
        ensure!(
            !apiservers.is_empty(),
            "the agent can use no apiserver. Check that its seeds ({seeds}) run and can be reached over UDP, and see \
             `journalctl -u prismesh`"
        );
        let mut lines = format!("The agent uses the apiservers {}.\n", list(apiservers));

        let listener = status.listen.first().context("the agent has no listener")?;
        let stream = TcpStream::connect(dialable(*listener)).await?;
        self.client
            .try_connection(stream, &status.server_name)
            .await?;

        let redirects = redirects(self.config).await?;
        for clients in [Clients::Host, Clients::Pods] {
            // A name may have addresses to which this node has no route, so one address is enough.
            let mut result = Ok(String::new());
            for redirect in redirects
                .iter()
                .filter(|redirect| redirect.clients == clients)
            {
                result = self.try_redirect(redirect, &status).await;
                if result.is_ok() {
                    break;
                }
            }
            lines += &result?;
        }
        if status.isolated {
            lines += &format!(
                "Warning: no seed ({seeds}) has answered yet. Check that UDP reaches them.\n"
            );
        }
        Ok(lines)
    }

    async fn try_redirect(&self, redirect: &Redirect, status: &Status) -> Result<String> {
        let address = redirect.address;
        let Some(found) = status
            .redirects
            .iter()
            .find(|found| found.address == address)
        else {
            bail!("the agent does not redirect {address}");
        };
        match found.state {
            RedirectState::Active => {}
            RedirectState::Local => return Ok(format!("{found}.\n")),
            _ => return Err(anyhow!("{found}")),
        }
        let name = match (&self.config.redirect, redirect.clients) {
            (Some(endpoint), Clients::Host) => endpoint.host.to_string(),
            _ => address.ip().to_string(),
        };
        let stream = connect_through(redirect, self.user).await?;
        self.client.try_connection(stream, &name).await?;
        Ok(format!("{found}, and a request has succeeded.\n"))
    }
}
