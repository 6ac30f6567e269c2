//! Where a client connects to.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use ipnet::IpNet;

use crate::config::{Host, HostPort};
use crate::root::clients::Process;
use crate::root::resolve::resolve;
use crate::world::address::dialable;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    /// A URL.
    pub(super) server: String,
    pub(super) server_name: Option<String>,
}

impl Target {
    /// [`None`] if the URL is invalid, or has a path or a password.
    pub(crate) fn address(&self) -> Option<HostPort> {
        let authority = self
            .server
            .trim_start_matches("https://")
            .trim_end_matches('/');
        authority
            .parse()
            .or_else(|_| format!("{authority}:443").parse())
            .ok()
    }

    /// The URL without a password.
    pub(crate) fn url(&self) -> &str {
        self.server.rsplit('@').next().unwrap_or_default()
    }

    /// The resolved addresses of the server.
    pub(crate) async fn servers(&self) -> Vec<SocketAddr> {
        let Some(address) = self.address() else {
            return Vec::new();
        };
        resolve(&address).await
    }

    pub(super) async fn is_loopback(&self) -> bool {
        self.servers()
            .await
            .iter()
            .any(|server| server.ip().is_loopback())
    }

    /// Whether the server is one of these listeners.
    pub(crate) async fn is_one_of(&self, listeners: &[SocketAddr]) -> bool {
        let servers = self.servers().await;
        listeners
            .iter()
            .any(|listener| servers.contains(&dialable(*listener)))
    }

    /// Fails if a client would connect to an HTTP proxy instead of this server. Without a process,
    /// the environment of this command is used.
    pub(crate) fn check_no_proxy(&self, client: Option<&Process>) -> Result<()> {
        let variable = |name: &str| {
            let values = [name.to_uppercase(), name.into()]
                .into_iter()
                .filter_map(|name| match client {
                    Some(client) => client.variable(&name),
                    None => std::env::var(name).ok(),
                });
            values
                .into_iter()
                .find(|value| !value.is_empty())
                .unwrap_or_default()
        };
        let is_direct = |address| is_exempt(&address, &variable("no_proxy"));
        ensure!(
            variable("https_proxy").is_empty() || self.address().is_none_or(is_direct),
            "HTTPS_PROXY is set, and the proxy cannot reach this node's agent; add the host of {} to NO_PROXY",
            self.url()
        );
        Ok(())
    }
}

/// Whether a Go program with this value of `NO_PROXY` connects directly. Go does not resolve a name
/// for that decision.
fn is_exempt(HostPort { host, port }: &HostPort, no_proxy: &str) -> bool {
    let list = format!("localhost,127.0.0.0/8,::1,{no_proxy}").to_lowercase();
    list.split(',').enumerate().any(|(position, entry)| {
        let entry = entry.trim();
        let entry = entry.strip_suffix(&format!(":{port}")).unwrap_or(entry);
        let domain = entry.trim_start_matches(['*', '.']);
        entry == "*"
            || match host {
                Host::Ip(ip) => {
                    entry.trim_matches(['[', ']']).parse() == Ok(*ip)
                        || entry
                            .parse()
                            .is_ok_and(|network: IpNet| network.contains(ip))
                }
                // Subdomains of `localhost` are not exempt by default.
                Host::Name(name) => {
                    name == entry || position > 0 && name.ends_with(&format!(".{domain}"))
                }
            }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_is_read_as_go_reads_it() {
        for (address, no_proxy, expected) in [
            ("localhost:7445", "", true),
            ("a.localhost:7445", "", false),
            ("127.0.0.2:7445", "", true),
            ("[::1]:7445", "", true),
            ("api.internal:7445", "127.0.0.1,", false),
            ("api.internal:7445", "*", true),
            ("api.internal:7445", "x, API.internal:7445", true),
            ("api.internal:7445", "api.internal:443", false),
            ("api.internal:7445", "internal", true),
            ("api.internal:7445", "*.internal", true),
            ("api.internal:7445", ".api.internal,ternal", false),
            ("10.0.0.1:7445", "10.0.0.0/8", true),
            ("10.0.0.1:7445", "10.0.0.2", false),
            ("[fd00::1]:7445", "[fd00::1]:7445", true),
        ] {
            let is_exempt = is_exempt(&address.parse().unwrap(), no_proxy);
            assert_eq!(is_exempt, expected, "{address} with {no_proxy}");
        }
    }
}
