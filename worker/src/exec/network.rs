//! Network isolation: a program gets a network namespace in which it reaches only the other
//! processes of its *command* (a workload started with `cluster run`).
//!
//! Libraries such as Gloo and NCCL connect to arbitrary ports on their peers, so each process gets
//! a private address on a TUN device. Its parent process tunnels the packets over UDP, between the
//! addresses that the leader assigned to the processes. This needs neither root nor a firewall.
//!
//! Sources: `Documentation/networking/tuntap.rst` of Linux, and the manual page `netdevice(7)`.

#![allow(unsafe_code, reason = "these system calls have no safe form in our libraries")]

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use api::protocol::capabilities::Capability;
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sys::prctl::{set_dumpable, set_pdeathsig};
use nix::sys::signal::{SigSet, SigmaskHow, Signal, raise};
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, Pid, fork};
use serde::{Deserialize, Serialize};

use super::namespace::{self, TUN_DEVICE};
use crate::host::capabilities::remedy;

/// SageMaker instances use the same interface name.
const INTERFACE: &str = "eth0";
/// Rank 0's address. It exists only inside the namespace, so it cannot collide with a host address.
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 213, 0, 1);
const NETMASK: Ipv4Addr = Ipv4Addr::new(255, 255, 0, 0);
/// A packet of this size still fits in a jumbo frame with the tunnel headers. Smaller packets would
/// cost more system calls.
const MTU_BYTES: i32 = 8_900;
/// The offset of the destination address in an IPv4 header.
const DESTINATION_OFFSET: usize = 16;
/// Absorbs bursts of datagrams. The host may cap the buffer at a smaller size.
const RECEIVE_BUFFER_BYTES: usize = 8 << 20;
/// A peer counts as gone after this many consecutive unacknowledged packets, which takes about 1.5
/// s.
const MAX_RETRANSMITS: u32 = 3;

/// The processes of an isolated command.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct IsolatedNetwork {
    /// This process's index in `peers`.
    pub(crate) rank: u32,
    /// Each process's address on the host network.
    pub(crate) peers: Vec<SocketAddr>,
}

impl IsolatedNetwork {
    /// Returns the peer addresses as seen inside the private network.
    pub(crate) fn private_addresses(&self) -> Vec<SocketAddr> {
        let to_private = |(peer, rank): (&SocketAddr, u32)| {
            SocketAddr::from((self.private_ip(rank), peer.port()))
        };
        self.peers.iter().zip(0..).map(to_private).collect()
    }

    /// Returns the name of the interface that has this process's address.
    pub(crate) fn interface(&self) -> &'static str {
        if self.has_peers() { INTERFACE } else { "lo" }
    }

    /// Returns the variables that make communication libraries use the private network.
    pub(crate) fn variables(&self, command: &str) -> BTreeMap<String, String> {
        let names = ["GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME", "TP_SOCKET_IFNAME"];
        let interfaces = names.map(|name| (name.to_owned(), self.interface().to_owned()));
        // Give each rank its own host id. Otherwise NCCL would use abstract sockets within a host,
        // which other namespaces cannot see.
        let host = ("NCCL_HOSTID".to_owned(), format!("{command}-{}", self.rank));
        interfaces.into_iter().chain([host]).collect()
    }

    fn has_peers(&self) -> bool {
        self.peers.len() > 1
    }

    fn private_ip(&self, rank: u32) -> Ipv4Addr {
        if self.has_peers() {
            Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + rank)
        } else {
            Ipv4Addr::LOCALHOST
        }
    }

    /// Returns the host address to forward a packet to, or `None` if it is not an IPv4 packet for
    /// one of this command's processes.
    fn destination(&self, packet: &[u8]) -> Option<SocketAddr> {
        packet.first().filter(|first| **first >> 4 == 4)?;
        let address = u32::from_be_bytes(*packet.get(DESTINATION_OFFSET..)?.first_chunk()?);
        self.peers.get(address.checked_sub(FIRST_ADDRESS.to_bits())? as usize).copied()
    }

    /// Creates a TUN device in this mount namespace that the project's user may open. Must be
    /// called as root.
    pub(super) fn provide_tun_device(&self) -> io::Result<()> {
        let folder = Path::new(TUN_DEVICE).with_file_name("");
        if self.has_peers() && Path::new(TUN_DEVICE).exists() {
            mount(Some("tmpfs"), &folder, Some("tmpfs"), MsFlags::MS_NOSUID, Some("mode=755"))?;
            // 10:200 is the device number of `/dev/net/tun`.
            mknod(TUN_DEVICE, SFlag::S_IFCHR, Mode::empty(), makedev(10, 200))?;
            fs::set_permissions(TUN_DEVICE, Permissions::from_mode(0o666))?;
        }
        Ok(())
    }

    /// Moves this process, which must be single-threaded, into an isolated network. If there are
    /// peers, it forks and only the child returns.
    pub(super) fn enter(&self) -> io::Result<()> {
        let in_step = |step: String| {
            move |error: io::Error| io::Error::other(format!("cannot {step}: {error}"))
        };

        // Open the tunnel socket first, because a socket stays in the namespace in which it was
        // created.
        let host_address = self.peers.get(self.rank as usize).filter(|_| self.has_peers());
        let host_socket = host_address.map(|local_address| {
            UdpSocket::bind(local_address)
                .map_err(in_step(format!("open the UDP port {local_address}")))
        });
        let host_socket = host_socket.transpose()?;

        namespace::enter_network().map_err(|error| {
            let remedy = remedy(Capability::NetworkNamespaces);
            io::Error::other(format!("cannot create a network namespace: {error}; {remedy}"))
        })?;

        // Helper processes, such as the packet forwarder, keep sockets on the host's network.
        // Making them non-dumpable stops the program from taking those sockets.
        set_dumpable(false)?;

        let control_socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        let up_flag = (libc::IFF_UP as i16).to_ne_bytes();
        configure_interface(&control_socket, libc::SIOCSIFFLAGS as _, "lo", &up_flag)?;
        let Some(host_socket) = host_socket else { return Ok(()) };

        let device = File::options()
            .read(true)
            .write(true)
            .open(TUN_DEVICE)
            .map_err(in_step(format!("open {TUN_DEVICE}")))?;
        let tun_flags = ((libc::IFF_TUN | libc::IFF_NO_PI) as i16).to_ne_bytes();
        configure_interface(&device, libc::TUNSETIFF as _, INTERFACE, &tun_flags)?;

        let sockaddr_bytes = |ip: Ipv4Addr| {
            [&(libc::AF_INET as u16).to_ne_bytes()[..], &[0, 0], &ip.octets()].concat()
        };
        configure_interface(
            &control_socket,
            libc::SIOCSIFADDR as _,
            INTERFACE,
            &sockaddr_bytes(self.private_ip(self.rank)),
        )?;
        configure_interface(
            &control_socket,
            libc::SIOCSIFNETMASK as _,
            INTERFACE,
            &sockaddr_bytes(NETMASK),
        )?;
        configure_interface(
            &control_socket,
            libc::SIOCSIFMTU as _,
            INTERFACE,
            &MTU_BYTES.to_ne_bytes(),
        )?;
        configure_interface(&control_socket, libc::SIOCSIFFLAGS as _, INTERFACE, &up_flag)?;
        setsockopt(&host_socket, sockopt::RcvBuf, &RECEIVE_BUFFER_BYTES)?;

        // Block signals in the parent, so that it keeps forwarding after a stop signal. The program
        // still needs to reach its peers while it shuts down.
        let signal_mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
        // SAFETY: this process has one thread, so the child finds no lock held.
        if let ForkResult::Parent { child } = unsafe { fork() }? {
            self.forward_packets(&device, &host_socket, child);
        }

        set_pdeathsig(Signal::SIGKILL)?;
        Ok(signal_mask.thread_set_mask()?)
    }

    /// Forwards packets until the program exits, then exits the same way. The forwarder must be the
    /// parent, because the worker kills any processes that a program leaves behind.
    fn forward_packets(&self, device: &File, host_socket: &UdpSocket, program: Pid) -> ! {
        let size = usize::from(u16::MAX);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut device = device;
                let mut packet = vec![0; size];
                // A packet that cannot be forwarded is dropped, as in any network.
                while let Ok((bytes, from)) = host_socket.recv_from(&mut packet) {
                    if self.peers.contains(&from) {
                        let _ = device.write_all(&packet[..bytes]);
                    }
                }
            });

            scope.spawn(|| {
                let mut device = device;
                let mut packet = vec![0; size];
                while let Ok(bytes) = device.read(&mut packet) {
                    if let Some(peer) = self.destination(&packet[..bytes]) {
                        let _ = host_socket.send_to(&packet[..bytes], peer);
                    }
                }
            });

            std::process::exit(wait_for_exit(program))
        })
    }
}

/// Waits for the program and returns its exit code. After a successful exit, also waits until its
/// last bytes are delivered. If a signal killed the program, raises the same signal here.
fn wait_for_exit(program: Pid) -> i32 {
    match waitpid(program, None) {
        Ok(WaitStatus::Exited(_, 0)) => {
            let read =
                |name| fs::read_to_string(format!("/proc/self/net/{name}")).unwrap_or_default();
            while ["tcp", "tcp6"].map(read).iter().flat_map(|table| table.lines()).any(is_sending) {
                std::thread::sleep(Duration::from_millis(10));
            }
            0
        }
        Ok(WaitStatus::Exited(_, code)) => code,
        Ok(WaitStatus::Signaled(_, signal, _)) => {
            let _ = SigSet::from(signal).thread_unblock().and_then(|()| raise(signal));
            128 + signal as i32
        }
        _ => 1,
    }
}

/// Returns whether a line of `/proc/net/tcp` is a closed connection that still has data for a
/// responsive peer.
fn is_sending(line: &str) -> bool {
    let is_below_limit =
        |text: &str| u32::from_str_radix(text, 16).is_ok_and(|count| count < MAX_RETRANSMITS);
    match Vec::from_iter(line.split_whitespace())[..] {
        // The states FIN_WAIT1, LAST_ACK and CLOSING.
        [_, _, _, "04" | "09" | "0B", _, _, retransmits, _, probes, ..] => {
            is_below_limit(retransmits) && is_below_limit(probes)
        }
        _ => false,
    }
}

/// Configures an interface with an ioctl. `value` holds the bytes that follow the name in a
/// `struct ifreq`.
fn configure_interface(
    file: &impl AsRawFd,
    request: u32,
    interface: &str,
    value: &[u8],
) -> Result<(), Errno> {
    let mut bytes = [0_u8; size_of::<libc::ifreq>()];
    bytes[..interface.len()].copy_from_slice(interface.as_bytes());
    bytes[libc::IFNAMSIZ..][..value.len()].copy_from_slice(value);
    // SAFETY: every request in this file reads and writes one `ifreq`, and follows no pointer in
    // it.
    Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), request as _, bytes.as_mut_ptr()) })
        .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwards_only_packets_addressed_to_peers() {
        let peers =
            ["192.0.2.1:20000", "192.0.2.2:20001"].map(|peer| peer.parse().expect("an address"));
        let network = IsolatedNetwork { rank: 0, peers: peers.to_vec() };
        let packet =
            |version: u8, to: [u8; 4]| [&[version << 4; DESTINATION_OFFSET][..], &to].concat();
        assert_eq!(network.private_addresses()[1].to_string(), "10.213.0.2:20001");

        let peer_packet = packet(4, [10, 213, 0, 2]);
        assert_eq!(network.destination(&peer_packet), Some(peers[1]));
        assert!(
            (0..peer_packet.len())
                .all(|length| network.destination(&peer_packet[..length]).is_none())
        );

        for (version, to) in
            [(6, [10, 213, 0, 2]), (4, [10, 213, 0, 3]), (4, [10, 213, 0, 0]), (4, [192, 0, 2, 2])]
        {
            assert_eq!(network.destination(&packet(version, to)), None, "{to:?}");
        }
    }
}
