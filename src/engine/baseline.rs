//! Keeps a forged list of apiservers from diverting the clients of a node without `allow-cidrs`.
//!
//! A user who may write EndpointSlices can list a relay, which passes every check. So a node trusts
//! only the first list that it learns, its *baseline*, and saves that. An address that joins the list
//! later is *unsigned* until a control-plane node announces it in gossip.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::endpoint::{Endpoint, Source};
use super::event::{Configuration, MemberRecord};
use super::time::Moment;

/// An address leaves the baseline after the list has lacked it for this long, because a pod may get it
/// next. The time outlasts the maintenance of a control-plane node that has no prismesh yet.
const UNLISTED_TIME: Duration = Duration::from_hours(1);

#[derive(Debug, Default)]
pub(super) enum Baseline {
    /// The saved baseline has not been read yet. Meanwhile no listed address is trusted.
    #[default]
    Unread,
    /// None was saved, so the next list becomes the baseline.
    Unset,
    /// Each address, with the time since which it has been unlisted while gossip worked.
    Set(BTreeMap<Endpoint, Option<Moment>>),
}

impl Baseline {
    pub(super) fn of(addresses: BTreeSet<Endpoint>) -> Baseline {
        Baseline::Set(
            addresses
                .into_iter()
                .map(|address| (address, None))
                .collect(),
        )
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = Endpoint> {
        let addresses = match self {
            Baseline::Set(addresses) => Some(addresses.keys()),
            Baseline::Unread | Baseline::Unset => None,
        };
        addresses.into_iter().flatten().copied()
    }

    /// Follows the list and gossip. Returns the new baseline if it has changed.
    pub(super) fn update(
        &mut self,
        now: Moment,
        configuration: &Configuration,
        records: &[MemberRecord],
    ) -> Option<BTreeSet<Endpoint>> {
        let listed = configuration.endpoints_of(Source::Service);
        if !configuration.follows_service || listed.is_empty() {
            return None;
        }
        let before: BTreeSet<Endpoint> = self.addresses().collect();
        let is_first = matches!(self, Baseline::Unset);
        match self {
            Baseline::Unread => {}
            Baseline::Set(addresses) if configuration.demands_signatures() => {
                // Without gossip, forget nothing: nothing could vouch for an apiserver that returns.
                let mut signed = records.iter().flat_map(|record| &record.endpoints);
                let has_gossip = signed.any(|address| listed.contains(address));
                addresses.retain(|_, since| since.is_none_or(|since| now < since + UNLISTED_TIME));
                for (address, since) in addresses {
                    let is_ageing = has_gossip && !listed.contains(address);
                    *since = is_ageing.then(|| since.unwrap_or(now));
                }
            }
            // This is the first list, or the operator vouches for a part of it with `allow-cidrs`.
            Baseline::Unset | Baseline::Set(_) => {
                let is_allowed =
                    |address: &Endpoint| configuration.allowlist.allows(address.addr());
                let mut addresses = &listed | &configuration.endpoints_of(Source::Departed);
                // A list without an allowed address replaces none that is allowed.
                if !listed.iter().any(is_allowed) {
                    addresses.extend(&before);
                }
                addresses.retain(is_allowed);
                *self = Baseline::of(addresses);
            }
        }
        let after: BTreeSet<Endpoint> = self.addresses().collect();
        (is_first || after != before).then_some(after)
    }
}
