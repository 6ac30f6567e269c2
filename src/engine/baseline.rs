//! Keeps a forged list of apiservers from diverting the clients of a node without `allow-cidrs`.
//!
//! A user who may write EndpointSlices can list a relay, which passes every check. So a node trusts
//! only the first list that it learns, its *baseline*, and saves that. An address that joins the list
//! later is *unsigned* until a control-plane node announces it in gossip.

use std::collections::BTreeSet;

use super::endpoint::{Endpoint, Source};
use super::event::{Configuration, MemberRecord};

#[derive(Debug, Default)]
pub(super) enum Baseline {
    /// The saved baseline has not been read yet. Meanwhile no listed address is trusted.
    #[default]
    Unread,
    /// None was saved, so the next list becomes the baseline.
    Unset,
    Set(BTreeSet<Endpoint>),
}

impl Baseline {
    pub(super) fn addresses(&self) -> impl Iterator<Item = Endpoint> {
        let addresses = match self {
            Baseline::Set(addresses) => Some(addresses),
            Baseline::Unread | Baseline::Unset => None,
        };
        addresses.into_iter().flatten().copied()
    }

    /// Follows the list and gossip. Returns the new baseline if it has changed.
    pub(super) fn update(
        &mut self,
        configuration: &Configuration,
        records: &[MemberRecord],
    ) -> Option<BTreeSet<Endpoint>> {
        let listed = configuration.endpoints_of(Source::Service);
        if !configuration.follows_service || listed.is_empty() {
            return None;
        }
        let named = &listed | &configuration.endpoints_of(Source::Departed);
        let mut signed = records.iter().flat_map(|record| &record.endpoints);
        let new = match &*self {
            Baseline::Unread => return None,
            Baseline::Unset => named,
            // The operator vouches for these addresses, also after the setting is removed.
            Baseline::Set(_) if !configuration.demands_signatures() => named,
            // A pod may get the address of a former apiserver, so forget that. But do so only while
            // gossip works, because nothing else could vouch for an apiserver that returns.
            Baseline::Set(old) if signed.any(|address| listed.contains(address)) => old & &named,
            Baseline::Set(_) => return None,
        };
        if matches!(self, Baseline::Set(old) if *old == new) {
            return None;
        }
        *self = Baseline::Set(new.clone());
        Some(new)
    }
}
