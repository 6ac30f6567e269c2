//! Turns merged settings into a [`Config`]: parses each value, and rejects conflicting settings.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use super::error::{ConfigError, InvalidValue, Origin};
use super::keyring::Keyring;
use super::redirect::{HEARTBEAT_PORT, STABLE_PORT};
use super::settings::{ADMIN_PORT, GOSSIP_PORT, LISTEN_PORT, Settings};
use super::types::{
    Config, ConfiguredEndpoint, GossipConfig, Host, HostPort, Listen, LogFormat, is_placeholder,
};
use super::{ca, parse};
use crate::engine::allowlist::Allowlist;
use crate::engine::policy;
use crate::world::address::covers;

/// Parses the merged settings. `file` becomes [`Config::file`].
pub(super) fn config(given: &Settings, file: Option<PathBuf>) -> Result<Config, ConfigError> {
    let cluster = given.required("cluster", parse::cluster)?;
    let listen = listen(given)?;
    let gossip = gossip(given)?;
    let apiservers = apiservers(given, &listen, gossip.as_ref())?;
    let endpoint = |text: &str| -> Result<ConfiguredEndpoint, InvalidValue> {
        let endpoint: ConfiguredEndpoint = text.parse()?;
        if let Host::Ip(ip) = endpoint.address.host {
            check_not_own_listener(&listen, SocketAddr::new(ip, endpoint.address.port))?;
        }
        Ok(endpoint)
    };
    let redirect = redirect(given)?;
    let config = Config {
        redirect,
        steer_pods: given.optional("steer-pods", parse::destination)?,
        cluster,
        node: node(given)?,
        admin: admin(given, &listen)?,
        local_apiserver: local_apiserver(given, &listen, &apiservers)?,
        load_balancers: given.list("load-balancers", endpoint)?,
        static_endpoints: given.list("static-endpoints", endpoint)?,
        service_endpoints: service_endpoints(given, "service-endpoints")?,
        former_service_endpoints: service_endpoints(given, "former-service-endpoints")?,
        follows_service: given.former_service_endpoints.is_some(),
        evict: given.required("evict", parse::boolean)?,
        rebalance_after: given.required("rebalance-after", parse::duration_or_never)?,
        hosts_fallback: given.required("hosts-fallback", parse::boolean)?,
        ca: given.content("ca", "ca-data", |pem| {
            ca::parse(pem.as_bytes()).map(ca::to_pem)
        })?,
        server_name: given.required("server-name", parse::server_name)?,
        probe_token: given.content("probe-token-file", "probe-token-data", parse::token)?,
        allow_cidrs: given.allowlist()?,
        max_connections: given.optional("max-connections", parse::max_connections)?,
        state_dir: given.required("state-dir", parse::path)?,
        log_format: given.log_format()?,
        log_level: given.required("log-level", parse::log_level)?,
        listen,
        gossip,
        apiservers,
        file,
    };
    let (balancers, endpoints) = (config.load_balancers.len(), config.static_endpoints.len());
    if balancers + endpoints > policy::MAX_ENDPOINTS {
        let setting = if endpoints > balancers {
            "static-endpoints"
        } else {
            "load-balancers"
        };
        let fix = format!(
            "name at most {} with load-balancers and static-endpoints together",
            policy::MAX_ENDPOINTS
        );
        return Err(given.error(setting, format!("{} endpoints", balancers + endpoints), fix));
    }
    Ok(config)
}

impl Settings {
    /// Applies the defaults and validates the settings. Reads no files, so the CA, keyring and
    /// token must already be in `ca_data`, `keyring_data` and `probe_token_data`.
    ///
    /// # Errors
    ///
    /// The first problem that is found.
    pub fn validate(&self, hostname: Option<&str>) -> Result<Config, ConfigError> {
        config(&self.with_defaults(hostname), None)
    }

    pub(crate) fn with_defaults(&self, hostname: Option<&str>) -> Settings {
        let mut defaults = Settings::fixed_defaults();
        let hostname = hostname.filter(|name| !name.is_empty());
        defaults.node = Some(hostname.unwrap_or("localhost").into());
        defaults.local_apiserver = self.apiservers.iter().flatten().next().cloned();
        // Ignore an invalid `redirect` address here; validation reports it later.
        if let Some(redirect) = &self.redirect
            && let Ok(address) = redirect.parse::<HostPort>()
        {
            defaults.load_balancers = Some(vec![address.to_string()]);
            defaults.server_name = Some(address.host.to_string());
        }
        defaults.with_origin(|_| Origin::Default).overlay(self)
    }

    pub(crate) fn allowlist(&self) -> Result<Allowlist, ConfigError> {
        self.list("allow-cidrs", parse::network).map(Allowlist)
    }

    pub(crate) fn log_format(&self) -> Result<LogFormat, ConfigError> {
        self.required("log-format", parse::log_format)
    }

    fn is_explicit(&self, key: &str) -> bool {
        *self.origin(key) != Origin::Default
    }

    /// Parses the value of a setting, if it is set.
    fn optional<T>(
        &self,
        key: &str,
        parse: impl Fn(&str) -> Result<T, InvalidValue>,
    ) -> Result<Option<T>, ConfigError> {
        Ok(self.list(key, parse)?.pop())
    }

    fn required<T>(
        &self,
        key: &str,
        parse: impl Fn(&str) -> Result<T, InvalidValue>,
    ) -> Result<T, ConfigError> {
        self.optional(key, parse)?.ok_or_else(|| {
            let fix = format!("give --{key}, or {key}: in the file");
            ConfigError::new(key, "not set, and it is required", fix)
        })
    }

    /// Parses a setting that can be given as a path or inline. `file` and `data` are the names of
    /// its two forms, such as `ca` and `ca-data`. The content is always in `data` by now; [`None`]
    /// if it is empty. Errors name `file` if that is set, and otherwise `data`.
    fn content<T>(
        &self,
        file: &str,
        data: &str,
        parse: impl Fn(&str) -> Result<T, InvalidValue>,
    ) -> Result<Option<T>, ConfigError> {
        let text = self.values(data).concat();
        if text.is_empty() {
            return Ok(None);
        }
        let key = if self.values(file).is_empty() {
            data
        } else {
            file
        };
        parse(&text)
            .map(Some)
            .map_err(|invalid| self.error(key, invalid.problem, invalid.fix))
    }

    /// Parses each value of a setting. An error names the flag, or file and line, of the bad value.
    fn list<T>(
        &self,
        key: &str,
        parse: impl Fn(&str) -> Result<T, InvalidValue>,
    ) -> Result<Vec<T>, ConfigError> {
        let origin = self.origin(key);
        let mut values = Vec::new();
        for (index, text) in self.values(key).iter().enumerate() {
            match parse(text) {
                Ok(value) => values.push(value),
                Err(InvalidValue { problem, fix }) => {
                    return Err(origin.of_item(index).error(key, problem, fix));
                }
            }
        }
        Ok(values)
    }
}

/// Parses the node name. Rejects a placeholder such as `localhost` only if it was set explicitly.
/// If it comes from the hostname, gossip waits until the machine gets a real name.
fn node(given: &Settings) -> Result<String, ConfigError> {
    let node = given.required("node", parse::node)?;
    if given.is_explicit("node") && is_placeholder(&node) {
        let fix =
            "write the name that `kubectl get nodes` shows, or leave it out to use the hostname";
        return Err(given.error("node", format!("{node} is the name of every machine"), fix));
    }
    Ok(node)
}

fn listen(given: &Settings) -> Result<Vec<Listen>, ConfigError> {
    let is_explicit = given.is_explicit("listen");
    let mut listen: Vec<Listen> = Vec::new();
    let addrs = given.list("listen", |text| parse::listen(text, LISTEN_PORT))?;
    for (index, addr) in addrs.into_iter().enumerate() {
        if addr.port() != 0 && listen.iter().any(|earlier| earlier.addr == addr) {
            let origin = given.origin("listen").of_item(index);
            return Err(origin.error(
                "listen",
                format!("{addr} is given twice"),
                "give each address once",
            ));
        }
        listen.push(Listen { addr, is_explicit });
    }
    if listen.is_empty() {
        return Err(given.error("listen", "no address to listen on", "give at least one"));
    }
    Ok(listen)
}

pub(super) fn admin_addr(given: &Settings) -> Result<SocketAddr, ConfigError> {
    given.required("admin", |text| parse::listen(text, ADMIN_PORT))
}

fn admin(given: &Settings, listen: &[Listen]) -> Result<Listen, ConfigError> {
    let addr = admin_addr(given)?;
    if addr.port() != 0 && listen.iter().any(|listen| listen.addr == addr) {
        return Err(given.error(
            "admin",
            format!("{addr} is a listen address too"),
            "give each its own port",
        ));
    }
    Ok(Listen {
        addr,
        is_explicit: given.is_explicit("admin"),
    })
}

fn gossip(given: &Settings) -> Result<Option<GossipConfig>, ConfigError> {
    let advertise = given.optional("gossip-advertise", parse::destination)?;
    let seeds = given.list("seeds", str::parse)?;
    let listen = given.required("gossip-listen", |text| match text {
        _ if parse::is_off(text) => Ok(None),
        _ => parse::listen(text, GOSSIP_PORT).map(Some),
    })?;
    let Some(addr) = listen else { return Ok(None) };
    if given.keyring.is_none() && given.keyring_data.is_none() {
        let fix = "copy the cluster's keyring, or make the first one with `prismesh key generate FILE`, and \
                   give --keyring FILE, or turn gossip off with --gossip-listen off";
        return Err(ConfigError::new(
            "keyring",
            "not set, and gossip needs its keys",
            fix,
        ));
    }
    let keyring = given.content("keyring", "keyring-data", |text| {
        let has_to_sign = !given.values("apiservers").is_empty();
        Keyring::parse_for(text.as_bytes(), has_to_sign).map_err(|error| {
            let problem = format!("not a keyring that this node can use: {error}");
            InvalidValue::new(problem, "copy it from another node with the same role")
        })
    })?;
    let gossip = GossipConfig {
        listen: Listen {
            addr,
            is_explicit: given.is_explicit("gossip-listen"),
        },
        advertise,
        seeds,
        keyring,
    };
    check_seeds_can_answer(given, &gossip)?;
    Ok(Some(gossip))
}

/// Rejects a loopback gossip address if a seed is on another machine, which could not reply to it.
fn check_seeds_can_answer(given: &Settings, gossip: &GossipConfig) -> Result<(), ConfigError> {
    let is_remote = |host: &Host| matches!(host, Host::Ip(ip) if !ip.is_loopback());
    let Some(seed) = gossip.seeds.iter().find(|seed| is_remote(&seed.host)) else {
        return Ok(());
    };
    let addresses = [
        ("gossip-listen", Some(gossip.listen.addr)),
        ("gossip-advertise", gossip.advertise),
    ];
    for (setting, addr) in addresses {
        if let Some(addr) = addr.filter(|addr| addr.ip().is_loopback()) {
            let problem = format!(
                "{addr} is a loopback address, to which the seed {seed} on another machine cannot answer"
            );
            let fix = "write an address of this machine that other nodes reach, or 0.0.0.0 to listen on all";
            return Err(given.error(setting, problem, fix));
        }
    }
    Ok(())
}

fn apiservers(
    given: &Settings,
    listen: &[Listen],
    gossip: Option<&GossipConfig>,
) -> Result<Vec<SocketAddr>, ConfigError> {
    let apiservers = given.list("apiservers", |text| {
        let addr = parse::destination(text)?;
        check_not_own_listener(listen, addr)?;
        gossip.map_or(Ok(()), |gossip| check_can_be_announced(gossip, addr.ip()))?;
        Ok(addr)
    })?;
    if apiservers.len() > policy::MAX_ENDPOINTS_PER_MEMBER {
        let fix = format!(
            "give at most {}: other nodes accept no more",
            policy::MAX_ENDPOINTS_PER_MEMBER
        );
        return Err(given.error("apiservers", format!("{} addresses", apiservers.len()), fix));
    }
    Ok(apiservers)
}

/// Parses a list of endpoints of the Service `kubernetes`. The agent's own listen address is not an
/// error here, because the list is usually generated, not written by hand. The engine ignores that
/// address.
fn service_endpoints(given: &Settings, key: &str) -> Result<Vec<SocketAddr>, ConfigError> {
    let listed = given.list(key, parse::destination)?;
    if listed.len() > policy::MAX_SERVICE_ENDPOINTS {
        let problem = format!("{} addresses", listed.len());
        let fix = format!("give at most {}", policy::MAX_SERVICE_ENDPOINTS);
        return Err(given.error(key, problem, fix));
    }
    Ok(listed)
}

/// Rejects loopback and link-local apiserver addresses, which other nodes would discard. Loopback
/// is allowed if gossip also runs on loopback, that is, if all agents share one machine.
fn check_can_be_announced(gossip: &GossipConfig, ip: IpAddr) -> Result<(), InvalidValue> {
    let all_on_this_machine = gossip.listen.addr.ip().is_loopback()
        || gossip.advertise.is_some_and(|addr| addr.ip().is_loopback());
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    let problem = if ip.is_loopback() && !all_on_this_machine {
        "is a loopback address, which leads every other node to itself"
    } else if is_link_local {
        "is a link-local address, which other nodes reject"
    } else {
        return Ok(());
    };
    let fix = "write the address where other nodes reach it, and this one as local-apiserver";
    Err(InvalidValue::new(format!("{ip} {problem}"), fix))
}

fn local_apiserver(
    given: &Settings,
    listen: &[Listen],
    apiservers: &[SocketAddr],
) -> Result<Option<SocketAddr>, ConfigError> {
    let local = given.optional("local-apiserver", |text| {
        let addr = parse::destination(text)?;
        check_not_own_listener(listen, addr)?;
        Ok(addr)
    })?;
    if local.is_some() && apiservers.is_empty() {
        let fix = "give --apiserver, where other nodes reach it, as well; or use --static-endpoint if others should not use it";
        return Err(given.error("local-apiserver", "given without apiservers", fix));
    }
    Ok(local)
}

/// Rejects an upstream address that is one of the agent's own listeners. The proxy would connect to
/// itself in a loop until it ran out of file descriptors.
fn check_not_own_listener(listen: &[Listen], addr: SocketAddr) -> Result<(), InvalidValue> {
    // A wildcard listener matches only loopback addresses here, because validation does not know
    // the machine's other addresses.
    let leads_to = |listen: &Listen| {
        covers(listen.addr, addr) && (listen.addr.ip() == addr.ip() || addr.ip().is_loopback())
    };
    if !listen.iter().any(leads_to) {
        return Ok(());
    }
    let fix = "write the apiserver's own address and port, not those where prismesh listens";
    Err(InvalidValue::new(
        format!("{addr} is our own proxy listener"),
        fix,
    ))
}

/// Parses `redirect`, and rejects a `server-name` that differs from its host. Redirected clients
/// verify the apiserver's certificate against that host, so health probes must do the same.
fn redirect(given: &Settings) -> Result<Option<HostPort>, ConfigError> {
    let address = given.optional("redirect", |text| {
        let address: HostPort = text.parse()?;
        check_not_heartbeat_port(address.port).map(|()| address)
    })?;
    let name = given.server_name.as_deref().unwrap_or_default();
    let differs = |host: &Host| match host {
        Host::Ip(ip) => name.parse() != Ok(*ip),
        Host::Name(host) => {
            !(name.trim_end_matches('.')).eq_ignore_ascii_case(host.trim_end_matches('.'))
        }
    };
    match address {
        Some(address) if given.is_explicit("server-name") && differs(&address.host) => Err(given
            .error(
                "server-name",
                format!("redirected clients expect a certificate for the host of {address}"),
                "leave it out",
            )),
        address => Ok(address),
    }
}

fn check_not_heartbeat_port(port: u16) -> Result<(), InvalidValue> {
    if port != HEARTBEAT_PORT && port != STABLE_PORT {
        return Ok(());
    }
    Err(InvalidValue::new(
        format!("port {port} is needed for heartbeats"),
        "write the address of the load balancer or the Service; clients of the agent's own address need no redirect",
    ))
}
