//! The part of nftables that the redirect needs, in the encoding of `linux/netfilter/nf_tables.h`.
//!
//! The program `nft` is not used, because many nodes and our image lack it. No crate can encode the
//! expression `dynset`, with which the agent's heartbeat packets keep the redirect active.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use self::rule::data;
pub(crate) use self::rule::{ConntrackDirection, Field, HeaderSide, Rule, SetOperation};
use self::uapi::*;
use crate::world::real::netlink::{
    self, Attributes, NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP, ParsedAttributes, attributes, octets,
};

mod rule;
mod uapi;

#[derive(Clone, Copy)]
#[repr(u32)]
pub(crate) enum Hook {
    Prerouting = NF_INET_PRE_ROUTING,
    Output = NF_INET_LOCAL_OUT,
    Postrouting = NF_INET_POST_ROUTING,
}

/// What the elements of a set are.
#[derive(Clone, Copy)]
pub(crate) enum SetKey {
    Ip,
    /// An IP address and a port: see [`Field::Socket`].
    Socket,
}

/// The kernel's description of a table, without the elements of its sets. It can only be compared
/// with another snapshot, because the kernel does not return expressions as they were sent.
#[derive(PartialEq)]
pub(super) struct Snapshot(Vec<Vec<u8>>);

/// The content that a table of one address family should have.
#[derive(PartialEq)]
pub(crate) struct Table {
    name: &'static str,
    /// Selects IPv4 or IPv6. The address itself is ignored.
    family: IpAddr,
    /// The messages that create the sets and chains.
    declarations: Vec<u8>,
    sets: Vec<String>,
    chains: Vec<&'static str>,
    /// The encoded netlink messages that create the rules, one for each rule.
    rules: Vec<Vec<u8>>,
}

impl Table {
    /// An empty definition of the table `prismesh`, which holds the redirect's rules.
    pub(super) fn new(family: IpAddr) -> Table {
        Table::named("prismesh", family)
    }

    pub(crate) fn named(name: &'static str, family: IpAddr) -> Table {
        Table {
            name,
            family,
            declarations: Vec::new(),
            sets: Vec::new(),
            chains: Vec::new(),
            rules: Vec::new(),
        }
    }

    /// A rule that matches every packet.
    pub(super) fn any_packet(&self) -> Rule {
        Rule::new(self.family)
    }

    /// Declares a set whose elements expire after `timeout`. No size is given, because that would
    /// preallocate memory; the kernel's default limit is 65,535 elements (`nft_dynset_init` in
    /// Linux's net/netfilter/nft_dynset.c).
    pub(crate) fn set(&mut self, name: &str, key: SetKey, timeout: Duration) {
        let (ip_type, ip_bytes) = if self.family.is_ipv4() {
            (TYPE_IPADDR, 4)
        } else {
            (TYPE_IP6ADDR, 16)
        };
        let (key_type, key_bytes) = match key {
            SetKey::Ip => (ip_type, ip_bytes),
            SetKey::Socket => (ip_type << TYPE_BITS | TYPE_INET_SERVICE, ip_bytes + 4),
        };
        let milliseconds = u64::try_from(timeout.as_millis()).expect("a timeout is short");
        let set = attributes()
            .text(NFTA_SET_TABLE, self.name)
            .text(NFTA_SET_NAME, name)
            .number(NFTA_SET_FLAGS, NFT_SET_EVAL | NFT_SET_TIMEOUT)
            .number(NFTA_SET_KEY_TYPE, key_type)
            .number(NFTA_SET_KEY_LEN, key_bytes)
            // The kernel requires an ID, although the rules refer to the set by its name
            // (`nf_tables_newset` in net/netfilter/nf_tables_api.c).
            .number(NFTA_SET_ID, 0)
            .bytes(NFTA_SET_TIMEOUT, &milliseconds.to_be_bytes());
        let message = self.message(NFT_MSG_NEWSET, NLM_F_CREATE, &set);
        self.sets.push(name.to_owned());
        self.declarations.extend(message);
    }

    /// Declares a chain with its type, hook and priority.
    pub(crate) fn chain(&mut self, name: &'static str, (kind, hook, priority): (&str, Hook, i32)) {
        let hook = attributes()
            .number(NFTA_HOOK_HOOKNUM, hook as u32)
            .number(NFTA_HOOK_PRIORITY, priority.cast_unsigned());
        let chain = attributes()
            .text(NFTA_CHAIN_TABLE, self.name)
            .text(NFTA_CHAIN_NAME, name)
            .nested(NFTA_CHAIN_HOOK, &hook)
            .number(NFTA_CHAIN_POLICY, libc::NF_ACCEPT.cast_unsigned())
            .text(NFTA_CHAIN_TYPE, kind);
        let message = self.message(NFT_MSG_NEWCHAIN, NLM_F_CREATE, &chain);
        self.chains.push(name);
        self.declarations.extend(message);
    }

    pub(crate) fn add(&mut self, chain: &str, comment: &str, rule: &Rule) {
        let rule = attributes()
            .text(NFTA_RULE_TABLE, self.name)
            .text(NFTA_RULE_CHAIN, chain)
            .nested(NFTA_RULE_EXPRESSIONS, &rule.expressions)
            .bytes(NFTA_RULE_USERDATA, &encode_comment(comment));
        let message = self.message(NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, &rule);
        self.rules.push(message);
    }

    /// Whether the kernel has rules in this table, whichever they are.
    pub(super) fn is_loaded(&self) -> io::Result<bool> {
        Ok(!self.read_rules()?.is_empty())
    }

    /// The addresses in a set of the kernel's table; none if the set does not exist.
    pub(super) fn elements(&self, set: &str) -> io::Result<Vec<IpAddr>> {
        let elements = self.read_elements(set)?;
        Ok(elements.iter().filter_map(|key| netlink::ip(key)).collect())
    }

    pub(super) fn is_empty(&self, set: &str) -> io::Result<bool> {
        Ok(self.read_elements(set)?.is_empty())
    }

    pub(crate) fn contains(&self, set: &str, socket: SocketAddr) -> io::Result<bool> {
        let element = element_list(self.name, set, &[socket]);
        Ok(!self.ask(NFT_MSG_GETSETELEM, 0, &element)?.is_empty())
    }

    /// Replaces the elements of a set in the kernel.
    pub(crate) fn fill(&self, set: &str, sockets: &[SocketAddr]) -> io::Result<()> {
        transaction(&[&self.filling(set, sockets)])
    }

    /// Loads this table, and replaces the elements of `set`. Unlike [`Table::apply`], this does not
    /// read the existing table, which a malicious pod could make large enough to exhaust our
    /// memory.
    pub(crate) fn overwrite(&self, set: &str, sockets: &[SocketAddr]) -> io::Result<()> {
        let all_rules = attributes().text(NFTA_RULE_TABLE, self.name);
        transaction(&[
            &self.creation(),
            &self.message(NFT_MSG_DELRULE, 0, &all_rules),
            &self.declarations,
            &self.rules.concat(),
            &self.filling(set, sockets),
        ])
    }

    pub(crate) fn remove(&self) -> io::Result<()> {
        let table = attributes().text(NFTA_TABLE_NAME, self.name);
        // Create the table first, so that deleting succeeds even if the table is already gone.
        transaction(&[&self.creation(), &self.message(NFT_MSG_DELTABLE, 0, &table)])
    }

    pub(crate) fn exists(&self) -> io::Result<bool> {
        Ok(self.read_table()?.is_some())
    }

    /// Whether any other nftables table has a NAT chain.
    pub(crate) fn has_foreign_nat(&self) -> io::Result<bool> {
        const MAX_CHAINS: usize = 256;
        let kind = u16::from_be_bytes([NFNL_SUBSYS_NFTABLES, NFT_MSG_GETCHAIN]);
        let header = nfgenmsg(NFPROTO_UNSPEC, 0);
        let request = netlink::message(kind, NLM_F_DUMP, &header, &attributes());
        for answer in netlink::exchange_at_most(libc::NETLINK_NETFILTER, &request, MAX_CHAINS)? {
            let chain = parse_answer(&answer)?;
            if chain.text(NFTA_CHAIN_TYPE) == "nat" && chain.text(NFTA_CHAIN_TABLE) != self.name {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The message that creates the table, or clears the `dormant` flag of an existing table.
    fn creation(&self) -> Vec<u8> {
        let awake = attributes()
            .text(NFTA_TABLE_NAME, self.name)
            .number(NFTA_TABLE_FLAGS, 0);
        self.message(NFT_MSG_NEWTABLE, NLM_F_CREATE, &awake)
    }

    fn filling(&self, set: &str, sockets: &[SocketAddr]) -> Vec<u8> {
        let mut messages = self.message(NFT_MSG_DELSETELEM, 0, &element_list(self.name, set, &[]));
        if !sockets.is_empty() {
            messages.extend(self.message(
                NFT_MSG_NEWSETELEM,
                NLM_F_CREATE,
                &element_list(self.name, set, sockets),
            ));
        }
        messages
    }

    /// The kernel's table as text, with a line for each rule and each set; empty if there is no table.
    pub(super) fn describe(&self) -> io::Result<String> {
        if self.read_table()?.is_none() {
            return Ok(String::new());
        }
        let family = if self.family.is_ipv4() { "ip" } else { "ip6" };
        let mut text = format!("table {family} {}\n", self.name);
        for answer in self.read_rules()? {
            let rule = parse_answer(&answer)?;
            let comment = parse_comment(rule.bytes(NFTA_RULE_USERDATA)).unwrap_or_default();
            text += &format!("  chain {}: {comment}\n", rule.text(NFTA_RULE_CHAIN));
        }
        for answer in self.read_sets()? {
            let name = parse_answer(&answer)?.text(NFTA_SET_NAME);
            let count = self.read_elements(&name)?.len();
            text += &format!(
                "  set {name}: {count} elements {:?}\n",
                self.elements(&name)?
            );
        }
        Ok(text)
    }

    /// Makes the kernel's table match this definition, or removes it if the definition has no
    /// rules. Returns false only if the table was to be removed and did not exist.
    pub(super) fn apply(&self) -> io::Result<bool> {
        let table = attributes().text(NFTA_TABLE_NAME, self.name);
        let delete = self.message(NFT_MSG_DELTABLE, 0, &table);
        let create = self.creation();
        let content = [&self.declarations[..], &self.rules.concat()].concat();
        match (self.read_table()?.is_some(), self.rules.is_empty()) {
            (false, true) => return Ok(false),
            (false, false) => transaction(&[&create, &content])?,
            (true, true) => self.remove()?,
            (true, false) => {
                // Prefer an update in place: recreating the table empties its nftables sets, which
                // interrupts the redirect. Recreate it only if the update fails, or leaves
                // something extra, such as another program's chains.
                let is_updated = transaction(&[&create, &self.removals()?, &content]).is_ok();
                if !is_updated || self.snapshot()?.is_none() {
                    transaction(&[&delete, &create, &content])?;
                }
            }
        }
        Ok(true)
    }

    /// The messages that remove all rules, and the sets that this table does not declare.
    fn removals(&self) -> io::Result<Vec<u8>> {
        let all_rules = attributes().text(NFTA_RULE_TABLE, self.name);
        let mut messages = self.message(NFT_MSG_DELRULE, 0, &all_rules);
        for answer in self.read_sets()? {
            let name = parse_answer(&answer)?.text(NFTA_SET_NAME);
            if !self.sets.contains(&name) {
                let set = attributes()
                    .text(NFTA_SET_TABLE, self.name)
                    .text(NFTA_SET_NAME, &name);
                messages.extend(self.message(NFT_MSG_DELSET, 0, &set));
            }
        }
        Ok(messages)
    }

    /// Reads the table back from the kernel. Comparing two snapshots shows whether another program
    /// has changed the table. Returns [`None`] if the numbers of sets, chains or rules show already
    /// that the kernel's table differs from `self`.
    pub(super) fn snapshot(&self) -> io::Result<Option<Snapshot>> {
        let Some(table) = self.read_table()? else {
            return Ok(self.rules.is_empty().then_some(Snapshot(Vec::new())));
        };
        let objects = netlink::take(&mut parse_answer(&table)?.bytes(NFTA_TABLE_USE))?;
        let mut parts = self.read_rules()?;
        if u32::from_be_bytes(objects) as usize != self.sets.len() + self.chains.len()
            || parts.len() != self.rules.len()
        {
            return Ok(None);
        }
        parts.push(table);
        // Get each chain by name: a dump would return the chains of all tables, and kube-proxy may
        // have thousands.
        for name in &self.chains {
            let chain = attributes()
                .text(NFTA_CHAIN_TABLE, self.name)
                .text(NFTA_CHAIN_NAME, name);
            parts.extend(self.ask(NFT_MSG_GETCHAIN, 0, &chain)?);
        }
        // Strip the header: its generation ID changes whenever any nftables table changes.
        for part in &mut parts {
            part.drain(..size_of::<Nfgenmsg>().min(part.len()));
        }
        for set in self.read_sets()? {
            parts.push(parse_answer(&set)?.bytes(NFTA_SET_TIMEOUT).into());
        }
        Ok(Some(Snapshot(parts)))
    }

    fn read_table(&self) -> io::Result<Option<Vec<u8>>> {
        let table = attributes().text(NFTA_TABLE_NAME, self.name);
        Ok(self.ask(NFT_MSG_GETTABLE, 0, &table)?.pop())
    }

    fn read_rules(&self) -> io::Result<Vec<Vec<u8>>> {
        let all_rules = attributes().text(NFTA_RULE_TABLE, self.name);
        self.ask(NFT_MSG_GETRULE, NLM_F_DUMP, &all_rules)
    }

    fn read_sets(&self) -> io::Result<Vec<Vec<u8>>> {
        let all_sets = attributes().text(NFTA_SET_TABLE, self.name);
        self.ask(NFT_MSG_GETSET, NLM_F_DUMP, &all_sets)
    }

    fn read_elements(&self, set: &str) -> io::Result<Vec<Vec<u8>>> {
        let mut elements = Vec::new();
        for answer in self.ask(
            NFT_MSG_GETSETELEM,
            NLM_F_DUMP,
            &element_list(self.name, set, &[]),
        )? {
            elements.extend(parse_elements(&answer)?);
        }
        Ok(elements)
    }

    /// Sends a netlink query, and returns the replies. The list is empty if the object does not
    /// exist.
    fn ask(&self, kind: u8, flags: u16, content: &Attributes) -> io::Result<Vec<Vec<u8>>> {
        match netlink::exchange(libc::NETLINK_NETFILTER, &self.message(kind, flags, content)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            // These errors mean that the kernel lacks nftables support, so it has no objects.
            Err(error)
                if matches!(
                    error.raw_os_error(),
                    Some(libc::EPROTONOSUPPORT | libc::EINVAL)
                ) =>
            {
                Ok(Vec::new())
            }
            answers => answers,
        }
    }

    fn message(&self, kind: u8, flags: u16, content: &Attributes) -> Vec<u8> {
        let kind = u16::from_be_bytes([NFNL_SUBSYS_NFTABLES, kind]);
        let header = nfgenmsg(netlink::family(self.family), 0);
        netlink::message(kind, flags, &header, content)
    }
}

/// The kernel applies all of these messages, or none.
fn transaction(messages: &[&[u8]]) -> io::Result<()> {
    let header = nfgenmsg(NFPROTO_UNSPEC, NFNL_SUBSYS_NFTABLES.into());
    let begin = netlink::message(NFNL_MSG_BATCH_BEGIN, 0, &header, &attributes());
    let end = netlink::message(NFNL_MSG_BATCH_END, 0, &header, &attributes());
    let batch = [begin, messages.concat(), end].concat();
    netlink::exchange(libc::NETLINK_NETFILTER, &batch).map(drop)
}

/// The header that precedes the attributes in each message of netfilter.
type Nfgenmsg = [u8; 4];

pub(super) fn nfgenmsg(family: u8, resource: u16) -> Nfgenmsg {
    let [high, low] = resource.to_be_bytes();
    [family, NFNETLINK_V0, high, low]
}

pub(super) fn parse_answer(mut answer: &[u8]) -> io::Result<ParsedAttributes<'_>> {
    let _: Nfgenmsg = netlink::take(&mut answer)?;
    ParsedAttributes::parse(answer)
}

/// Encodes `sockets` as elements of `set`. With no sockets, the attributes refer to the whole set.
fn element_list(table: &str, set: &str, sockets: &[SocketAddr]) -> Attributes {
    let list = attributes()
        .text(NFTA_SET_ELEM_LIST_TABLE, table)
        .text(NFTA_SET_ELEM_LIST_SET, set);
    if sockets.is_empty() {
        return list;
    }
    let mut elements = attributes();
    for socket in sockets {
        // Each part of a key is padded to a multiple of 4 bytes.
        let key = [
            &octets(socket.ip())[..],
            &socket.port().to_be_bytes(),
            &[0; 2],
        ]
        .concat();
        let element = attributes().nested(NFTA_SET_ELEM_KEY, &data(&key));
        elements = elements.nested(NFTA_LIST_ELEM, &element);
    }
    list.nested(NFTA_SET_ELEM_LIST_ELEMENTS, &elements)
}

/// Extracts the keys of the set elements from a netlink reply.
fn parse_elements(answer: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    let list = parse_answer(answer)?.nested(NFTA_SET_ELEM_LIST_ELEMENTS)?;
    let mut elements = Vec::new();
    for element in list.all(NFTA_LIST_ELEM) {
        let key = ParsedAttributes::parse(element)?.nested(NFTA_SET_ELEM_KEY)?;
        elements.push(key.bytes(NFTA_DATA_VALUE).into());
    }
    Ok(elements)
}

/// Encodes a rule's comment as the user data that `nft` displays: a type byte, a length byte, and
/// the NUL-terminated text.
fn encode_comment(comment: &str) -> Vec<u8> {
    let value = format!("{comment}\0");
    let length = u8::try_from(value.len()).expect("a comment is short");
    [&[NFTNL_UDATA_RULE_COMMENT, length], value.as_bytes()].concat()
}

fn parse_comment(mut user_data: &[u8]) -> Option<String> {
    while let [kind, length, rest @ ..] = user_data {
        let (value, rest) = rest.split_at_checked(usize::from(*length))?;
        if *kind == NFTNL_UDATA_RULE_COMMENT {
            return Some(netlink::text(value));
        }
        user_data = rest;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(content: &Attributes) -> Vec<u8> {
        [&nfgenmsg(NFPROTO_UNSPEC, 0)[..], &content.0].concat()
    }

    #[test]
    fn the_comment_of_a_rule_is_found_among_its_user_data() {
        let comment = encode_comment("text");
        let other_entry = [1, 2, 0, 0];
        for (user_data, expected) in [
            (&comment[..], "text"),
            (&[&other_entry[..], &comment].concat()[..], "text"),
            (&comment[..4], ""),
            (&other_entry[..], ""),
        ] {
            assert_eq!(parse_comment(user_data).unwrap_or_default(), expected);
        }
    }

    #[test]
    fn only_the_keys_of_elements_are_taken_for_addresses() {
        let addresses: [IpAddr; 2] = ["10.0.0.1", "fd00::1"].map(|ip| ip.parse().unwrap());
        let lookalike = attributes().bytes(NFTA_SET_ELEM_KEY, &data(&[9; 4]).0);
        let mut list = attributes();
        for address in addresses {
            let element = attributes()
                .nested(NFTA_SET_ELEM_KEY + 1, &lookalike)
                .nested(NFTA_SET_ELEM_KEY, &data(&octets(address)));
            list = list.nested(NFTA_LIST_ELEM, &element);
        }
        let answer = answer(&attributes().nested(NFTA_SET_ELEM_LIST_ELEMENTS, &list));
        assert_eq!(parse_elements(&answer).unwrap(), addresses.map(octets));
        assert!(parse_elements(&answer[..answer.len() - 1]).is_err());
    }
}
