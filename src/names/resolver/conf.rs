//! The parser for resolv.conf(5). It follows glibc.
//!
//! hickory's parser drops a whole line for one byte that is not UTF-8, even in a comment, and loses
//! the interface of a link-local name server.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::time::Duration;

use hickory_resolver::net::NetError;
use hickory_resolver::proto::rr::Name;
use nix::net::if_::if_nametoindex;
use tokio::time::Instant;

use crate::support::mutex::Mutex;
use crate::world::Family;

/// glibc uses only three servers. More servers cost nothing while the first servers answer.
const MAX_SERVERS: usize = 8;
/// glibc has no limit.
const MAX_SEARCH_DOMAINS: usize = 32;
/// After a name server has failed to answer, look-ups still ask that server, but for this long they
/// do not wait for its answers.
const UNRESPONSIVE_PERIOD: Duration = Duration::from_secs(60);
/// The limit of glibc.
const MAX_NDOTS: usize = 15;

#[derive(Debug)]
pub(super) struct Conf {
    pub(super) servers: Vec<Server>,
    domains: Vec<Name>,
    ndots: usize,
    /// Use TCP only.
    pub(super) use_vc: bool,
    /// Do not ask for IPv6 addresses.
    pub(super) no_aaaa: bool,
}

#[derive(Debug)]
pub(super) struct Server {
    ip: IpAddr,
    /// The interface of a link-local address, by name or number. The interface is looked up for
    /// each question, because interfaces come and go.
    scope: Option<String>,
    port: u16,
    /// By address family: the answers of this server are not awaited before this time.
    unresponsive_until: Mutex<[Option<Instant>; 2]>,
}

impl Server {
    pub(super) fn new(ip: IpAddr, port: u16) -> Server {
        Server {
            ip,
            scope: None,
            port,
            unresponsive_until: Mutex::default(),
        }
    }

    /// Records whether the server has answered a question of this family. Some firewalls drop only
    /// questions for IPv6 addresses.
    pub(super) fn record_response(&self, family: Family, has_answered: bool) {
        let until = (!has_answered).then(|| Instant::now() + UNRESPONSIVE_PERIOD);
        self.unresponsive_until.lock()[family as usize] = until;
    }

    /// Whether the server has lately failed to answer a question of this family.
    pub(super) fn is_unresponsive(&self, family: Family) -> bool {
        let until = self.unresponsive_until.lock()[family as usize];
        until.is_some_and(|until| until > Instant::now())
    }

    /// Fails if the interface of a link-local address does not exist.
    pub(super) fn address(&self) -> Result<SocketAddr, NetError> {
        let (IpAddr::V6(ip), Some(scope)) = (self.ip, &self.scope) else {
            return Ok(SocketAddr::new(self.ip, self.port));
        };
        let index = scope.parse().or_else(|_| if_nametoindex(scope.as_str()));
        let index = index.map_err(|error| format!("interface {scope}: {error}"))?;
        Ok(SocketAddrV6::new(ip, self.port, 0, index).into())
    }

    /// Parses `IP` or `IP%INTERFACE`.
    fn parse(text: &str, port: u16) -> Option<Server> {
        let Some((ip, scope)) = text.split_once('%') else {
            return Some(Server::new(text.parse().ok()?, port));
        };
        let ip: Ipv6Addr = ip.parse().ok()?;
        (!scope.is_empty()).then(|| Server {
            scope: Some(scope.to_owned()),
            ..Server::new(ip.into(), port)
        })
    }
}

impl std::fmt::Display for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.scope {
            None => self.ip.fmt(f),
            Some(scope) => write!(f, "{}%{scope}", self.ip),
        }
    }
}

impl Conf {
    /// Parses the file. `own_domain` is the domain of this machine's name, which is the default
    /// search domain.
    pub(super) fn parse(text: &[u8], own_domain: Option<&str>, port: u16) -> Conf {
        let mut conf = Conf {
            servers: Vec::new(),
            domains: Vec::new(),
            ndots: 1,
            use_vc: false,
            no_aaaa: false,
        };
        let mut domains = None;
        for line in text.split(|byte| *byte == b'\n') {
            // Bytes that are not UTF-8 only occur in comments and in words without a meaning here.
            let line = String::from_utf8_lossy(line);
            let line = line.split(['#', ';']).next().unwrap_or_default();
            let mut words = line.split_ascii_whitespace();
            match words.next() {
                Some("nameserver") => conf
                    .servers
                    .extend(words.next().and_then(|word| Server::parse(word, port))),
                Some("domain") => {
                    domains = Some(words.take(1).map(str::to_owned).collect::<Vec<_>>());
                }
                Some("search") => domains = Some(words.map(str::to_owned).collect()),
                Some("options") => words.for_each(|word| conf.option(word)),
                _ => {}
            }
        }
        if conf.servers.is_empty() {
            conf.servers
                .push(Server::new(Ipv4Addr::LOCALHOST.into(), port));
        }
        conf.servers.truncate(MAX_SERVERS);
        let domains =
            domains.unwrap_or_else(|| own_domain.map(str::to_owned).into_iter().collect());
        // Network managers write `--` for "none".
        let domains = domains.iter().filter(|domain| *domain != "--");
        conf.domains = domains
            .filter_map(|domain| absolute(domain).ok())
            .take(MAX_SEARCH_DOMAINS)
            .collect();
        conf
    }

    fn option(&mut self, word: &str) {
        match word.split_once(':').unwrap_or((word, "")) {
            ("ndots", dots) => {
                self.ndots = dots
                    .parse()
                    .map_or(self.ndots, |dots: usize| dots.min(MAX_NDOTS));
            }
            ("use-vc", _) => self.use_vc = true,
            ("no-aaaa", _) => self.no_aaaa = true,
            // Timeouts and attempts are constants of this resolver, each question has its own
            // socket, and `rotate` would only spread load.
            _ => {}
        }
    }

    /// The names to ask for, in the order of preference.
    pub(super) fn candidates(&self, name: &str) -> Result<Vec<Name>, NetError> {
        let as_it_is = absolute(name)?;
        if name.ends_with('.') {
            return Ok(vec![as_it_is]);
        }
        let mut candidates: Vec<Name> = Vec::new();
        let searched = self
            .domains
            .iter()
            .filter_map(|domain| absolute(&format!("{name}.{domain}")).ok());
        candidates.extend(searched.filter(|searched| *searched != as_it_is));
        let dots = name.bytes().filter(|byte| *byte == b'.').count();
        // As in glibc, a name with at least `ndots` dots is tried before the search domains, and
        // any other name after them.
        let place = if dots >= self.ndots {
            0
        } else {
            candidates.len()
        };
        candidates.insert(place, as_it_is);
        Ok(candidates)
    }
}

/// Parses a name as fully qualified.
fn absolute(name: &str) -> Result<Name, NetError> {
    let mut parsed =
        Name::from_str_relaxed(name).map_err(|error| format!("not a name: {error}"))?;
    parsed.set_fqdn(true);
    Ok(parsed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conf(text: &[u8]) -> Conf {
        Conf::parse(text, Some("own.example"), 53)
    }

    fn servers(text: &[u8]) -> Vec<String> {
        conf(text).servers.iter().map(ToString::to_string).collect()
    }

    fn candidates(text: &str, name: &str) -> Vec<String> {
        conf(text.as_bytes())
            .candidates(name)
            .unwrap()
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn name_servers_are_parsed_whatever_else_the_line_contains() {
        assert_eq!(
            servers(b"nameserver 10.0.0.1\r\nnameserver fd00::1;x\n"),
            ["10.0.0.1", "fd00::1"]
        );
        assert_eq!(
            servers(b"# B\xfcro\nnameserver 10.0.0.1 # B\xfcro\nsearch m\xfcnchen\n"),
            ["10.0.0.1"]
        );
        assert_eq!(
            servers(b"nameserver fe80::1%br-lan.7\nnameserver fe80::1%2"),
            ["fe80::1%br-lan.7", "fe80::1%2"]
        );
        assert_eq!(
            servers(b"nameserver\nnameserver x\nnameserver 10.0.0.1%eth0\nnameserver fe80::1%\n"),
            ["127.0.0.1"]
        );
        assert_eq!(servers(b""), ["127.0.0.1"]);
        let many: String = (0..100)
            .map(|n| format!("nameserver 10.0.0.{n}\n"))
            .collect();
        assert_eq!(servers(many.as_bytes()).len(), MAX_SERVERS);
    }

    #[test]
    fn a_scope_is_a_number_or_an_interface_of_this_machine() {
        let address = |scope: &str| {
            Server::parse(&format!("fe80::1%{scope}"), 53)
                .unwrap()
                .address()
        };
        assert_eq!(address("7").unwrap().to_string(), "[fe80::1%7]:53");
        let lo: u32 = std::fs::read_to_string("/sys/class/net/lo/ifindex")
            .unwrap()
            .trim()
            .parse()
            .unwrap();
        assert_eq!(
            address("lo").unwrap().to_string(),
            format!("[fe80::1%{lo}]:53")
        );
        assert!(
            address("no-such-one")
                .unwrap_err()
                .to_string()
                .contains("no-such-one")
        );
    }

    #[test]
    fn known_options_are_parsed_and_others_are_ignored() {
        let read =
            conf(b"options edns0 trust-ad no-such:1\noptions use-vc no-aaaa ndots:99 timeout:x\n");
        assert!(read.use_vc && read.no_aaaa);
        assert_eq!(read.ndots, MAX_NDOTS);
        assert_eq!(conf(b"options ndots:x ndots: rotate").ndots, 1);
    }

    #[test]
    fn the_search_order_is_that_of_glibc() {
        let text = "search a.example b.example\n";
        assert_eq!(
            candidates(text, "api"),
            ["api.a.example.", "api.b.example.", "api."]
        );
        assert_eq!(
            candidates(text, "api.x"),
            ["api.x.", "api.x.a.example.", "api.x.b.example."]
        );
        assert_eq!(candidates(text, "api."), ["api."]);
        let more = "search a.example b.example\noptions ndots:2\n";
        assert_eq!(
            candidates(more, "api.x"),
            ["api.x.a.example.", "api.x.b.example.", "api.x."]
        );
        assert_eq!(
            candidates("search a.example\ndomain b.example c.example\n", "api"),
            ["api.b.example.", "api."]
        );
        assert_eq!(
            candidates("search -- .. c.example .\n", "api"),
            ["api.c.example.", "api."]
        );
        assert_eq!(candidates("", "api"), ["api.own.example.", "api."]);
        assert!(
            conf(b"")
                .candidates(&"x".repeat(300))
                .unwrap_err()
                .to_string()
                .contains("not a name")
        );
    }
}
