//! Finds the Unix user at the other end of a loopback connection. All users of a host can connect
//! to loopback, so a port that asks for no credentials admits only its own user and root.

use std::fs;
use std::io::Read;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::Response;
use nix::libc::{AF_INET, AF_INET6, AF_NETLINK, IPPROTO_TCP, NETLINK_SOCK_DIAG};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::sync::OnceCell;

use crate::rejection::reject;

const ROOT: u32 = 0;
/// The netlink message type of a socket lookup and its reply. See sock_diag(7) for the layouts.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const REQUEST_BYTES: u32 = 72;

/// A request extension: the two ends of the request's connection.
#[derive(Clone)]
pub(crate) struct ConnectionEnds {
    client: SocketAddr,
    server: SocketAddr,
    /// Looked up once per connection, and only if a request needs it.
    client_user: Arc<OnceCell<Option<u32>>>,
}

impl ConnectionEnds {
    pub(crate) fn new(client: SocketAddr, server: SocketAddr) -> Self {
        let canonical = |it: SocketAddr| SocketAddr::new(it.ip().to_canonical(), it.port());
        Self { client: canonical(client), server: canonical(server), client_user: Arc::default() }
    }

    /// Returns whether the client is known to run on this host, as this process's user or as root.
    pub(crate) async fn is_own_user(&self) -> bool {
        let (client, server) = (self.client, self.server);
        let look_up = move || async move {
            let lookup = tokio::task::spawn_blocking(move || find_user(client, server));
            lookup.await.ok().flatten()
        };
        let user = *self.client_user.get_or_init(look_up).await;
        user.is_some_and(|user| user == ROOT || user == nix::unistd::geteuid().as_raw())
    }
}

/// Rejects callers other than this process's Unix user and root, on a loopback port that has no
/// other authentication.
pub async fn reject_other_users(request: Request, next: Next) -> Response {
    let ends = request.extensions().get::<ConnectionEnds>().cloned();
    if let Some(ends) = ends
        && ends.is_own_user().await
    {
        return next.run(request).await;
    }

    let message = "this port admits only its own Unix user and root: pass --allow-other-users to \
                   `cluster serve`, or call an endpoint through a coordinator that runs as root or \
                   as the worker's user";
    reject(StatusCode::FORBIDDEN, message)
}

/// What the kernel knows about a socket.
#[derive(Debug, PartialEq)]
struct SocketEntry {
    user: u32,
    /// 0 if the socket was closed.
    inode: u64,
}

/// Returns the user who owns the client's socket, if it is on this host and still open.
fn find_user(client: SocketAddr, server: SocketAddr) -> Option<u32> {
    // The tables are slow to read on a busy host, but some kernels and sandboxes lack sock_diag.
    let entry = query_sock_diag(client, server).or_else(|| search_tables(client, server))?;
    // The kernel reports root for a closed socket, whoever owned it.
    (entry.inode != 0).then_some(entry.user)
}

fn query_sock_diag(client: SocketAddr, server: SocketAddr) -> Option<SocketEntry> {
    let family = if client.is_ipv4() { AF_INET } else { AF_INET6 };
    let ports = [client.port().to_be_bytes(), server.port().to_be_bytes()].concat();

    let mut request: Vec<u8> = Vec::new();
    request.extend(REQUEST_BYTES.to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend(NLM_F_REQUEST.to_ne_bytes());
    request.extend([0_u8; 8]); // The sequence number and the sender.
    request.extend([family as u8, IPPROTO_TCP as u8, 0, 0]);
    request.extend([u8::MAX; 4]); // Any state.
    request.extend_from_slice(&ports);
    for ip in [client.ip(), server.ip()] {
        match ip {
            IpAddr::V4(ip) => request.extend(ip.octets().into_iter().chain([0_u8; 12])),
            IpAddr::V6(ip) => request.extend(ip.octets()),
        }
    }
    request.extend([0_u8; 4]); // Any interface.
    request.extend([u8::MAX; 8]); // Any cookie.

    let protocol = Some(Protocol::from(NETLINK_SOCK_DIAG));
    let mut socket = Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, protocol).ok()?;
    // The kernel queues its reply before `send` returns.
    socket.set_nonblocking(true).ok()?;
    socket.send(&request).ok()?;
    let mut buffer = [0_u8; 1024];
    let length = socket.read(&mut buffer).ok()?;
    let reply = &buffer[..length];

    // If there is no such connection, the kernel may describe a listener on the client's port.
    if reply.get(4..6)? != SOCK_DIAG_BY_FAMILY.to_ne_bytes() || reply.get(20..24)? != ports {
        return None;
    }
    let word = |offset: usize| reply.get(offset..)?.first_chunk().copied().map(u32::from_ne_bytes);
    Some(SocketEntry { user: word(80)?, inode: u64::from(word(84)?) })
}

fn search_tables(client: SocketAddr, server: SocketAddr) -> Option<SocketEntry> {
    ["/proc/net/tcp", "/proc/net/tcp6"].into_iter().find_map(|path| {
        let table = fs::read_to_string(path).ok()?;
        table.lines().find_map(|line| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            if parse_address(fields.get(1)?)? != client || parse_address(fields.get(2)?)? != server
            {
                return None;
            }
            let user = fields.get(7)?.parse().ok()?;
            Some(SocketEntry { user, inode: fields.get(9)?.parse().ok()? })
        })
    })
}

/// Parses an address of /proc/net/tcp or tcp6: 4-byte words in this machine's byte order, and a port.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let mut bytes: Vec<u8> = Vec::new();
    for offset in (0..words.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(words.get(offset..offset + 8)?, 16).ok()?.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(octets) => IpAddr::from(octets),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn only_an_open_connection_has_a_user() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let server = listener.local_addr().expect("an address");
        let stream = TcpStream::connect(server).expect("connected");
        let (mut accepted, client) = listener.accept().expect("a connection");

        let own_user = nix::unistd::geteuid().as_raw();
        assert_eq!(find_user(client, server), Some(own_user));
        if let Some(entry) = query_sock_diag(client, server) {
            assert_eq!(search_tables(client, server), Some(entry));
        }

        drop(stream);
        assert_eq!(accepted.read(&mut [0_u8; 1]).expect("the end"), 0);
        assert_eq!(find_user(client, server), None);
        // A listener is not the client of a connection.
        assert_eq!(find_user(server, SocketAddr::new(server.ip(), 1)), None);
    }

    #[tokio::test]
    async fn only_the_own_user_and_root_are_admitted() {
        let own_user = nix::unistd::geteuid().as_raw();
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        for (user, is_admitted) in
            [(Some(own_user), true), (Some(ROOT), true), (Some(own_user + 1), false), (None, false)]
        {
            let ends = ConnectionEnds::new(address, address);
            ends.client_user.set(user).expect("not looked up yet");
            assert_eq!(ends.is_own_user().await, is_admitted, "{user:?}");
        }
    }
}
