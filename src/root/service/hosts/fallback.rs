//! Remembers the load balancer's last DNS answer, and writes it to `/etc/hosts` while the name does
//! not resolve.

use std::net::IpAddr;

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::file::{self, HostsFile};
use super::outage::{MAX_LOOKUP_INTERVAL, Outage, Symptom};
use super::{dns, entry};
use crate::names::{LookupError, RESOLV_CONF, ask_name_servers};
use crate::protection::verdict::Finding;
use crate::root::node::state::{File, Writer};
use crate::root::node::user::Account;
use crate::support::text::list;
use crate::world::real::lacks_route;

pub(super) struct Fallback {
    last: LastAnswer,
    /// The current DNS outage of the load balancer's name; [`None`] while DNS is known to resolve
    /// it.
    outage: Option<Outage>,
    due: Instant,
}

/// The last successful DNS answer for the load balancer's name, saved in [`File::LastAnswer`].
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct LastAnswer {
    name: String,
    addresses: Vec<IpAddr>,
    /// Whether the servers behind the node's DNS forwarder (such as dnsmasq) could resolve the name
    /// when `addresses` last changed. If not, as with split DNS, their failure to resolve it now is
    /// no sign of an outage.
    is_known_upstream: bool,
}

impl Fallback {
    pub(super) fn load(name: &str) -> Result<Fallback> {
        let last = match File::LastAnswer.read_unless_damaged::<LastAnswer>()? {
            Some(last) if last.name == name => last,
            _ => LastAnswer {
                name: name.to_owned(),
                ..LastAnswer::default()
            },
        };
        Ok(Fallback {
            last,
            // Assume a DNS outage until a lookup succeeds, because the service may start during
            // one.
            outage: Some(Outage::new(Instant::now())),
            due: Instant::now(),
        })
    }

    pub(super) fn is_due(&self) -> bool {
        self.due <= Instant::now()
    }

    /// Resolves the load balancer's name, and adds or removes its entry in `/etc/hosts`
    /// accordingly.
    ///
    /// # Errors
    /// Fails if file access fails. Also returns a `Finding`, to report the node as degraded, while
    /// the name resolves only because of the entry.
    pub(super) async fn update(&mut self, file: &HostsFile, agent: Account) -> Result<()> {
        let begin = Instant::now();
        self.due = begin + MAX_LOOKUP_INTERVAL;
        let name = self.last.name.clone();
        let found = entry::find(&file::read()?, &name);
        if found.has_foreign_line {
            // The hosts file already has another line for this name, so no fallback is needed.
            return file.set_entry("");
        }
        if self.last.addresses.is_empty() {
            self.last.addresses.clone_from(&found.addresses);
        }

        let symptom = match ask_name_servers(RESOLV_CONF, &name).await {
            Err(LookupError::NoAddress(_)) => Symptom::NoAddress,
            Err(error) => bail!(error),
            Ok(_)
                if self.outage.is_some()
                    && dns::echoes(RESOLV_CONF, &self.last.addresses).await? =>
            {
                if dns::resolves_upstream(&name).await? {
                    Symptom::EchoOfLiveName
                } else if self.last.is_known_upstream {
                    Symptom::EchoOfDeadName
                } else {
                    Symptom::Echo
                }
            }
            Ok(answer) => {
                self.outage = None;
                self.due = self.due.min(begin + answer.ttl);
                file.set_entry("")?;
                return self.save(answer.addrs, agent).await;
            }
        };

        // Do not count time as a DNS outage while the node has no route to the load balancer, for
        // example during boot. An entry in `/etc/hosts` would not help then.
        let is_unreachable = |ip: &IpAddr| lacks_route((*ip, 443).into());
        if !self.last.addresses.is_empty() && self.last.addresses.iter().all(is_unreachable) {
            self.outage = None;
        }
        let outage = self.outage.get_or_insert(Outage::new(begin));
        let needs_entry = outage.decide(begin, symptom, !found.addresses.is_empty());
        self.due = outage.next_lookup(Instant::now());
        if needs_entry && !self.last.addresses.is_empty() {
            file.set_entry(&entry::lines(&name, &self.last.addresses))?;
            bail!(Finding::degraded(
                format!(
                    "{name} does not resolve, so /etc/hosts has its last addresses ({})",
                    list(&self.last.addresses)
                ),
                "repair DNS or create the name again; prismesh then removes its entry",
            ));
        }
        file.set_entry("")?;
        let has_just_returned = symptom == Symptom::EchoOfLiveName && !found.addresses.is_empty();
        if symptom != Symptom::NoAddress && !has_just_returned {
            bail!(Finding::degraded(
                format!("the local name server still answers for {name} from an old /etc/hosts"),
                "if this lasts, reload that server, for example with `systemctl reload dnsmasq`",
            ));
        }
        // The name does not resolve, or has only just recovered. Return no error: the module
        // `path_check` already reports a name that clients cannot resolve.
        Ok(())
    }

    async fn save(&mut self, addresses: Vec<IpAddr>, agent: Account) -> Result<()> {
        if addresses != self.last.addresses {
            self.last.is_known_upstream = dns::resolves_upstream(&self.last.name).await?;
            self.last.addresses = addresses;
        }
        let json = serde_json::to_vec(&self.last)?;
        let writer = Writer::lock(agent.group).await?;
        writer.write(File::LastAnswer, Some(&json))?;
        Ok(())
    }
}

/// Removes the entry from `/etc/hosts`, and deletes the saved DNS answer.
pub(super) async fn clear(file: &HostsFile, agent: Account) -> Result<()> {
    file.set_entry("")?;
    let writer = Writer::lock(agent.group).await?;
    writer.write(File::LastAnswer, None)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_last_answer_of_a_release_keeps_all_its_values() {
        let answers: Vec<super::LastAnswer> = lab::samples::round_trip("files/last-answer.json");
        assert_eq!(answers[0].addresses.len(), 2);
    }
}
