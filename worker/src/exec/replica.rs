//! Launches the process behind a serving replica, and gives it private TCP ports if it is a server.
//!
//! SageMaker servers listen on port 8080 of all addresses, and often on other fixed ports, so two
//! servers on one host would collide. A network namespace would cut off outgoing connections unless
//! root or a helper routed them. The server therefore stays in the host's network, as a child of
//! this process. This process intercepts `bind` and moves the server's sockets to free loopback
//! ports. It also intercepts `connect`, so that the server still reaches its own sockets.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, UnixListener};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::Command;
use std::sync::{OnceLock, mpsc};
use std::{fs, io, thread};

use api::exec::ReplicaSettings;
use nix::errno::Errno;
use nix::ifaddrs::getifaddrs;
use nix::sys::signal::{Signal, raise};
use nix::sys::socket::sockopt::{self, IpFreebind, Ipv6V6Only, ReuseAddr};
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrIn, SockaddrStorage, bind, connect, getsockname,
    getsockopt, setsockopt, socket,
};

use super::growth::watch_growth;
use super::seccomp::{PendingSyscall, SyscallListener, kill_on_parent_exit};

/// The port of SageMaker's containers.
const SAGEMAKER_PORT: u16 = 8080;
/// Variables that name the port.
const PORT_VARIABLES: [&str; 2] = ["SAGEMAKER_BIND_TO_PORT", "PORT"];

/// The pipe to the replica, if this process starts a replica's program.
static STARTUP_PIPE: OnceLock<Option<RawFd>> = OnceLock::new();

pub(super) fn set_startup_pipe(replica: Option<&ReplicaSettings>) {
    STARTUP_PIPE.get_or_init(|| replica.map(|settings| settings.pipe));
}

/// Runs `fetch_image`. While it fills `folders`, extends the replica's deadline for starting.
pub(super) fn report_image_progress<T>(folders: &[&Path], fetch_image: impl FnOnce() -> T) -> T {
    let Some(pipe) = STARTUP_PIPE.get().copied().flatten() else { return fetch_image() };
    watch_growth(folders, || write_to_pipe(pipe, ReplicaSettings::IMAGE_PROGRESS), fetch_image)
}

fn write_to_pipe(pipe: RawFd, message: u16) {
    // Errors are ignored: the replica may have exited, or another of its processes may have
    // reported already.
    let _ = fs::write(format!("/proc/self/fd/{pipe}"), message.to_be_bytes());
}

/// Starts a program for a replica.
pub(super) trait ReplicaLauncher {
    /// Binds the host port through which the replica reaches a network-isolated server. Returns
    /// `None` if the program is not a server.
    fn bind_host_listener(&self) -> Option<io::Result<TcpListener>>;

    /// Runs `command` and exits with its status. Returns only if it cannot be started.
    fn run(&self, command: Command, host_listener: Option<TcpListener>) -> io::Error;

    /// Tells the replica that the program is starting, and which port it will listen on (0 for
    /// none).
    fn report_started(&self, port: u16);
}

impl ReplicaLauncher for ReplicaSettings {
    fn bind_host_listener(&self) -> Option<io::Result<TcpListener>> {
        self.is_server.then(|| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))
    }

    fn run(&self, mut command: Command, host_listener: Option<TcpListener>) -> io::Error {
        if !self.is_server {
            self.report_started(0);
            return command.exec();
        }

        let serve = || {
            // The server binds `visible_port`, and is actually reachable on `port`.
            let (visible_port, port, _port_lock) = match start_port_redirection() {
                Ok(port) => (SAGEMAKER_PORT, port, None),
                Err(error) => {
                    let (port, port_lock) =
                        claim_port(SAGEMAKER_PORT).or_else(|_| claim_port(0))?;
                    eprintln!(
                        "cluster: this host cannot give the server its own ports ({error}); it \
                         must listen on $SAGEMAKER_BIND_TO_PORT, which is {port}, and other hosts \
                         may reach it there"
                    );
                    (port, port, Some(port_lock))
                }
            };

            kill_on_parent_exit(
                command.envs(PORT_VARIABLES.map(|name| (name, visible_port.to_string()))),
            );
            self.report_started(
                host_listener
                    .map_or(Ok(port), |host_listener| forward_connections(host_listener, port))?,
            );
            command.status()
        };

        let status = match serve() {
            Ok(status) => status,
            Err(error) => return error,
        };

        let signal = status.signal().unwrap_or(0);
        // Die from the same signal as the child. If this process ignores it, fall through to
        // `exit`.
        let _ = Signal::try_from(signal).and_then(raise);
        std::process::exit(status.code().unwrap_or(128 + signal))
    }

    fn report_started(&self, port: u16) {
        write_to_pipe(self.pipe, port);
        let _ = nix::unistd::close(self.pipe);
    }
}

/// Forwards connections from `host_listener` to `port` in this process's network. Returns the
/// listener's port.
fn forward_connections(host_listener: TcpListener, port: u16) -> io::Result<u16> {
    let host_port = host_listener.local_addr()?.port();
    let spawn_copy = |from: &TcpStream, to: &TcpStream| {
        let mut from = from.try_clone()?;
        let mut to = to.try_clone()?;
        to.set_nodelay(true)?;
        thread::Builder::new().spawn(move || {
            let _ = io::copy(&mut from, &mut to);
            let _ = to.shutdown(Shutdown::Write);
        })
    };

    thread::Builder::new().name("door".into()).spawn(move || {
        for client in host_listener.incoming().flatten() {
            // If the server does not listen yet, the replica sees that its connection is closed.
            let _ = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).and_then(|server| {
                spawn_copy(&client, &server).and_then(|_| spawn_copy(&server, &client))
            });
        }
    })?;
    Ok(host_port)
}

/// Claims a host port. Other replicas avoid the port while the returned socket is open.
fn claim_port(port: u16) -> io::Result<(u16, UnixListener)> {
    let port = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?.local_addr()?.port();
    let name = net::SocketAddr::from_abstract_name(format!("cohort port {port}"))?;
    Ok((port, UnixListener::bind_addr(&name)?))
}

/// Gives this thread's children private ports. Returns the host port that they see as 8080.
fn start_port_redirection() -> io::Result<u16> {
    let main_port = ReservedPort::reserve()?;
    let host_port = main_port.number;

    let interfaces = getifaddrs()?.filter_map(|interface| interface.address);
    let local_addresses = interfaces.filter_map(|address| {
        let v4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
    });
    let redirector = PortRedirector {
        mapped_ports: BTreeMap::from([(SAGEMAKER_PORT, main_port)]),
        local_addresses: local_addresses.collect(),
    };

    let (sender, receiver) = mpsc::channel();
    // Start the handler thread before installing the filter, so that its own calls are not
    // intercepted.
    thread::Builder::new().name("ports".into()).spawn(move || {
        if let Ok(listener) = receiver.recv() {
            redirector.handle_calls(&listener);
        }
    })?;

    sender
        .send(SyscallListener::intercept_sockets()?)
        .map_err(|error| io::Error::other(error.to_string()))?;
    Ok(host_port)
}

/// Maps the ports that a server requests to reserved loopback ports.
struct PortRedirector {
    /// Keyed by the port number that the server uses.
    mapped_ports: BTreeMap<u16, ReservedPort>,
    /// The addresses of this host.
    local_addresses: Vec<IpAddr>,
}

/// A port of the host's loopback address.
struct ReservedPort {
    number: u16,
    /// Whether the server listens on `::1`, too.
    listens_on_v6: bool,
    /// Keeps the kernel from assigning the port elsewhere. This socket does not listen, so the
    /// server can share the port.
    _reservation: OwnedFd,
}

impl ReservedPort {
    fn reserve() -> Result<Self, Errno> {
        let reservation =
            socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?;
        bind(reservation.as_raw_fd(), &SockaddrIn::new(127, 0, 0, 1, 0))?;
        setsockopt(&reservation, ReuseAddr, &true)?;
        let number = getsockname::<SockaddrIn>(reservation.as_raw_fd())?.port();
        Ok(Self { number, listens_on_v6: false, _reservation: reservation })
    }
}

impl PortRedirector {
    fn handle_calls(mut self, listener: &SyscallListener) {
        thread::scope(|scope| {
            loop {
                let call = listener.receive().unwrap_or_else(|error| {
                    eprintln!("cluster: cannot redirect the ports of the server: {error}");
                    std::process::exit(1)
                });
                match self.redirect_target(listener, &call) {
                    Ok(None) => listener.respond(&call, None),
                    Err(error) => listener.respond(&call, Some(Err(error))),
                    Ok(Some((socket, target))) if call.is_bind() => {
                        listener.respond(&call, Some(bind_shared(socket, target)));
                    }
                    // Use a thread, because `connect` blocks while the server is not accepting
                    // connections.
                    Ok(Some((socket, target))) => drop(scope.spawn(move || {
                        let result = connect(socket.as_raw_fd(), &SockaddrStorage::from(target));
                        drop(socket);
                        listener.respond(&call, Some(result));
                    })),
                }
            }
        })
    }

    /// Returns the call's socket and its new address, or `None` if the call should proceed
    /// unchanged.
    fn redirect_target(
        &mut self,
        listener: &SyscallListener,
        call: &PendingSyscall,
    ) -> Result<Option<(OwnedFd, SocketAddr)>, Errno> {
        let Some(requested) =
            parse_address(&call.address()).filter(|requested| requested.port() != 0)
        else {
            return Ok(None);
        };

        let ip = requested.ip().to_canonical();
        let is_local =
            ip.is_loopback() || ip.is_unspecified() || self.local_addresses.contains(&ip);
        if !(is_local && (call.is_bind() || self.mapped_ports.contains_key(&requested.port()))) {
            return Ok(None);
        }

        let socket = listener.socket(call).map_err(|_| Errno::EBADF)?;
        if getsockopt(&socket, sockopt::SockType) != Ok(SockType::Stream) {
            return Ok(None);
        }

        let port = match self.mapped_ports.entry(requested.port()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(ReservedPort::reserve()?),
        };
        let uses_v6_loopback = ip.is_ipv6()
            && (getsockopt(&socket, Ipv6V6Only)?
                || if call.is_bind() { !ip.is_unspecified() } else { port.listens_on_v6 });
        port.listens_on_v6 |= uses_v6_loopback && call.is_bind();

        let target_ip: IpAddr = match requested {
            SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
            SocketAddr::V6(_) if uses_v6_loopback => Ipv6Addr::LOCALHOST.into(),
            SocketAddr::V6(_) => Ipv4Addr::LOCALHOST.to_ipv6_mapped().into(),
        };
        Ok(Some((socket, SocketAddr::new(target_ip, port.number))))
    }
}

/// Binds a socket to a reserved port.
fn bind_shared(socket: OwnedFd, target: SocketAddr) -> Result<(), Errno> {
    let target = SockaddrStorage::from(target);
    // Already bound: a signal made the caller restart its call.
    if getsockname(socket.as_raw_fd()) == Ok(target) {
        return Ok(());
    }

    setsockopt(&socket, ReuseAddr, &true)?;
    // Hosts without IPv6 have no `::1`.
    setsockopt(&socket, IpFreebind, &true)?;
    bind(socket.as_raw_fd(), &target)
}

/// Reads a `sockaddr_in` or `sockaddr_in6`.
fn parse_address(bytes: &[u8]) -> Option<SocketAddr> {
    let (family, rest) = bytes.split_first_chunk()?;
    let (port, rest) = rest.split_first_chunk()?;
    let ip = match i32::from(u16::from_ne_bytes(*family)) {
        libc::AF_INET => IpAddr::from(*rest.first_chunk::<4>()?),
        // Four bytes of flow information precede an IPv6 address.
        libc::AF_INET6 => IpAddr::from(*rest.get(4..)?.first_chunk::<16>()?),
        _ => return None,
    };
    Some(SocketAddr::new(ip, u16::from_be_bytes(*port)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_ip_addresses_are_parsed() {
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
