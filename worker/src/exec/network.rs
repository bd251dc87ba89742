//! Network isolation: a program gets a network namespace in which it reaches only the other processes of its command.
//!
//! Libraries such as Gloo and NCCL connect to any port of their peers. So each process has an address in a private network,
//! on a TUN device. Its parent carries its packets to the other hosts, in datagrams between the addresses that the
//! leader has given to the processes. That needs neither root nor a firewall.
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

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl::{set_dumpable, set_pdeathsig};
use nix::sys::signal::{SigSet, SigmaskHow, Signal, raise};
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, Pid, fork};
use serde::{Deserialize, Serialize};

use super::namespace;

const DEVICE: &str = "/dev/net/tun";
/// SageMaker's instances have this name, too.
const INTERFACE: &str = "eth0";
/// The address of process 0. It is of use only inside, so it cannot collide with one of the host.
const FIRST: Ipv4Addr = Ipv4Addr::new(10, 213, 0, 1);
const MASK: Ipv4Addr = Ipv4Addr::new(255, 255, 0, 0);
/// With its headers, such a packet fits into a jumbo frame. Smaller ones cost more system calls.
const PACKET_BYTES: i32 = 8_900;
/// Where an IPv4 packet names its receiver.
const RECEIVER_AT: usize = 16;
/// Room for datagrams that arrive at once. The host may allow less.
const BUFFER_BYTES: usize = 8 << 20;
/// A peer has ended if it leaves so many packets in a row unanswered, which takes about 1.5 s.
const ATTEMPTS_MAX: u32 = 3;

/// The processes of an isolated command.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Network {
    /// The number of this process, from 0.
    pub(crate) rank: u32,
    /// The address of each process in the network of the hosts.
    pub(crate) peers: Vec<SocketAddr>,
}

impl Network {
    /// The addresses that the processes see.
    pub(crate) fn inner_peers(&self) -> Vec<SocketAddr> {
        let inner =
            |(peer, rank): (&SocketAddr, u32)| SocketAddr::from((self.address(rank), peer.port()));
        self.peers.iter().zip(0..).map(inner).collect()
    }

    /// The interface with the address of this process.
    pub(crate) fn interface(&self) -> &'static str {
        if self.has_others() { INTERFACE } else { "lo" }
    }

    /// The variables with which libraries use it.
    pub(crate) fn variables(&self, command: &str) -> BTreeMap<String, String> {
        let names = ["GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME", "TP_SOCKET_IFNAME"];
        let interfaces = names.map(|name| (name.to_owned(), self.interface().to_owned()));
        // On one host, NCCL would use abstract sockets, which other namespaces do not see.
        let host = ("NCCL_HOSTID".to_owned(), format!("{command}-{}", self.rank));
        interfaces.into_iter().chain([host]).collect()
    }

    fn has_others(&self) -> bool {
        self.peers.len() > 1
    }

    fn address(&self, rank: u32) -> Ipv4Addr {
        if self.has_others() {
            Ipv4Addr::from_bits(FIRST.to_bits() + rank)
        } else {
            Ipv4Addr::LOCALHOST
        }
    }

    /// Where a packet must go. `None`: it is not for a process of this command.
    fn receiver(&self, packet: &[u8]) -> Option<SocketAddr> {
        packet.first().filter(|first| **first >> 4 == 4)?;
        let address = u32::from_be_bytes(*packet.get(RECEIVER_AT..)?.first_chunk()?);
        self.peers.get(address.checked_sub(FIRST.to_bits())? as usize).copied()
    }

    /// Puts a device that the user of a project may open into this mount namespace. Root calls it.
    pub(super) fn provide_device(&self) -> io::Result<()> {
        let folder = Path::new(DEVICE).with_file_name("");
        if self.has_others() && Path::new(DEVICE).exists() {
            mount(Some("tmpfs"), &folder, Some("tmpfs"), MsFlags::MS_NOSUID, Some("mode=755"))?;
            mknod(DEVICE, SFlag::S_IFCHR, Mode::empty(), makedev(10, 200))?;
            fs::set_permissions(DEVICE, Permissions::from_mode(0o666))?;
        }
        Ok(())
    }

    /// Cuts this process off. It must have only one thread. With peers, only a child of it returns.
    pub(super) fn enter(&self) -> io::Result<()> {
        let at = |step: String| {
            move |error: io::Error| io::Error::other(format!("cannot {step}: {error}"))
        };
        // A socket stays in the network in which it was made.
        let outer = self.peers.get(self.rank as usize).filter(|_| self.has_others());
        let outer =
            outer.map(|own| UdpSocket::bind(own).map_err(at(format!("open the UDP port {own}"))));
        let outer = outer.transpose()?;
        let cut = || unshare(CloneFlags::CLONE_NEWNET);
        cut().or_else(|_| namespace::enter(None).and_then(|()| cut())).map_err(|error| {
            io::Error::other(format!(
                "cannot create a network namespace: {error}; allow user namespaces on this host"
            ))
        })?;
        // The program must not take sockets from the processes that stay beside it.
        set_dumpable(false)?;
        let inner = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        let up = (libc::IFF_UP as i16).to_ne_bytes();
        set(&inner, libc::SIOCSIFFLAGS as _, "lo", &up)?;
        let Some(outer) = outer else { return Ok(()) };
        let device = File::options()
            .read(true)
            .write(true)
            .open(DEVICE)
            .map_err(at(format!("open {DEVICE}")))?;
        let kind = ((libc::IFF_TUN | libc::IFF_NO_PI) as i16).to_ne_bytes();
        set(&device, libc::TUNSETIFF as _, INTERFACE, &kind)?;
        let address = |ip: Ipv4Addr| {
            [&(libc::AF_INET as u16).to_ne_bytes()[..], &[0, 0], &ip.octets()].concat()
        };
        set(&inner, libc::SIOCSIFADDR as _, INTERFACE, &address(self.address(self.rank)))?;
        set(&inner, libc::SIOCSIFNETMASK as _, INTERFACE, &address(MASK))?;
        set(&inner, libc::SIOCSIFMTU as _, INTERFACE, &PACKET_BYTES.to_ne_bytes())?;
        set(&inner, libc::SIOCSIFFLAGS as _, INTERFACE, &up)?;
        setsockopt(&outer, sockopt::RcvBuf, &BUFFER_BYTES)?;
        // A program that is told to stop still needs its peers.
        let mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
        // SAFETY: this process has one thread, so the child finds no lock held.
        if let ForkResult::Parent { child } = unsafe { fork() }? {
            self.carry(&device, &outer, child);
        }
        set_pdeathsig(Signal::SIGKILL)?;
        Ok(mask.thread_set_mask()?)
    }

    /// Passes packets on, and ends as the program does. It is the parent, because the worker kills what a program leaves.
    fn carry(&self, device: &File, outer: &UdpSocket, program: Pid) -> ! {
        let size = usize::from(u16::MAX);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let (mut device, mut packet) = (device, vec![0; size]);
                // A packet that cannot be passed on is lost, as in any network.
                while let Ok((bytes, from)) = outer.recv_from(&mut packet) {
                    if self.peers.contains(&from) {
                        let _ = device.write_all(&packet[..bytes]);
                    }
                }
            });
            scope.spawn(|| {
                let (mut device, mut packet) = (device, vec![0; size]);
                while let Ok(bytes) = device.read(&mut packet) {
                    if let Some(peer) = self.receiver(&packet[..bytes]) {
                        let _ = outer.send_to(&packet[..bytes], peer);
                    }
                }
            });
            std::process::exit(wait_for(program))
        })
    }
}

/// The exit code of the program, when its last bytes have arrived. If a signal has ended it, that also ends this process.
fn wait_for(program: Pid) -> i32 {
    match waitpid(program, None) {
        Ok(WaitStatus::Exited(_, 0)) => {
            let read =
                |name| fs::read_to_string(format!("/proc/self/net/{name}")).unwrap_or_default();
            while ["tcp", "tcp6"].map(read).iter().flat_map(|all| all.lines()).any(is_sending) {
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

/// Whether a line of `/proc/net/tcp` is a closed connection that still has something for a peer that answers.
fn is_sending(line: &str) -> bool {
    let is_few = |text: &str| u32::from_str_radix(text, 16).is_ok_and(|count| count < ATTEMPTS_MAX);
    match Vec::from_iter(line.split_whitespace())[..] {
        // The states FIN_WAIT1, LAST_ACK and CLOSING.
        [_, _, _, "04" | "09" | "0B", _, _, repeats, _, probes, ..] => {
            is_few(repeats) && is_few(probes)
        }
        _ => false,
    }
}

/// Changes an interface. `value`: the bytes that follow its name in a `struct ifreq`.
fn set(file: &impl AsRawFd, request: u32, interface: &str, value: &[u8]) -> Result<(), Errno> {
    let mut bytes = [0_u8; size_of::<libc::ifreq>()];
    bytes[..interface.len()].copy_from_slice(interface.as_bytes());
    bytes[libc::IFNAMSIZ..][..value.len()].copy_from_slice(value);
    // SAFETY: all requests of this file read and write one `ifreq`, and no pointer in it.
    Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), request as _, bytes.as_mut_ptr()) })
        .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_packets_for_the_processes_of_the_command_leave() {
        let peers =
            ["192.0.2.1:20000", "192.0.2.2:20001"].map(|peer| peer.parse().expect("an address"));
        let network = Network { rank: 0, peers: peers.to_vec() };
        let packet = |version: u8, to: [u8; 4]| [&[version << 4; RECEIVER_AT][..], &to].concat();
        assert_eq!(network.inner_peers()[1].to_string(), "10.213.0.2:20001");
        let own = packet(4, [10, 213, 0, 2]);
        assert_eq!(network.receiver(&own), Some(peers[1]));
        assert!((0..own.len()).all(|length| network.receiver(&own[..length]).is_none()));
        for (version, to) in
            [(6, [10, 213, 0, 2]), (4, [10, 213, 0, 3]), (4, [10, 213, 0, 0]), (4, [192, 0, 2, 2])]
        {
            assert_eq!(network.receiver(&packet(version, to)), None, "{to:?}");
        }
    }
}
