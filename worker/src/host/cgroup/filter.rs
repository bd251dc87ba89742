//! The BPF programs with which the kernel decides where the processes of a control group may connect and send.
//!
//! They run when a socket is created or given an address, so the packets of a connection cost nothing, and no firewall is
//! changed. Each socket gets the tag of its project as its priority, which only root can choose freely. A port on loopback is
//! open if the socket that listens there has the same tag, also if it belongs to a task of another worker.
//!
//! Sources: `include/uapi/linux/bpf.h` and `Documentation/bpf/standardization/instruction-set.rst` of Linux.

#![allow(unsafe_code, reason = "the system call `bpf` has no safe form in our libraries")]

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;

/// Addresses, and how many of their bits count.
type Network = (IpAddr, u32);

const fn v4(a: u8, b: u8, c: u8, d: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(a, b, c, d))
}

const fn v6(a: u16, b: u16, last: u16) -> IpAddr {
    IpAddr::V6(Ipv6Addr::new(a, b, 0, 0, 0, 0, 0, last))
}

/// Link-local addresses, and the other metadata services of AWS, Google, Azure and Alibaba.
const CLOSED: [Network; 6] = [
    (v4(169, 254, 0, 0), 16),
    (v6(0xfe80, 0, 0), 10),
    (v6(0xfd00, 0xec2, 0), 32),
    (v6(0xfd20, 0xce, 0x254), 128),
    (v4(168, 63, 129, 16), 32),
    (v4(100, 100, 100, 200), 32),
];
const LOOPBACK: [Network; 2] = [(v4(127, 0, 0, 1), 8), (v6(0, 0, 1), 128)];
const UNSPECIFIED: [Network; 2] = [(v4(0, 0, 0, 0), 32), (v6(0, 0, 0), 128)];
const EVERYWHERE: Network = (v6(0, 0, 0), 0);
const DNS_PORT: u16 = 53;

// Operations. Those that end in 32 use half of a register.
const SET: u8 = 0xb7;
const COPY: u8 = 0xbf;
const ADD: u8 = 0x07;
const AND32: u8 = 0x54;
const LOAD32: u8 = 0x61;
const STORE32: u8 = 0x63;
const STORE16: u8 = 0x6b;
const SKIP: u8 = 0x05;
const SKIP_IF: u8 = 0x15;
const SKIP_UNLESS32: u8 = 0x56;
const CALL: u8 = 0x85;
const EXIT: u8 = 0x95;
// Functions of the kernel.
const CURRENT_USER: i32 = 15;
const FIND_TCP: i32 = 84;
const FIND_UDP: i32 = 85;
const RELEASE: i32 = 86;
// Registers. 0 has results, and 1 to 5 have arguments.
const CONTEXT: u8 = 6;
const PORT: u8 = 7;
const TAG: u8 = 8;
const STACK: u8 = 10;
// Fields of `struct bpf_sock` and `struct bpf_sock_addr`.
const SOCKET_PROTOCOL: i16 = 12;
const SOCKET_PRIORITY: i16 = 20;
const ASKED_V4: i16 = 4;
const ASKED_V6: i16 = 8;
const ASKED_PORT: i16 = 24;
const ASKED_PROTOCOL: i16 = 36;
/// The stack has a `struct bpf_sock_tuple` for IPv6. If its destination is a mapped address, its end is one for IPv4.
const TUPLE: i16 = -40;
const DESTINATION: i16 = TUPLE + 16;
const TUPLE_END: i16 = TUPLE + 36;

/// When a program runs: `enum bpf_attach_type`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Hook {
    Create = 2,
    Connect4 = 10,
    Connect6 = 11,
    Send4 = 14,
    Send6 = 15,
}

/// `struct bpf_insn`.
#[derive(Clone, Copy)]
#[repr(C)]
struct Instruction(u8, u8, i16, i32);

const fn op(code: u8, to: u8, from: u8, offset: i16, value: i32) -> Instruction {
    let registers = if cfg!(target_endian = "little") { from << 4 | to } else { to << 4 | from };
    Instruction(code, registers, offset, value)
}

const ALLOW: [Instruction; 2] = [op(SET, 0, 0, 0, 1), op(EXIT, 0, 0, 0, 0)];
const DENY: [Instruction; 2] = [op(SET, 0, 0, 0, 0), op(EXIT, 0, 0, 0, 0)];

/// The loaded programs of one project.
#[derive(Debug)]
pub(super) struct Filter(Vec<(u32, OwnedFd)>);

impl Filter {
    /// `open`: what the user may reach in any case. Port 0 stands for all.
    pub(super) fn load(user: u32, open: &[SocketAddr]) -> io::Result<Self> {
        // Queues of the network read the lowest four bits.
        let tag = (user << 4).max(16).cast_signed();
        let hooks = [Hook::Create, Hook::Connect4, Hook::Connect6, Hook::Send4, Hook::Send6];
        let loaded = hooks.into_iter().map(|hook| {
            // `enum bpf_prog_type`.
            let (kind, code) = match hook {
                Hook::Create => (9, at_creation(tag)),
                _ => (18, at_address(hook, tag, open)),
            };
            Ok((hook as u32, load(kind, hook, &code)?))
        });
        loaded.collect::<io::Result<_>>().map(Self)
    }

    /// The programs stay for as long as the group exists, also if the worker is killed.
    pub(super) fn attach(&self, group: &Path) -> io::Result<()> {
        const ATTACH: i32 = 8;
        const BESIDE_OTHERS: u32 = 2;
        let group = File::open(group)?;
        for (hook, program) in &self.0 {
            let [group, program] = [group.as_raw_fd(), program.as_raw_fd()].map(i32::cast_unsigned);
            bpf(ATTACH, &[group, program, *hook, BESIDE_OTHERS].map(u32::to_ne_bytes).concat())?;
        }
        Ok(())
    }
}

/// Tags a socket. Other protocols, such as SCTP, would pass the other programs unseen.
fn at_creation(tag: i32) -> Vec<Instruction> {
    let mut code = vec![op(SET, 0, 0, 0, tag), op(STORE32, 1, 0, SOCKET_PRIORITY, 0)];
    code.push(op(LOAD32, 2, 1, SOCKET_PROTOCOL, 0));
    for protocol in [libc::IPPROTO_TCP, libc::IPPROTO_UDP, libc::IPPROTO_ICMP, libc::IPPROTO_ICMPV6]
    {
        code.push(op(SKIP_UNLESS32, 2, 0, 2, protocol));
        code.extend(ALLOW);
    }
    code.extend(DENY);
    code
}

/// Judges a destination.
fn at_address(hook: Hook, tag: i32, open: &[SocketAddr]) -> Vec<Instruction> {
    let is_v4 = matches!(hook, Hook::Connect4 | Hook::Send4);
    // A task fetches its data as root, perhaps with the role of its host.
    let mut code = vec![op(COPY, CONTEXT, 1, 0, 0), op(CALL, 0, 0, 0, CURRENT_USER)];
    code.push(op(SKIP_UNLESS32, 0, 0, 2, 0));
    code.extend(ALLOW);
    code.push(op(SET, 0, 0, 0, 0));
    code.extend((TUPLE..0).step_by(4).map(|at| op(STORE32, STACK, 0, at, 0)));
    // Where the context has a word of the address.
    let field = |at: i16| if is_v4 { (at == 12).then_some(ASKED_V4) } else { Some(ASKED_V6 + at) };
    for (at, mapped) in words(bits(v4(0, 0, 0, 0))) {
        code.push(field(at).map_or(op(SET, 0, 0, 0, mapped), |it| op(LOAD32, 0, CONTEXT, it, 0)));
        code.push(op(STORE32, STACK, 0, DESTINATION + at, 0));
    }
    code.push(op(LOAD32, PORT, CONTEXT, ASKED_PORT, 0));
    code.push(op(STORE16, STACK, PORT, TUPLE_END - 2, 0));
    let mut rule = |network: Network, port: Option<u16>, then: &[Instruction]| {
        if !is_v4 || network.0.is_ipv4() || network == EVERYWHERE {
            code.extend(when(network, port, then));
        }
    };
    // A message on a connected socket has no address, and nothing listens on this port.
    rule(EVERYWHERE, Some(0), &ALLOW);
    // The kernel would choose some address of this host.
    for (unspecified, (loopback, _)) in UNSPECIFIED.into_iter().zip(LOOPBACK) {
        let [.., (at, last)] = words(bits(loopback));
        let asked = if is_v4 { ASKED_V4 } else { ASKED_V6 + at };
        let replace = [
            op(SET, 0, 0, 0, last),
            op(STORE32, STACK, 0, DESTINATION + at, 0),
            op(STORE32, CONTEXT, 0, asked, 0),
        ];
        rule(unspecified, None, &replace);
    }
    rule(EVERYWHERE, Some(DNS_PORT), &ALLOW);
    for address in open {
        let whole = if address.is_ipv4() { 32 } else { 128 };
        rule((address.ip(), whole), Some(address.port()).filter(|port| *port > 0), &ALLOW);
    }
    for network in CLOSED {
        rule(network, None, &DENY);
    }
    for network in LOOPBACK {
        rule(network, None, &own_listener(hook, network.0.is_ipv4(), tag));
    }
    code.extend(ALLOW);
    code
}

/// Allows the destination if the socket that listens there has this tag.
fn own_listener(hook: Hook, is_v4: bool, tag: i32) -> Vec<Instruction> {
    const OWN_NETWORK: i32 = -1;
    let size = if is_v4 { 12 } else { 36 };
    let mut code = vec![
        op(COPY, 1, CONTEXT, 0, 0),
        op(COPY, 2, STACK, 0, 0),
        op(ADD, 2, 0, 0, i32::from(TUPLE_END) - size),
        op(SET, 3, 0, 0, size),
        op(SET, 4, 0, 0, OWN_NETWORK),
        op(SET, 5, 0, 0, 0),
        op(LOAD32, 0, CONTEXT, ASKED_PROTOCOL, 0),
        op(SKIP_UNLESS32, 0, 0, 2, libc::IPPROTO_TCP),
        op(CALL, 0, 0, 0, FIND_TCP),
        op(SKIP, 0, 0, 1, 0),
        op(CALL, 0, 0, 0, FIND_UDP),
        op(SKIP_IF, 0, 0, 6, 0),
        op(LOAD32, TAG, 0, SOCKET_PRIORITY, 0),
        op(COPY, 1, 0, 0, 0),
        op(CALL, 0, 0, 0, RELEASE),
        op(SKIP_UNLESS32, TAG, 0, 2, tag),
    ];
    code.extend(ALLOW);
    if matches!(hook, Hook::Send4 | Hook::Send6) {
        code.extend(DENY);
    } else {
        // Port 0 answers "connection refused", which a program that waits for its own server expects.
        code.extend([op(SET, 0, 0, 0, 0), op(STORE32, CONTEXT, 0, ASKED_PORT, 0)]);
        code.extend(ALLOW);
    }
    code
}

/// Runs `then` if the destination is in a network and has this port.
fn when((ip, length): Network, port: Option<u16>, then: &[Instruction]) -> Vec<Instruction> {
    let ignored = if ip.is_ipv4() { 32 - length } else { 128 - length };
    let mask = u128::MAX.checked_shl(ignored).unwrap_or(0);
    let mut code = then.to_vec();
    if let Some(port) = port {
        code.insert(0, op(SKIP_UNLESS32, PORT, 0, code.len() as i16, port.to_be().into()));
    }
    for ((at, mask), (_, word)) in words(mask).into_iter().zip(words(bits(ip))) {
        let test = [
            op(LOAD32, 0, STACK, DESTINATION + at, 0),
            op(AND32, 0, 0, 0, mask),
            op(SKIP_UNLESS32, 0, 0, code.len() as i16, word & mask),
        ];
        if mask != 0 {
            code = [&test[..], &code].concat();
        }
    }
    code
}

fn bits(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

/// The four parts of an address as a program loads them, each with its offset.
fn words(bits: u128) -> [(i16, i32); 4] {
    [0, 4, 8, 12].map(|at: i16| (at, ((bits >> (96 - 8 * at)) as u32).to_be().cast_signed()))
}

fn load(kind: u32, hook: Hook, code: &[Instruction]) -> io::Result<OwnedFd> {
    const LOAD: i32 = 5;
    let mut request = [0; 72];
    let mut put = |at: usize, bytes: &[u8]| request[at..][..bytes.len()].copy_from_slice(bytes);
    put(0, &kind.to_ne_bytes());
    put(4, &(code.len() as u32).to_ne_bytes());
    put(8, &(code.as_ptr() as u64).to_ne_bytes());
    put(16, &(c"MIT".as_ptr() as u64).to_ne_bytes());
    put(48, b"cohort");
    put(68, &(hook as u32).to_ne_bytes());
    let program = bpf(LOAD, &request)?;
    // SAFETY: the kernel has just opened this descriptor, and nobody else knows it.
    Ok(unsafe { OwnedFd::from_raw_fd(program) })
}

/// `request`: the beginning of a `union bpf_attr`.
fn bpf(command: i32, request: &[u8]) -> io::Result<i32> {
    // SAFETY: with our two commands the kernel only reads: the request, and the code and the text that it points to.
    match unsafe { libc::syscall(libc::SYS_bpf, command, request.as_ptr(), request.len()) } {
        ..0 => Err(io::Error::last_os_error()),
        result => Ok(result as i32),
    }
}
