//! Coordinator addresses, and detection of this host's IP address.

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs, UdpSocket};
use std::str::FromStr;

use api_job::impl_string_conversions;
use serde::{Deserialize, Serialize};

/// A host (IP address or DNS name) and a port. A DNS name is resolved for every connection, because
/// the name can move to another host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Address(String);

/// A string that is not a valid `HOST:PORT` address.
#[derive(Debug, thiserror::Error)]
#[error("`{0}`: expected HOST:PORT, such as 10.0.0.1:7070 or host1:7070")]
pub struct AddressError(String);

impl Address {
    /// Resolves the address, looking up the host name if necessary.
    ///
    /// # Errors
    /// If there is no such host.
    pub fn resolve(&self) -> io::Result<SocketAddr> {
        let result = self.0.to_socket_addrs().and_then(|mut candidates| {
            candidates.next().ok_or_else(|| io::Error::other("the hostname has no address"))
        });
        result.map_err(|error| io::Error::new(error.kind(), format!("{self}: {error}")))
    }

    /// Listens on this address. For a DNS name, listens on all interfaces: a host may resolve its
    /// own name to a loopback address, which other hosts could not reach.
    ///
    /// # Errors
    /// If the port is in use, or the IP address is not this host's.
    pub fn listen(&self) -> io::Result<TcpListener> {
        let port = self.0.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).unwrap_or(0);
        let wildcard_ips = [IpAddr::from(Ipv6Addr::UNSPECIFIED), Ipv4Addr::UNSPECIFIED.into()];
        let addresses = match self.ip() {
            Some(ip) => vec![SocketAddr::new(ip, port)],
            None => wildcard_ips.map(|ip| SocketAddr::new(ip, port)).to_vec(),
        };
        TcpListener::bind(&addresses[..])
    }

    /// Returns the IP address, or `None` if the host is a DNS name.
    pub fn ip(&self) -> Option<IpAddr> {
        self.0.parse().ok().map(|address: SocketAddr| address.ip())
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Self {
        Self(address.to_string())
    }
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let is_host_name = |host: &str| {
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
            // Requiring a letter rules out incomplete IP addresses.
            let has_letter = host.contains(|c: char| c.is_ascii_alphabetic());
            has_letter && host.chars().all(is_allowed)
        };

        let host_and_port = text.rsplit_once(':');
        let has_host_name = host_and_port
            .is_some_and(|(host, port)| is_host_name(host) && port.parse::<u16>().is_ok());
        match has_host_name || text.parse::<SocketAddr>().is_ok() {
            true => Ok(Self(text.to_owned())),
            false => Err(AddressError(text.to_owned())),
        }
    }
}

impl_string_conversions!(Address);

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// An address that no host has (RFC 5737), used to find the route to other hosts.
const ROUTE_PROBE_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9);

/// Returns the local IP address that this host uses to reach the first coordinator that resolves.
///
/// # Errors
/// Fails if no name resolves, or there is no route.
pub fn detect_local_ip(coordinators: &[Address]) -> io::Result<IpAddr> {
    let mut last_error = Err(io::Error::other("there are no coordinators"));
    for address in coordinators {
        match address.resolve().and_then(source_ip_for) {
            // Many hosts resolve their own name to a loopback address, which other hosts cannot
            // reach. Use the address of the outbound route instead.
            Ok(ip) if ip.is_loopback() && address.ip().is_none() => {
                return source_ip_for(ROUTE_PROBE_ADDRESS);
            }
            Ok(ip) => return Ok(ip),
            Err(error) => last_error = Err(error),
        }
    }
    last_error
}

/// Returns the local IP address used to reach `destination`, without sending anything.
fn source_ip_for(destination: SocketAddr) -> io::Result<IpAddr> {
    let wildcard_ip: IpAddr = match destination {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };

    let socket = UdpSocket::bind((wildcard_ip, 0))?;
    socket.connect(destination)?;
    Ok(socket.local_addr()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_has_a_host_and_a_port() {
        for valid in ["127.0.0.1:7070", "[::1]:7070", "localhost:1", "node-0.cohort.ml.svc:7070"] {
            assert_eq!(valid.parse::<Address>().expect("legal").to_string(), valid);
        }

        for invalid in ["host1", "127.0.0:7070", "host 1:7070", "host1:70700", ":7070", "a/b:1"] {
            let error = invalid.parse::<Address>().expect_err("illegal").to_string();
            assert!(error.contains(invalid) && error.contains("host1:7070"), "{error}");
        }

        let local: Address = "localhost:7070".parse().expect("legal");
        assert!(local.ip().is_none() && local.resolve().expect("is known").ip().is_loopback());

        let coordinators =
            ["nothing.invalid:1", "127.0.0.1:1"].map(|text| text.parse().expect("legal"));
        assert_eq!(
            detect_local_ip(&coordinators).expect("a route"),
            IpAddr::V4(Ipv4Addr::LOCALHOST)
        );
    }
}
