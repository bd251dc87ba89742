//! The program of a replica. If it is a server, it gets TCP ports of its own.
//!
//! SageMaker's servers listen on port 8080 of all addresses, and many on further fixed ports. In a network namespace they
//! would lose their outgoing connections, unless root or a helper program routed them. So a server stays in the host's
//! network, and this process stays its parent: it binds the server's sockets to free ports of the loopback address, and
//! sends the server's own connections there.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, UnixListener};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::Command;
use std::sync::mpsc;
use std::{fs, io, thread};

use api::exec::Replica;
use nix::errno::Errno;
use nix::ifaddrs::getifaddrs;
use nix::sys::signal::{Signal, raise};
use nix::sys::socket::sockopt::{self, IpFreebind, Ipv6V6Only, ReuseAddr};
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrIn, SockaddrStorage, bind, connect, getsockname,
    getsockopt, setsockopt, socket,
};

use super::seccomp::{Call, Calls, end_with_parent};

/// The port of SageMaker's containers.
const USUAL_PORT: u16 = 8080;
/// Variables that name the port.
const PORT_VARIABLES: [&str; 2] = ["SAGEMAKER_BIND_TO_PORT", "PORT"];

/// Starts a program for a replica.
pub(super) trait ReplicaLauncher {
    /// For a server that will be isolated: the port of the host at which its replica reaches it.
    fn door(&self) -> Option<io::Result<TcpListener>>;

    /// Runs the program, and ends as it does. Returns why it cannot be started.
    fn run(&self, command: Command, door: Option<TcpListener>) -> io::Error;

    /// Tells the replica that the program starts, and on which port it listens.
    fn report(&self, port: u16);
}

impl ReplicaLauncher for Replica {
    fn door(&self) -> Option<io::Result<TcpListener>> {
        self.is_server.then(|| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))
    }

    fn run(&self, mut command: Command, door: Option<TcpListener>) -> io::Error {
        if !self.is_server {
            self.report(0);
            return command.exec();
        }
        let serve = || {
            let (seen, port, _claimed) = match redirect() {
                Ok(port) => (USUAL_PORT, port, None),
                Err(error) => {
                    let (port, claimed) = claim(USUAL_PORT).or_else(|_| claim(0))?;
                    eprintln!(
                        "cluster: this host cannot give the server ports of its own ({error}); it must listen on \
                         $SAGEMAKER_BIND_TO_PORT, which is {port}, and other hosts may reach it there"
                    );
                    (port, port, Some(claimed))
                }
            };
            end_with_parent(command.envs(PORT_VARIABLES.map(|name| (name, seen.to_string()))));
            self.report(door.map_or(Ok(port), |door| pass_on(door, port))?);
            command.status()
        };
        let status = match serve() {
            Ok(status) => status,
            Err(error) => return error,
        };
        let signal = status.signal().unwrap_or(0);
        // This process may ignore the signal.
        let _ = Signal::try_from(signal).and_then(raise);
        std::process::exit(status.code().unwrap_or(128 + signal))
    }

    fn report(&self, port: u16) {
        // The replica may have ended, or listened to another of its processes.
        let _ = fs::write(format!("/proc/self/fd/{}", self.pipe), port.to_be_bytes());
        let _ = nix::unistd::close(self.pipe);
    }
}

/// Joins each connection to `door` with one to a port in the network of this process. Returns the number of `door`.
fn pass_on(door: TcpListener, port: u16) -> io::Result<u16> {
    let number = door.local_addr()?.port();
    let copy = |from: &TcpStream, to: &TcpStream| {
        let (mut from, mut to) = (from.try_clone()?, to.try_clone()?);
        to.set_nodelay(true)?;
        thread::Builder::new().spawn(move || {
            let _ = io::copy(&mut from, &mut to);
            let _ = to.shutdown(Shutdown::Write);
        })
    };
    thread::Builder::new().name("door".into()).spawn(move || {
        for outer in door.incoming().flatten() {
            // If the server does not listen yet, the replica sees that its connection is closed.
            let _ = TcpStream::connect((Ipv4Addr::LOCALHOST, port))
                .and_then(|inner| copy(&outer, &inner).and_then(|_| copy(&inner, &outer)));
        }
    })?;
    Ok(number)
}

/// Chooses a port of the host for a program. Other replicas do not choose it while the socket is open.
fn claim(port: u16) -> io::Result<(u16, UnixListener)> {
    let port = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?.local_addr()?.port();
    let name = net::SocketAddr::from_abstract_name(format!("cohort port {port}"))?;
    Ok((port, UnixListener::bind_addr(&name)?))
}

/// Gives what this thread starts ports of its own. Returns the port of the host that it sees as 8080.
fn redirect() -> io::Result<u16> {
    let usual = Port::reserve()?;
    let number = usual.number;
    let interfaces = getifaddrs()?.filter_map(|interface| interface.address);
    let own = interfaces.filter_map(|address| {
        let v4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
    });
    let ports = Ports { known: BTreeMap::from([(USUAL_PORT, usual)]), own: own.collect() };
    let (sender, intercepted) = mpsc::channel();
    // It starts first, so that its own calls are not intercepted.
    thread::Builder::new().name("ports".into()).spawn(move || {
        if let Ok(calls) = intercepted.recv() {
            ports.answer_all(&calls);
        }
    })?;
    sender.send(Calls::intercept()?).map_err(|error| io::Error::other(error.to_string()))?;
    Ok(number)
}

/// The ports of a server.
struct Ports {
    /// By the numbers that the server uses.
    known: BTreeMap<u16, Port>,
    /// The addresses of this host.
    own: Vec<IpAddr>,
}

/// A port of the host's loopback address.
struct Port {
    number: u16,
    /// Whether the server listens on `::1`, too.
    has_v6: bool,
    /// It does not listen, so the server can share the port. The kernel gives it to nobody else.
    _reserved: OwnedFd,
}

impl Port {
    fn reserve() -> Result<Self, Errno> {
        let reserved = socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?;
        bind(reserved.as_raw_fd(), &SockaddrIn::new(127, 0, 0, 1, 0))?;
        setsockopt(&reserved, ReuseAddr, &true)?;
        let number = getsockname::<SockaddrIn>(reserved.as_raw_fd())?.port();
        Ok(Self { number, has_v6: false, _reserved: reserved })
    }
}

impl Ports {
    fn answer_all(mut self, calls: &Calls) {
        thread::scope(|scope| {
            loop {
                let call = calls.next().unwrap_or_else(|error| {
                    eprintln!("cluster: cannot redirect the ports of the server: {error}");
                    std::process::exit(1)
                });
                match self.redirected(calls, &call) {
                    Ok(None) => calls.answer(&call, None),
                    Err(error) => calls.answer(&call, Some(Err(error))),
                    Ok(Some((socket, to))) if call.is_bind() => {
                        calls.answer(&call, Some(bind_shared(socket, to)));
                    }
                    // It blocks while the server accepts no connections.
                    Ok(Some((socket, to))) => drop(scope.spawn(move || {
                        let connected = connect(socket.as_raw_fd(), &SockaddrStorage::from(to));
                        drop(socket);
                        calls.answer(&call, Some(connected));
                    })),
                }
            }
        })
    }

    /// The socket of a call and the address that it gets, unless the call stays as it is.
    fn redirected(
        &mut self,
        calls: &Calls,
        call: &Call,
    ) -> Result<Option<(OwnedFd, SocketAddr)>, Errno> {
        let Some(asked) = parse_address(&call.address()).filter(|asked| asked.port() != 0) else {
            return Ok(None);
        };
        let ip = asked.ip().to_canonical();
        let is_here = ip.is_loopback() || ip.is_unspecified() || self.own.contains(&ip);
        if !(is_here && (call.is_bind() || self.known.contains_key(&asked.port()))) {
            return Ok(None);
        }
        let socket = calls.socket(call).map_err(|_| Errno::EBADF)?;
        if getsockopt(&socket, sockopt::SockType) != Ok(SockType::Stream) {
            return Ok(None);
        }
        let port = match self.known.entry(asked.port()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(Port::reserve()?),
        };
        let is_v6 = ip.is_ipv6()
            && (getsockopt(&socket, Ipv6V6Only)?
                || if call.is_bind() { !ip.is_unspecified() } else { port.has_v6 });
        port.has_v6 |= is_v6 && call.is_bind();
        let to: IpAddr = match asked {
            SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
            SocketAddr::V6(_) if is_v6 => Ipv6Addr::LOCALHOST.into(),
            SocketAddr::V6(_) => Ipv4Addr::LOCALHOST.to_ipv6_mapped().into(),
        };
        Ok(Some((socket, SocketAddr::new(to, port.number))))
    }
}

/// Binds a socket to a reserved port.
fn bind_shared(socket: OwnedFd, to: SocketAddr) -> Result<(), Errno> {
    let to = SockaddrStorage::from(to);
    // A signal has made the caller repeat its call.
    if getsockname(socket.as_raw_fd()) == Ok(to) {
        return Ok(());
    }
    setsockopt(&socket, ReuseAddr, &true)?;
    // Hosts without IPv6 have no `::1`.
    setsockopt(&socket, IpFreebind, &true)?;
    bind(socket.as_raw_fd(), &to)
}

/// Reads a `sockaddr_in` or `sockaddr_in6`.
fn parse_address(bytes: &[u8]) -> Option<SocketAddr> {
    let (family, rest) = bytes.split_first_chunk()?;
    let (port, rest) = rest.split_first_chunk()?;
    let ip = match i32::from(u16::from_ne_bytes(*family)) {
        libc::AF_INET => IpAddr::from(*rest.first_chunk::<4>()?),
        libc::AF_INET6 => IpAddr::from(*rest.get(4..)?.first_chunk::<16>()?),
        _ => return None,
    };
    Some(SocketAddr::new(ip, u16::from_be_bytes(*port)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_internet_addresses_are_read() {
        let family = |family: i32| (family as u16).to_ne_bytes();
        let v4 = [&family(libc::AF_INET)[..], &[0x1f, 0x90, 10, 0, 0, 1]].concat();
        let loopback = Ipv6Addr::LOCALHOST.octets();
        let v6 = [&family(libc::AF_INET6)[..], &[0, 80, 9, 9, 9, 9], &loopback].concat();
        for (bytes, expected) in [(v4, "10.0.0.1:8080"), (v6, "[::1]:80")] {
            assert_eq!(parse_address(&bytes), expected.parse().ok());
            assert!((0..bytes.len()).all(|length| parse_address(&bytes[..length]).is_none()));
        }
        let path = [&family(libc::AF_UNIX)[..], b"/tmp/gunicorn.sock"].concat();
        assert_eq!(parse_address(&path), None);
    }
}
