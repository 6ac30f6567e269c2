//! How a Go program reads `NO_PROXY`.

use ipnet::IpNet;

use crate::config::{Host, HostPort};

/// Whether a Go program with this value of `NO_PROXY` bypasses its HTTP proxy for this server. As
/// in Go, a host name is not resolved, so it never matches an IP address in the list.
pub(super) fn is_exempt(HostPort { host, port }: &HostPort, no_proxy: &str) -> bool {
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
                // `example.com` also matches `api.example.com`. Only the built-in entry
                // `localhost`, at position 0 of `list`, matches no subdomains.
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
