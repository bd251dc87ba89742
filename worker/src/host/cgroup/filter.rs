//! BPF programs that restrict where the processes of a cgroup may connect and send.
//!
//! The programs run when a socket is created or given a destination, so there is no per-packet cost
//! and no firewall change.
//!
//! Each project has a numeric tag, derived from its user ID. The tag is stored in the priority
//! field of the project's sockets, because only root can set that field freely. A process can reach
//! a loopback port if the listening socket has the same tag, even if it belongs to another worker's
//! task.
//!
//! Sources: `include/uapi/linux/bpf.h` and `Documentation/bpf/standardization/instruction-set.rst` of Linux.

#![allow(unsafe_code, reason = "the system call `bpf` has no safe form in our libraries")]

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;

/// An address and a prefix length.
type Subnet = (IpAddr, u32);

const fn v4(a: u8, b: u8, c: u8, d: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(a, b, c, d))
}

const fn v6(a: u16, b: u16, last: u16) -> IpAddr {
    IpAddr::V6(Ipv6Addr::new(a, b, 0, 0, 0, 0, 0, last))
}

/// Link-local addresses, and the other metadata services of AWS, Google, Azure and Alibaba.
const BLOCKED_SUBNETS: [Subnet; 6] = [
    (v4(169, 254, 0, 0), 16),
    (v6(0xfe80, 0, 0), 10),
    (v6(0xfd00, 0xec2, 0), 32),
    (v6(0xfd20, 0xce, 0x254), 128),
    (v4(168, 63, 129, 16), 32),
    (v4(100, 100, 100, 200), 32),
];
const LOOPBACK: [Subnet; 2] = [(v4(127, 0, 0, 1), 8), (v6(0, 0, 1), 128)];
const UNSPECIFIED: [Subnet; 2] = [(v4(0, 0, 0, 0), 32), (v6(0, 0, 0), 128)];
const ANY_ADDRESS: Subnet = (v6(0, 0, 0), 0);
const DNS_PORT: u16 = 53;

// Opcodes. A `32` suffix means that the low half of the register is used.
const MOV_IMM: u8 = 0xb7;
const MOV_REG: u8 = 0xbf;
const ADD: u8 = 0x07;
const AND32: u8 = 0x54;
const LOAD32: u8 = 0x61;
const STORE32: u8 = 0x63;
const STORE16: u8 = 0x6b;
const JUMP: u8 = 0x05;
const JUMP_EQ: u8 = 0x15;
const JUMP_NE32: u8 = 0x56;
const CALL: u8 = 0x85;
const EXIT: u8 = 0x95;

// Kernel helper functions.
const GET_CURRENT_UID_GID: i32 = 15;
const SK_LOOKUP_TCP: i32 = 84;
const SK_LOOKUP_UDP: i32 = 85;
const SK_RELEASE: i32 = 86;

// Registers. R0 holds results, and R1 to R5 hold arguments.
const CONTEXT_REG: u8 = 6;
const PORT_REG: u8 = 7;
const TAG_REG: u8 = 8;
const STACK_REG: u8 = 10;

// Field offsets in `struct bpf_sock` and `struct bpf_sock_addr`.
const SOCKET_PROTOCOL: i16 = 12;
const SOCKET_PRIORITY: i16 = 20;
const REQUESTED_IP4: i16 = 4;
const REQUESTED_IP6: i16 = 8;
const REQUESTED_PORT: i16 = 24;
const REQUESTED_PROTOCOL: i16 = 36;

/// The stack offset of an IPv6 `struct bpf_sock_tuple`. For an IPv4-mapped destination, its tail
/// doubles as an IPv4 tuple.
const TUPLE_OFFSET: i16 = -40;
const DESTINATION_OFFSET: i16 = TUPLE_OFFSET + 16;
const TUPLE_END_OFFSET: i16 = TUPLE_OFFSET + 36;

/// When a program runs: `enum bpf_attach_type`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Hook {
    Create = 2,
    Connect4 = 10,
    Connect6 = 11,
    Send4 = 14,
    Send6 = 15,
}

/// `struct bpf_insn`: the opcode, both register numbers, the offset and the immediate value.
#[derive(Clone, Copy)]
#[repr(C)]
struct Instruction(u8, u8, i16, i32);

const fn op(code: u8, dst: u8, src: u8, offset: i16, value: i32) -> Instruction {
    let registers = if cfg!(target_endian = "little") { src << 4 | dst } else { dst << 4 | src };
    Instruction(code, registers, offset, value)
}

const ALLOW: [Instruction; 2] = [op(MOV_IMM, 0, 0, 0, 1), op(EXIT, 0, 0, 0, 0)];
const DENY: [Instruction; 2] = [op(MOV_IMM, 0, 0, 0, 0), op(EXIT, 0, 0, 0, 0)];

/// The loaded programs of one project, as (attach type, program).
#[derive(Debug)]
pub(super) struct NetworkFilter(Vec<(u32, OwnedFd)>);

impl NetworkFilter {
    /// Loads the programs for a project's `user`. `allowed_addresses` are always reachable, and
    /// port 0 in them means any port.
    pub(super) fn load(user: u32, allowed_addresses: &[SocketAddr]) -> io::Result<Self> {
        // Leave the lowest four bits clear, because network queues interpret them.
        let tag = (user << 4).max(16).cast_signed();
        let hooks = [Hook::Create, Hook::Connect4, Hook::Connect6, Hook::Send4, Hook::Send6];
        let programs = hooks.into_iter().map(|hook| {
            // 9 is `BPF_PROG_TYPE_CGROUP_SOCK`, and 18 is `BPF_PROG_TYPE_CGROUP_SOCK_ADDR`.
            let (program_type, code) = match hook {
                Hook::Create => (9, socket_create_program(tag)),
                _ => (18, destination_program(hook, tag, allowed_addresses)),
            };
            Ok((hook as u32, load_program(program_type, hook, &code)?))
        });
        programs.collect::<io::Result<_>>().map(Self)
    }

    /// Attaches the programs to a cgroup. They stay attached while the group exists, even if the
    /// worker is killed.
    pub(super) fn attach(&self, group: &Path) -> io::Result<()> {
        const BPF_PROG_ATTACH: i32 = 8;
        const BPF_F_ALLOW_MULTI: u32 = 2;

        let group = File::open(group)?;
        for (hook, program) in &self.0 {
            let [group, program] = [group.as_raw_fd(), program.as_raw_fd()].map(i32::cast_unsigned);
            bpf(
                BPF_PROG_ATTACH,
                &[group, program, *hook, BPF_F_ALLOW_MULTI].map(u32::to_ne_bytes).concat(),
            )?;
        }
        Ok(())
    }
}

/// Builds the program that tags new sockets. It rejects protocols such as SCTP, which would bypass
/// the other hooks.
fn socket_create_program(tag: i32) -> Vec<Instruction> {
    let mut code = vec![op(MOV_IMM, 0, 0, 0, tag), op(STORE32, 1, 0, SOCKET_PRIORITY, 0)];
    code.push(op(LOAD32, 2, 1, SOCKET_PROTOCOL, 0));
    for protocol in [libc::IPPROTO_TCP, libc::IPPROTO_UDP, libc::IPPROTO_ICMP, libc::IPPROTO_ICMPV6]
    {
        code.push(op(JUMP_NE32, 2, 0, 2, protocol));
        code.extend(ALLOW);
    }
    code.extend(DENY);
    code
}

/// Builds the program that allows or denies a destination.
fn destination_program(hook: Hook, tag: i32, allowed_addresses: &[SocketAddr]) -> Vec<Instruction> {
    let is_v4 = matches!(hook, Hook::Connect4 | Hook::Send4);
    // Allow root: a task fetches its data as root, possibly with the host's cloud role.
    let mut code = vec![op(MOV_REG, CONTEXT_REG, 1, 0, 0), op(CALL, 0, 0, 0, GET_CURRENT_UID_GID)];
    code.push(op(JUMP_NE32, 0, 0, 2, 0));
    code.extend(ALLOW);

    // Zero the tuple on the stack.
    code.push(op(MOV_IMM, 0, 0, 0, 0));
    code.extend((TUPLE_OFFSET..0).step_by(4).map(|offset| op(STORE32, STACK_REG, 0, offset, 0)));

    // Copy the destination from the context to the stack, in IPv6 form.
    let context_offset = |offset: i16| {
        if is_v4 { (offset == 12).then_some(REQUESTED_IP4) } else { Some(REQUESTED_IP6 + offset) }
    };
    for (offset, mapped_word) in address_words(ipv6_bits(v4(0, 0, 0, 0))) {
        code.push(
            context_offset(offset)
                .map_or(op(MOV_IMM, 0, 0, 0, mapped_word), |it| op(LOAD32, 0, CONTEXT_REG, it, 0)),
        );
        code.push(op(STORE32, STACK_REG, 0, DESTINATION_OFFSET + offset, 0));
    }
    code.push(op(LOAD32, PORT_REG, CONTEXT_REG, REQUESTED_PORT, 0));
    code.push(op(STORE16, STACK_REG, PORT_REG, TUPLE_END_OFFSET - 2, 0));

    let mut add_rule = |subnet: Subnet, port: Option<u16>, action: &[Instruction]| {
        let (ip, prefix_length) = subnet;
        if !is_v4 || ip.is_ipv4() || subnet == ANY_ADDRESS {
            code.extend(if_destination_matches(ip, prefix_length, port, action));
        }
    };
    // A send on a connected socket has no address, and appears here as port 0. Allowing it is safe,
    // because nothing can listen on that port.
    add_rule(ANY_ADDRESS, Some(0), &ALLOW);

    // Rewrite the unspecified address to loopback, or the kernel would pick one of the host's
    // addresses.
    for (unspecified, (loopback, _)) in UNSPECIFIED.into_iter().zip(LOOPBACK) {
        let [.., (offset, last_word)] = address_words(ipv6_bits(loopback));
        let requested_offset = if is_v4 { REQUESTED_IP4 } else { REQUESTED_IP6 + offset };
        let replace = [
            op(MOV_IMM, 0, 0, 0, last_word),
            op(STORE32, STACK_REG, 0, DESTINATION_OFFSET + offset, 0),
            op(STORE32, CONTEXT_REG, 0, requested_offset, 0),
        ];
        add_rule(unspecified, None, &replace);
    }

    add_rule(ANY_ADDRESS, Some(DNS_PORT), &ALLOW);
    for address in allowed_addresses {
        let prefix_length = if address.is_ipv4() { 32 } else { 128 };
        add_rule(
            (address.ip(), prefix_length),
            Some(address.port()).filter(|port| *port > 0),
            &ALLOW,
        );
    }
    for subnet in BLOCKED_SUBNETS {
        add_rule(subnet, None, &DENY);
    }
    for subnet in LOOPBACK {
        add_rule(subnet, None, &allow_project_listener(hook, subnet.0.is_ipv4(), tag));
    }

    code.extend(ALLOW);
    code
}

/// Allows the destination if the socket that listens there has this tag.
fn allow_project_listener(hook: Hook, is_v4: bool, tag: i32) -> Vec<Instruction> {
    const CURRENT_NETNS: i32 = -1;
    // The size of the IPv4 or IPv6 tuple, in bytes.
    let size = if is_v4 { 12 } else { 36 };
    let mut code = vec![
        // Look up the socket that listens at the destination.
        op(MOV_REG, 1, CONTEXT_REG, 0, 0),
        op(MOV_REG, 2, STACK_REG, 0, 0),
        op(ADD, 2, 0, 0, i32::from(TUPLE_END_OFFSET) - size),
        op(MOV_IMM, 3, 0, 0, size),
        op(MOV_IMM, 4, 0, 0, CURRENT_NETNS),
        op(MOV_IMM, 5, 0, 0, 0),
        op(LOAD32, 0, CONTEXT_REG, REQUESTED_PROTOCOL, 0),
        op(JUMP_NE32, 0, 0, 2, libc::IPPROTO_TCP),
        op(CALL, 0, 0, 0, SK_LOOKUP_TCP),
        op(JUMP, 0, 0, 1, 0),
        op(CALL, 0, 0, 0, SK_LOOKUP_UDP),
        // Jump past `ALLOW` if there is no such socket or its tag differs.
        op(JUMP_EQ, 0, 0, 6, 0),
        op(LOAD32, TAG_REG, 0, SOCKET_PRIORITY, 0),
        op(MOV_REG, 1, 0, 0, 0),
        op(CALL, 0, 0, 0, SK_RELEASE),
        op(JUMP_NE32, TAG_REG, 0, 2, tag),
    ];
    code.extend(ALLOW);

    if matches!(hook, Hook::Send4 | Hook::Send6) {
        code.extend(DENY);
    } else {
        // Redirect to port 0 to get "connection refused", which a client waiting for its own server
        // expects.
        code.extend([op(MOV_IMM, 0, 0, 0, 0), op(STORE32, CONTEXT_REG, 0, REQUESTED_PORT, 0)]);
        code.extend(ALLOW);
    }
    code
}

/// Returns code that runs `action` if the destination matches the subnet and, if given, the port.
fn if_destination_matches(
    ip: IpAddr,
    prefix_length: u32,
    port: Option<u16>,
    action: &[Instruction],
) -> Vec<Instruction> {
    let host_bits = if ip.is_ipv4() { 32 - prefix_length } else { 128 - prefix_length };
    let mask = u128::MAX.checked_shl(host_bits).unwrap_or(0);

    let mut code = action.to_vec();
    if let Some(port) = port {
        code.insert(0, op(JUMP_NE32, PORT_REG, 0, code.len() as i16, port.to_be().into()));
    }
    for ((offset, mask), (_, word)) in
        address_words(mask).into_iter().zip(address_words(ipv6_bits(ip)))
    {
        let test = [
            op(LOAD32, 0, STACK_REG, DESTINATION_OFFSET + offset, 0),
            op(AND32, 0, 0, 0, mask),
            op(JUMP_NE32, 0, 0, code.len() as i16, word & mask),
        ];
        if mask != 0 {
            code = [&test[..], &code].concat();
        }
    }
    code
}

fn ipv6_bits(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

/// Splits an address into four words in network byte order, each with its offset.
fn address_words(bits: u128) -> [(i16, i32); 4] {
    [0, 4, 8, 12]
        .map(|offset: i16| (offset, ((bits >> (96 - 8 * offset)) as u32).to_be().cast_signed()))
}

fn load_program(program_type: u32, hook: Hook, code: &[Instruction]) -> io::Result<OwnedFd> {
    const BPF_PROG_LOAD: i32 = 5;
    let mut request = [0; 72];
    let mut set_field =
        |offset: usize, bytes: &[u8]| request[offset..][..bytes.len()].copy_from_slice(bytes);
    // The fields of `bpf_attr` are, in order: `prog_type`, `insn_cnt`, `insns`, `license`,
    // `prog_name` and `expected_attach_type`.
    set_field(0, &program_type.to_ne_bytes());
    set_field(4, &(code.len() as u32).to_ne_bytes());
    set_field(8, &(code.as_ptr() as u64).to_ne_bytes());
    set_field(16, &(c"MIT".as_ptr() as u64).to_ne_bytes());
    set_field(48, b"cohort");
    set_field(68, &(hook as u32).to_ne_bytes());

    let program = bpf(BPF_PROG_LOAD, &request)?;
    // SAFETY: the kernel has just opened this descriptor, so it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(program) })
}

/// Calls `bpf(2)`. `request` is a prefix of `union bpf_attr`.
fn bpf(command: i32, request: &[u8]) -> io::Result<i32> {
    // SAFETY: for the two commands used here, the kernel only reads the request and the code and
    // string it points to.
    match unsafe { libc::syscall(libc::SYS_bpf, command, request.as_ptr(), request.len()) } {
        ..0 => Err(io::Error::last_os_error()),
        result => Ok(result as i32),
    }
}
