//! The allowlist of webhook destinations, which applies after `cluster roles on --strict`. A host
//! name could point to an internal address, so its resolved IP addresses are checked too.

use std::net::{IpAddr, Ipv6Addr};

use super::{ClosedLocations, is_strict, read};
use crate::records::Records;
use crate::text::quoted;

const MAX_RULES: usize = 1_000;
/// Non-public IPv4 networks: RFC 6890, multicast, and Azure's VM host address.
const PRIVATE_NETWORKS: [&str; 11] = [
    "168.63.129.16/32",
    "0.0.0.0/8",
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "169.254.0.0/16",
    "172.16.0.0/12",
    "192.0.0.0/24",
    "192.168.0.0/16",
    "198.18.0.0/15",
    "224.0.0.0/3",
];
/// IPv6 networks that embed an IPv4 address: Teredo and 6to4.
const TUNNEL_NETWORKS: [&str; 2] = ["2001::/32", "2002::/16"];

enum HostPattern<'a> {
    /// A host name, which may begin with `*.` or be just `*`.
    Name(&'a str),
    /// A network address mapped to IPv6, and its prefix length.
    Network(Ipv6Addr, u32),
}

struct AllowRule<'a> {
    hosts: HostPattern<'a>,
    port: Option<u16>,
}

fn to_ipv6(address: IpAddr) -> Ipv6Addr {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    }
}

impl<'a> AllowRule<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let split = text.rsplit_once(':');
        let (hosts, port) = match split.filter(|(it, _)| !it.contains(':') || it.ends_with(']')) {
            Some((hosts, port)) => (hosts, Some(port.parse().ok()?)),
            None => (text, None),
        };

        let hosts = hosts.strip_prefix('[').and_then(|it| it.strip_suffix(']')).unwrap_or(hosts);
        let (network, prefix_length) =
            hosts.split_once('/').map_or((hosts, None), |(a, b)| (a, Some(b)));
        if let Ok(network) = network.parse::<IpAddr>() {
            let address_bits = if network.is_ipv4() { 32 } else { 128 };
            let prefix_length = prefix_length.map_or(Some(address_bits), |it| {
                it.parse().ok().filter(|it| *it <= address_bits)
            })?;
            return Some(Self {
                hosts: HostPattern::Network(to_ipv6(network), 128 - address_bits + prefix_length),
                port,
            });
        }

        let is_label = |label: &str| {
            !label.is_empty() && label.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'-')
        };
        let is_name = hosts.strip_prefix("*.").unwrap_or(hosts).split('.').all(is_label)
            && hosts.bytes().any(|it| it.is_ascii_alphabetic());
        (hosts == "*" || is_name).then_some(Self { hosts: HostPattern::Name(hosts), port })
    }

    fn contains_address(&self, address: IpAddr) -> bool {
        matches!(self.hosts, HostPattern::Network(network, prefix_length)
            if (network.to_bits() ^ to_ipv6(address).to_bits()).leading_zeros() >= prefix_length)
    }

    fn matches_name(&self, host: &str) -> bool {
        let HostPattern::Name(name) = self.hosts else { return false };
        let name = name.to_ascii_lowercase();
        let host = host.to_ascii_lowercase();
        let host = host.trim_end_matches('.');
        name.strip_prefix('*').map_or(name == host, |suffix| host.ends_with(suffix))
    }
}

fn is_public(address: IpAddr) -> bool {
    let is_in = |networks: &[&str]| {
        let mut rules = networks.iter().filter_map(|cidr| AllowRule::parse(cidr));
        rules.any(|rule| rule.contains_address(address))
    };
    match address.to_canonical() {
        IpAddr::V4(_) => !is_in(&PRIVATE_NETWORKS),
        // `2000::/3` is the global unicast range.
        IpAddr::V6(_) => is_in(&["2000::/3"]) && !is_in(&TUNNEL_NETWORKS),
    }
}

/// Returns the allowlist, or `None` if strict mode is off and webhooks may go anywhere.
pub fn allowlist(records: &Records) -> Option<Vec<String>> {
    let read_rules =
        || read::<ClosedLocations>(records, ClosedLocations::ID).map(|record| record.spec.webhooks);
    is_strict(records).then(|| read_rules().unwrap_or_default())
}

/// Returns whether a webhook may go to this resolved address of `host`. A host name rule only
/// allows public addresses.
pub fn allows(rules: &[String], host: &str, address: IpAddr, port: u16) -> bool {
    (rules.iter().filter_map(|it| AllowRule::parse(it)))
        .filter(|rule| rule.port.is_none_or(|allowed_port| allowed_port == port))
        .any(|rule| {
            rule.contains_address(address) || (rule.matches_name(host) && is_public(address))
        })
}

/// Rejects a host, with or without its port, that no rule could allow. The error is a message for
/// the user.
pub(crate) fn check_host(records: &Records, host: &str) -> Result<(), String> {
    let Some((rules, target)) = allowlist(records).zip(AllowRule::parse(host)) else {
        return Ok(());
    };
    let could_allow = |rule: AllowRule<'_>| {
        target.port.zip(rule.port).is_none_or(|(target_port, allowed)| target_port == allowed)
            && match (&target.hosts, &rule.hosts) {
                (HostPattern::Name(name), HostPattern::Name(_)) => rule.matches_name(name),
                (HostPattern::Name(_), HostPattern::Network(..)) => true,
                (HostPattern::Network(address, _), _) => {
                    // Only the rule `*` matches the empty name.
                    rule.contains_address((*address).into())
                        || (rule.matches_name("") && is_public((*address).into()))
                }
            }
    };

    match rules.iter().filter_map(|it| AllowRule::parse(it)).any(could_allow) {
        true => Ok(()),
        false => Err(format!(
            "webhooks may not be sent to {}: an administrator can allow that with `cluster roles allow-webhooks`",
            quoted(host)
        )),
    }
}

/// Validates an allowlist. The error is a message for the user.
pub(super) fn validate_allowlist(rules: &[String]) -> Result<(), String> {
    if rules.len() > MAX_RULES {
        return Err(format!(
            "{MAX_RULES} webhook destinations are already allowed: specify a domain or a network"
        ));
    }

    rules.iter().find(|rule| AllowRule::parse(rule).is_none()).map_or(Ok(()), |rule| {
        Err(format!(
            "cannot allow webhooks to {}: expected a host such as hooks.example.com, \
             *.example.com or 10.1.0.0/16, optionally with :PORT",
            quoted(rule)
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_rules_allow_public_addresses_and_network_rules_their_range() {
        for (rule, host, address, port, expected) in [
            ("a.example", "A.example.", "203.0.113.1", 443, true),
            ("a.example", "ba.example", "203.0.113.1", 443, false),
            ("a.example:443", "a.example", "203.0.113.1", 80, false),
            ("*.example", "a.b.example", "2600::1", 80, true),
            ("*.example", "anexample", "203.0.113.1", 80, false),
            ("a.example", "a.example", "127.0.0.1", 80, false),
            ("*", "a", "::ffff:10.0.0.1", 80, false),
            ("*", "a", "64:ff9b::a00:1", 80, false),
            ("*", "a", "2002:a00:1::", 80, false),
            ("*", "a", "169.254.0.9", 80, false),
            ("*", "a", "fd00::9", 80, false),
            ("*", "a", "0.0.0.0", 80, false),
            ("10.1.0.0/16", "a", "::ffff:10.1.2.3", 80, true),
            ("10.1.0.0/16:81", "a", "10.1.2.3", 81, true),
            ("10.1.0.0/16", "a", "10.2.0.0", 80, false),
            ("0.0.0.0/0", "a", "::1", 80, false),
            ("[::1]:81", "a", "::1", 81, true),
            ("fd00::/8", "a", "fd00::9", 81, true),
        ] {
            let is_allowed =
                allows(&[rule.into()], host, address.parse().expect("an address"), port);
            assert_eq!(is_allowed, expected, "{rule} {host} {address}");
        }

        for invalid_rule in
            ["", "https://a.example", "a.example/path", "10.1", "10.0.0.0/33", "a*", "a:b"]
        {
            assert!(validate_allowlist(&[invalid_rule.into()]).is_err(), "{invalid_rule}");
        }
    }
}
