//! Parsers of single values: text in, a valid type or [`InvalidValue`] out.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use hyper::header::HeaderValue;
use ipnet::IpNet;
use rustls_pki_types::{DnsName, ServerName};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::ParseError;

use super::error::{InvalidValue, quoted};
use super::types::{ConfiguredEndpoint, Host, HostPort, LogFormat};
use crate::engine::allowlist::AllowedNetwork;
use crate::support::duration;

/// Maximum length of a cluster's ID, in bytes.
const MAX_CLUSTER_LENGTH: usize = 64;
/// Maximum length of a node's name, in bytes. Kubernetes has the same limit.
const MAX_NODE_LENGTH: usize = 253;
/// The port of an entry in `allow-cidrs` that names none: kube-apiserver's default.
const APISERVER_PORT: &str = "6443";

pub(super) fn cluster(text: &str) -> Result<String, InvalidValue> {
    let problem = match text {
        "" => "is empty".to_owned(),
        _ if text.len() > MAX_CLUSTER_LENGTH => format!("has {} bytes", text.len()),
        _ if text.chars().any(char::is_control) => "has control characters".to_owned(),
        _ => return Ok(text.to_owned()),
    };
    let fix = format!(
        "give the cluster an ID of 1 to {MAX_CLUSTER_LENGTH} bytes, the same on all its nodes"
    );
    Err(InvalidValue::new(
        format!("the cluster's ID {problem}"),
        fix,
    ))
}

pub(super) fn node(text: &str) -> Result<String, InvalidValue> {
    if (1..=MAX_NODE_LENGTH).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_graphic())
    {
        return Ok(text.to_owned());
    }
    let fix = format!(
        "name the node with 1 to {MAX_NODE_LENGTH} printable ASCII characters and no spaces"
    );
    Err(InvalidValue::new(
        format!("{} is not a node name", quoted(text)),
        fix,
    ))
}

/// An address to listen on. Port 0 is allowed. An error suggests the `usual` port.
pub(super) fn listen(text: &str, usual: u16) -> Result<SocketAddr, InvalidValue> {
    let addr = socket_addr(
        text,
        &format!(
            "write IP:PORT, such as 127.0.0.1:{usual} or [::1]:{usual}; port 0 takes a free port"
        ),
    )?;
    if addr.ip().is_multicast() {
        return Err(InvalidValue::new(
            format!("{addr} is a multicast address"),
            "write an address of this machine",
        ));
    }
    Ok(addr)
}

/// Parses a unicast `IP:PORT` to connect to.
pub(super) fn destination(text: &str) -> Result<SocketAddr, InvalidValue> {
    let addr = socket_addr(
        text,
        "write IP:PORT, such as 10.0.0.11:6443 or [fd00::11]:6443",
    )?;
    check_destination(Some(addr.ip()), addr.port())?;
    Ok(addr)
}

/// Rejects port 0, and wildcard, multicast and broadcast addresses. `ip` is [`None`] for a DNS
/// name.
fn check_destination(ip: Option<IpAddr>, port: u16) -> Result<(), InvalidValue> {
    let problem = match ip {
        _ if port == 0 => "port 0 cannot be dialled".to_owned(),
        Some(ip) if ip.is_unspecified() => format!("{ip} means any address and cannot be dialled"),
        Some(ip) if ip.is_multicast() || ip == Ipv4Addr::BROADCAST => {
            format!("{ip} is not the address of one host")
        }
        _ => return Ok(()),
    };
    Err(InvalidValue::new(
        problem,
        "write the address of one host and the port that it listens on, 1 to 65535",
    ))
}

/// Parses `IP:PORT`, and converts an IPv4-mapped IPv6 address to plain IPv4.
fn socket_addr(text: &str, fix: &str) -> Result<SocketAddr, InvalidValue> {
    if let Ok(SocketAddr::V6(six)) = text.parse()
        && six.ip().to_ipv4_mapped().is_none()
    {
        // Keeps the scope of a link-local address.
        return Ok(SocketAddrV6::new(*six.ip(), six.port(), 0, six.scope_id()).into());
    }
    let (host, port) = host_and_port(text, fix)?;
    let ip = literal(host)
        .ok_or_else(|| InvalidValue::new(format!("{} is not an IP address", quoted(host)), fix))?;
    Ok(SocketAddr::new(ip, port))
}

/// Splits at the last colon. The host is not empty and contains a colon only inside brackets.
fn host_and_port<'a>(text: &'a str, fix: &str) -> Result<(&'a str, u16), InvalidValue> {
    check_single(text)?;
    if let Some((scheme, _)) = text
        .split_once("://")
        .filter(|(scheme, _)| scheme.len() <= "https".len())
    {
        return Err(InvalidValue::new(
            format!("{} is a URL", quoted(text)),
            format!("leave out {scheme}:// and {fix}"),
        ));
    }
    let invalid = |problem: &str| InvalidValue::new(format!("{} {problem}", quoted(text)), fix);
    let (host, port) = match text.rsplit_once(':') {
        _ if text.is_empty() => return Err(InvalidValue::new("the address is empty", fix)),
        _ if Ipv6Addr::from_str(text).is_ok() => {
            return Err(invalid(
                "has no port, or no brackets around its IPv6 address",
            ));
        }
        None => return Err(invalid("has no port")),
        // The last colon is inside the brackets, as in `[::1]`.
        Some((_, port)) if port.contains(']') => return Err(invalid("has no port")),
        Some(("", _)) => return Err(invalid("has no host")),
        Some((host, _)) if host.contains(':') && !host.starts_with('[') => {
            return Err(invalid(
                "has more than one colon, and no brackets around an IPv6 address",
            ));
        }
        Some(parts) => parts,
    };
    let number = digits(port).and_then(|port| port.parse().ok());
    let number = number.ok_or_else(|| {
        InvalidValue::new(
            format!("{} is not a port, which is 0 to 65535", quoted(port)),
            fix,
        )
    })?;
    Ok((host, number))
}

/// Rejects a list that was written as a single string, such as `a:6443,b:6443`.
fn check_single(text: &str) -> Result<(), InvalidValue> {
    const FIX: &str = "for a list, repeat the flag, or write a YAML list in the file";
    // Count only the parts that look like an address, so that `HOST:PORT,server-name=NAME` passes.
    let values = text
        .split([',', ';', ' '])
        .filter(|value| value.contains([':', '/', '.']) && !value.contains('='));
    if values.count() > 1 {
        Err(InvalidValue::new(
            format!("{} has several values", quoted(text)),
            FIX,
        ))
    } else {
        Ok(())
    }
}

/// Returns the text if it consists only of digits. `str::parse` alone would accept `+1`.
fn digits(text: &str) -> Option<&str> {
    Some(text).filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()))
}

fn literal(host: &str) -> Option<IpAddr> {
    match host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'))
    {
        Some(six) => Ipv6Addr::from_str(six)
            .ok()
            .map(|six| IpAddr::V6(six).to_canonical()),
        None => host.parse().ok().filter(IpAddr::is_ipv4),
    }
}

impl FromStr for HostPort {
    type Err = InvalidValue;

    /// Parses `name:port`, `1.2.3.4:port` or `[::1]:port`. Names become lower case; a final dot,
    /// which disables search domains, is kept.
    fn from_str(text: &str) -> Result<HostPort, InvalidValue> {
        const FIX: &str = "write HOST:PORT, such as cp1.example:6443, 10.0.0.11:6443 or [fd00::11]:6443 (seeds usually have the port 7447)";
        let (host, port) = host_and_port(text, FIX)?;
        let ip = literal(host);
        check_destination(ip, port)?;
        let host = match ip {
            Some(ip) => Host::Ip(ip),
            None if DnsName::try_from(host).is_ok() => Host::Name(host.to_ascii_lowercase()),
            None => {
                let numeric = host
                    .bytes()
                    .all(|byte| byte.is_ascii_digit() || byte == b'.');
                let problem = if numeric {
                    "is not an IP address"
                } else {
                    "is neither an address nor a host name"
                };
                return Err(InvalidValue::new(
                    format!("{} {problem}", quoted(host)),
                    FIX,
                ));
            }
        };
        Ok(HostPort { host, port })
    }
}

impl FromStr for ConfiguredEndpoint {
    type Err = InvalidValue;

    /// Parses `HOST:PORT` or `HOST:PORT,server-name=NAME`.
    fn from_str(text: &str) -> Result<ConfiguredEndpoint, InvalidValue> {
        const FIX: &str =
            "write HOST:PORT or HOST:PORT,server-name=NAME, in quotes inside a bracketed YAML list";
        check_single(text)?;
        let Some((address, option)) = text.split_once(',') else {
            if text.starts_with("server-name=") {
                return Err(InvalidValue::new(
                    format!("{} has no HOST:PORT before it", quoted(text)),
                    FIX,
                ));
            }
            return Ok(ConfiguredEndpoint {
                address: text.parse()?,
                server_name: None,
            });
        };
        let name = option.strip_prefix("server-name=");
        let name = name.ok_or_else(|| {
            InvalidValue::new(
                format!("{} is not an option of an endpoint", quoted(option)),
                FIX,
            )
        })?;
        Ok(ConfiguredEndpoint {
            address: address.parse()?,
            server_name: Some(server_name(name)?),
        })
    }
}

/// Validates a TLS server name: a DNS name or an IP address.
pub(super) fn server_name(text: &str) -> Result<String, InvalidValue> {
    match ServerName::try_from(text) {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => Err(InvalidValue::new(
            format!(
                "{} is not a name that a certificate can cover",
                quoted(text)
            ),
            "write a DNS name or an IP address",
        )),
    }
}

pub(super) fn network(text: &str) -> Result<AllowedNetwork, InvalidValue> {
    const FIX: &str =
        "write ADDRESS/PREFIX[:PORT], such as 10.0.0.11/32, fd00::/64 or 10.0.0.0/24:8443";
    check_single(text)?;
    let (network, port) = match text.rsplit_once(':') {
        Some((network, port)) if network.contains('/') => (network, port),
        _ => (text, APISERVER_PORT),
    };
    let port = digits(port).and_then(|port| port.parse().ok());
    match (network.parse::<IpNet>(), port) {
        (Ok(network), Some(port @ 1..)) => Ok(AllowedNetwork {
            network: network.trunc(),
            port,
        }),
        _ => Err(InvalidValue::new(
            format!("{} is not a network", quoted(text)),
            FIX,
        )),
    }
}

pub(super) fn max_connections(text: &str) -> Result<usize, InvalidValue> {
    let number = digits(text)
        .and_then(|text| text.parse().ok())
        .filter(|number| *number > 0);
    let problem = || format!("{} is not a number of connections", quoted(text));
    number.ok_or_else(|| InvalidValue::new(problem(), "write a whole number, 1 or more"))
}

/// Zero is rejected, because it often means "off" elsewhere, and would mean "at once" here.
pub(super) fn duration_or_never(text: &str) -> Result<Option<Duration>, InvalidValue> {
    match duration::parse(text) {
        Ok(duration) if !duration.is_zero() => Ok(Some(duration)),
        _ if text.eq_ignore_ascii_case("never") => Ok(None),
        _ => Err(InvalidValue::new(
            format!("{} is not a duration above zero", quoted(text)),
            "write a duration such as 1h or 90m, or never",
        )),
    }
}

/// Takes the words of YAML 1.1 in any case, as Helm and Ansible read and write them.
pub(super) fn boolean(text: &str) -> Result<bool, InvalidValue> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" => Ok(true),
        "false" | "no" | "off" => Ok(false),
        _ => Err(InvalidValue::new(
            format!("{} is neither true nor false", quoted(text)),
            "write true or false",
        )),
    }
}

/// Whether the value of `gossip-listen` is `off`. Helm and Ansible turn that word into `false`.
pub(super) fn is_off(text: &str) -> bool {
    boolean(text) == Ok(false)
}

pub(super) fn log_format(text: &str) -> Result<LogFormat, InvalidValue> {
    match text.to_ascii_lowercase().as_str() {
        "human" => Ok(LogFormat::Human),
        "json" => Ok(LogFormat::Json),
        _ => Err(InvalidValue::new(
            format!("{} is not a log format", quoted(text)),
            "write human or json",
        )),
    }
}

/// Validates a log filter. Requires ASCII, because `EnvFilter` panics on some other characters.
pub(super) fn log_level(text: &str) -> Result<String, InvalidValue> {
    // A part without `=` must be a log level. Otherwise `EnvFilter` would treat a typo such as
    // `infoo` as a module name, and log nothing.
    let has_level = |part: &str| part.contains('=') || part.parse::<tracing::Level>().is_ok();
    if text.is_ascii() && text.split(',').all(has_level) && log_filter(text).is_ok() {
        return Ok(text.to_owned());
    }
    let fix =
        "write error, warn, info, debug, trace, or a list such as info,prismesh::gossip=debug";
    Err(InvalidValue::new(
        format!("{} is not a log filter", quoted(text)),
        fix,
    ))
}

/// The value of a field is matched as text, because a short regular expression can take gigabytes.
pub(crate) fn log_filter(text: &str) -> Result<EnvFilter, ParseError> {
    EnvFilter::builder().with_regex(false).parse(text)
}

/// Builds the `Authorization` header value for a bearer token.
pub(super) fn token(text: &str) -> Result<HeaderValue, InvalidValue> {
    let token = text.trim();
    match HeaderValue::from_str(&format!("Bearer {token}")) {
        Ok(mut header) if token.bytes().all(|byte| byte.is_ascii_graphic()) => {
            header.set_sensitive(true);
            Ok(header)
        }
        _ => Err(InvalidValue::new(
            "the token is not one word of printable ASCII",
            "give one token and nothing else",
        )),
    }
}

pub(super) fn path(text: &str) -> Result<PathBuf, InvalidValue> {
    if text.is_empty() || text.contains('\0') {
        return Err(InvalidValue::new(
            format!("{} is not a path", quoted(text)),
            "write the path of a file or directory",
        ));
    }
    Ok(text.into())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn host_port(text: &str) -> Result<HostPort, String> {
        text.parse()
            .map_err(|invalid: InvalidValue| invalid.to_string())
    }

    #[test]
    fn a_host_is_a_name_or_an_address_in_canonical_form() {
        for (given, shown) in [
            ("10.0.0.1:6443", "10.0.0.1:6443"),
            ("[FD00::1]:6443", "[fd00::1]:6443"),
            ("[::ffff:10.0.0.1]:6443", "10.0.0.1:6443"),
            ("API.Example:1", "api.example:1"),
            ("api.example.:65535", "api.example.:65535"),
            ("my_host-1:80", "my_host-1:80"),
        ] {
            assert_eq!(host_port(given).unwrap().to_string(), shown);
        }
    }

    #[test]
    fn an_invalid_host_and_port_is_rejected_with_the_reason() {
        for (given, what) in [
            ("", "the address is empty"),
            ("host", "has no port"),
            (":6443", "has no host"),
            ("host:", "is not a port"),
            ("host:0", "port 0 cannot be dialled"),
            ("host:70000", "\"70000\" is not a port, which is 0 to 65535"),
            ("host:+80", "is not a port"),
            ("::1", "no brackets"),
            ("::1:6443", "no brackets"),
            ("fd00::1:x", "no brackets"),
            ("[::1]", "has no port"),
            ("[::1:6443", "neither an address nor a host name"),
            ("[10.0.0.1]:6443", "neither an address nor a host name"),
            ("256.1.1.1:6443", "is not an IP address"),
            ("10.0.0:6443", "is not an IP address"),
            ("0.0.0.0:6443", "cannot be dialled"),
            ("[::]:6443", "cannot be dialled"),
            ("224.0.0.1:6443", "is not the address of one host"),
            ("a..b:1", "neither"),
            ("-a:1", "neither"),
            ("a b:1", "neither"),
            ("https://a:1", "is a URL"),
        ] {
            let error = host_port(given).expect_err(given);
            assert!(error.contains(what), "{given:?}: {error}");
        }
    }

    #[test]
    fn port_0_is_for_listeners_only() {
        assert!(listen("127.0.0.1:0", 7445).is_ok());
        assert!(destination("127.0.0.1:0").is_err());
        assert!(listen("[::]:7447", 7445).is_ok());
        assert!(destination("[::]:7447").is_err());
        assert!(
            listen("localhost:7445", 7445)
                .unwrap_err()
                .to_string()
                .contains("is not an IP address")
        );
        assert!(
            listen("127.0.0.1:70000", 7445)
                .unwrap_err()
                .to_string()
                .contains("is not a port")
        );
        assert!(listen("239.0.0.1:7447", 7445).is_err());
    }

    #[test]
    fn an_endpoint_may_have_a_server_name_of_its_own() {
        let endpoint: ConfiguredEndpoint =
            "lb.example:6443,server-name=api.example".parse().unwrap();
        assert_eq!(endpoint.server_name.as_deref(), Some("api.example"));
        for bad in [
            "lb:6443,",
            "lb:6443,server-name=",
            "lb:6443,name=x",
            "server-name=x",
            "lb:6443,server-name=a b",
        ] {
            assert!(bad.parse::<ConfiguredEndpoint>().is_err(), "{bad}");
        }
    }

    #[test]
    fn cluster_ids_and_node_names_are_bounded() {
        assert!(cluster(&"c".repeat(64)).is_ok());
        assert!(cluster(&"c".repeat(65)).is_err());
        assert!(cluster("").is_err());
        assert!(cluster("a\nb").is_err());
        assert!(node(&"n".repeat(253)).is_ok());
        assert!(node(&"n".repeat(254)).is_err());
        for bad in ["", "a b", "knöten", "a\tb"] {
            assert!(node(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn a_duration_has_a_unit_and_is_above_zero_or_never() {
        let parsed = ["1h30m", "never"].map(|text| duration_or_never(text).unwrap());
        assert_eq!(parsed, [Some(Duration::from_mins(90)), None]);
        for bad in ["0", "0s", "60", "-1h", "off", "", "99999999999999999999h"] {
            assert!(duration_or_never(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn networks_numbers_and_filters_are_checked() {
        for (text, expected, port) in [
            ("10.1.2.3/8", "10.0.0.0/8", 6443),
            ("10.0.0.0/8:443", "10.0.0.0/8", 443),
            ("fd00::1/128", "fd00::1/128", 6443),
            ("fd00::/64:8443", "fd00::/64", 8443),
        ] {
            let allowed = network(text).unwrap();
            assert_eq!(allowed.network.to_string(), expected);
            assert_eq!(allowed.port, port);
        }
        for port in ["", "0", "+1", "65536", "1:2"] {
            assert!(network(&format!("10.0.0.0/8:{port}")).is_err(), "{port:?}");
        }
        for bad in ["10.0.0.0", "10.0.0.0/33", "fd00::/129", "x/8", ""] {
            assert!(network(bad).is_err(), "{bad:?}");
        }
        assert_eq!(max_connections("1").unwrap(), 1);
        for bad in [
            "0",
            "-1",
            "+1",
            "1e3",
            "",
            "many",
            "99999999999999999999999",
        ] {
            assert!(max_connections(bad).is_err(), "{bad:?}");
        }
        for (on, off) in [
            ("true", "false"),
            ("True", "FALSE"),
            ("yes", "No"),
            ("on", "Off"),
        ] {
            assert_eq!((boolean(on), boolean(off)), (Ok(true), Ok(false)));
        }
        assert_eq!(log_format("JSON"), Ok(LogFormat::Json));
        assert_eq!(duration_or_never("Never"), Ok(None));
        for (text, millis) in [("1H", 3_600_000), ("1d", 86_400_000), ("1.5s", 1_500)] {
            assert_eq!(
                duration_or_never(text),
                Ok(Some(Duration::from_millis(millis)))
            );
        }
        // As a regular expression, this would be invalid.
        assert!(log_level("info,[a{b=(}]=debug").is_ok());
        for bad in ["maybe", "1", ""] {
            assert!(boolean(bad).is_err(), "{bad:?}");
        }
        assert!(log_level("info,prismesh::gossip=debug").is_ok());
        assert!(log_level("prismesh=loud").is_err());
        assert!(log_level("").is_err());
        assert!(log_level("infoo").is_err());
    }

    fn any_host_port() -> impl Strategy<Value = HostPort> {
        let ip = prop_oneof![
            any::<[u8; 4]>().prop_map(IpAddr::from),
            any::<[u8; 16]>().prop_map(|six| IpAddr::from(six).to_canonical())
        ];
        let ip = ip.prop_filter("a host's address", |ip| {
            check_destination(Some(*ip), 1).is_ok()
        });
        let host = prop_oneof![
            ip.prop_map(Host::Ip),
            "[a-z][a-z0-9]{0,9}(\\.[a-z][a-z0-9-]{0,8}[a-z]){0,3}".prop_map(Host::Name)
        ];
        (host, 1..=u16::MAX).prop_map(|(host, port)| HostPort { host, port })
    }

    proptest! {
        #![proptest_config(crate::proptest_config())]

        #[test]
        fn a_displayed_address_parses_to_the_same_address(at in any_host_port()) {
            prop_assert_eq!(at.to_string().parse::<HostPort>().unwrap(), at);
        }

        #[test]
        fn no_text_makes_a_parser_panic(text in ".{0,80}") {
            let _ = text.parse::<ConfiguredEndpoint>();
            let _ = listen(&text, 7445);
            let _ = destination(&text);
            let _ = network(&text);
            let _ = node(&text);
            let _ = cluster(&text);
            let _ = log_level(&text);
        }

        #[test]
        fn no_filter_makes_the_filter_parser_panic(text in "[ -~\\t]{0,30}", directive in "[a-z:,=\\[\\]{}\"/*]{0,30}") {
            let _ = log_level(&text);
            let _ = log_level(&directive);
        }

        #[test]
        fn no_text_like_an_address_makes_a_parser_panic(text in "[\\[\\]:.,0-9a-f=%-]{0,40}(,server-name=[a-z.]{0,9})?") {
            if let Ok(endpoint) = text.parse::<ConfiguredEndpoint>() {
                prop_assert_ne!(endpoint.address.port, 0);
                prop_assert_eq!(&endpoint.to_string().parse::<ConfiguredEndpoint>().unwrap(), &endpoint);
            }
            let _ = listen(&text, 7445);
        }
    }
}
