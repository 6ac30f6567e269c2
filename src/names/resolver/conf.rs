//! The parser for resolv.conf(5).

use std::io::{self, Read};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV6};
use std::time::Duration;

use hickory_resolver::proto::rr::Name;
use nix::net::if_::if_nametoindex;

const DNS_PORT: u16 = 53;
const MAX_FILE_BYTES: u64 = 64 << 10;
const MAX_SEARCH_DOMAINS: usize = 32;
// The same limits on `nameserver` lines and `ndots` as in Go's and glibc's resolvers.
const MAX_SERVERS: usize = 3;
const MAX_NDOTS: usize = 15;
// The default and the limit of `timeout`, in seconds, as in glibc.
const DEFAULT_TIMEOUT: u64 = 5;
const MAX_TIMEOUT: u64 = 30;
/// The first attempt is brief, so that a silent server costs little.
const MAX_FIRST_TIMEOUT: u64 = 2;

#[derive(Debug)]
pub(super) struct Conf {
    pub(super) servers: Vec<SocketAddr>,
    domains: Vec<Name>,
    ndots: usize,
    /// How many seconds clients wait for each server.
    timeout: u64,
    /// Use TCP only.
    pub(super) use_vc: bool,
}

impl Conf {
    /// Parses the file. `own_domain` is the domain of this machine's name, which is the default
    /// search domain.
    pub(super) fn parse(text: &[u8], own_domain: Option<&str>) -> Conf {
        let mut conf = Conf {
            servers: Vec::new(),
            domains: Vec::new(),
            ndots: 1,
            timeout: DEFAULT_TIMEOUT,
            use_vc: false,
        };
        let mut domains = None;
        for line in text.split(|byte| *byte == b'\n') {
            // Lossy decoding is safe: invalid UTF-8 occurs only in comments and in ignored words.
            let line = String::from_utf8_lossy(line);
            let line = line.split(['#', ';']).next().unwrap_or_default();
            let mut words = line.split_ascii_whitespace();
            match words.next() {
                Some("nameserver") => conf.servers.extend(words.next().and_then(parse_server)),
                Some("domain") => {
                    domains = Some(words.take(1).map(str::to_owned).collect::<Vec<_>>());
                }
                Some("search") => domains = Some(words.map(str::to_owned).collect()),
                Some("options") => words.for_each(|word| conf.option(word)),
                _ => {}
            }
        }
        if conf.servers.is_empty() {
            conf.servers.push((Ipv4Addr::LOCALHOST, DNS_PORT).into());
        }
        conf.servers.truncate(MAX_SERVERS);
        let domains =
            domains.unwrap_or_else(|| own_domain.map(str::to_owned).into_iter().collect());
        // Skip `--`, which some network managers write when there is no search domain.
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
            ("timeout", seconds) => {
                self.timeout = seconds
                    .parse()
                    .unwrap_or(self.timeout)
                    .clamp(1, MAX_TIMEOUT);
            }
            ("use-vc", _) => self.use_vc = true,
            // This resolver ignores other options, such as `attempts` and `rotate`.
            _ => {}
        }
    }

    /// The time for each server in the first and the second attempt. The first is never longer than
    /// that of clients, and the second never shorter.
    pub(super) fn timeouts(&self) -> [Duration; 2] {
        [
            self.timeout.min(MAX_FIRST_TIMEOUT),
            self.timeout.max(DEFAULT_TIMEOUT),
        ]
        .map(Duration::from_secs)
    }

    /// Expands `name` with the search domains into the fully qualified names to query, in order.
    pub(super) fn candidates(&self, name: &str) -> io::Result<Vec<Name>> {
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

pub(super) fn read(file: impl Read) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    file.take(MAX_FILE_BYTES).read_to_end(&mut text)?;
    Ok(text)
}

/// The part of this machine's hostname after the first dot.
pub(super) fn own_domain() -> Option<String> {
    let name = hostname::get().ok()?.into_string().ok()?;
    name.split_once('.').map(|(_, domain)| domain.to_owned())
}

/// Parses `IP` or `IP%INTERFACE`.
fn parse_server(text: &str) -> Option<SocketAddr> {
    let Some((ip, scope)) = text.split_once('%') else {
        return Some(SocketAddr::new(text.parse().ok()?, DNS_PORT));
    };
    let index = scope.parse().or_else(|_| if_nametoindex(scope)).ok()?;
    Some(SocketAddrV6::new(ip.parse().ok()?, DNS_PORT, 0, index).into())
}

/// Parses a name as fully qualified.
fn absolute(name: &str) -> io::Result<Name> {
    let mut parsed = Name::from_str_relaxed(name)
        .map_err(|error| io::Error::other(format!("not a name: {error}")))?;
    parsed.set_fqdn(true);
    Ok(parsed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conf(text: &[u8]) -> Conf {
        Conf::parse(text, Some("own.example"))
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
            ["10.0.0.1:53", "[fd00::1]:53"]
        );
        assert_eq!(
            servers(b"# B\xfcro\nnameserver 10.0.0.1 # B\xfcro\nsearch m\xfcnchen\n"),
            ["10.0.0.1:53"]
        );
        assert_eq!(
            servers(b"nameserver fe80::1%lo\nnameserver fe80::1%2"),
            ["[fe80::1%1]:53", "[fe80::1%2]:53"]
        );
        assert_eq!(
            servers(b"nameserver\nnameserver x\nnameserver 10.0.0.1%eth0\nnameserver fe80::1%\n"),
            ["127.0.0.1:53"]
        );
        assert_eq!(servers(b""), ["127.0.0.1:53"]);
        let many: String = (0..100)
            .map(|n| format!("nameserver 10.0.0.{n}\n"))
            .collect();
        assert_eq!(servers(many.as_bytes()).len(), MAX_SERVERS);
    }

    #[test]
    fn known_options_are_parsed_and_others_are_ignored() {
        let read =
            conf(b"options edns0 trust-ad no-such:1\noptions use-vc no-aaaa ndots:99 timeout:x\n");
        assert!(read.use_vc);
        assert_eq!(read.ndots, MAX_NDOTS);
        for (option, seconds) in [("x", [2, 5]), ("0", [1, 5]), ("9", [2, 9]), ("99", [2, 30])] {
            let read = conf(format!("options timeout:{option}").as_bytes());
            assert_eq!(read.timeouts(), seconds.map(Duration::from_secs));
        }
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
