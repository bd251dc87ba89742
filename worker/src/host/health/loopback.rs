//! Checks the address on which ranks listen for one another: it accepts a connection from this
//! host.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

/// Longest time of a single call.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes in each direction. They fit into any socket buffer, so that one thread can be both ends.
const TEST_BYTES: usize = 4 << 10;
/// Connections of other programs that may come first.
const STRANGERS_MAX: usize = 8;

pub(super) fn check(address: IpAddr) -> Result<(), String> {
    exchange(address).map_err(|error| format!("TCP from {address} to itself: {error}"))
}

fn exchange(address: IpAddr) -> std::io::Result<()> {
    let listener = TcpListener::bind(SocketAddr::new(address, 0))?;
    let mut near = TcpStream::connect_timeout(&listener.local_addr()?, CALL_TIMEOUT)?;
    let own = near.local_addr()?;
    // The connection exists, so it is in the listener's queue.
    let accepted = (0..STRANGERS_MAX).find_map(|_| match listener.accept() {
        Ok((far, peer)) => (peer == own).then_some(Ok(far)),
        Err(error) => Some(Err(error)),
    });
    let mut far =
        accepted.unwrap_or_else(|| Err(std::io::Error::other("other programs connect instead")))?;
    let sent: Vec<u8> = (0..TEST_BYTES).map(|index| (index * 17 % 253) as u8).collect();
    for stream in [&near, &far] {
        stream.set_read_timeout(Some(CALL_TIMEOUT))?;
        stream.set_write_timeout(Some(CALL_TIMEOUT))?;
    }
    let mut received = vec![0; TEST_BYTES];
    near.write_all(&sent)?;
    far.read_exact(&mut received)?;
    far.write_all(&received)?;
    received.fill(0);
    near.read_exact(&mut received)?;
    if received != sent {
        return Err(std::io::Error::other("the received bytes differ from the sent ones"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_of_another_host_is_named() {
        assert_eq!(check("127.0.0.1".parse().expect("an address")), Ok(()));
        // Reserved for documentation (RFC 5737): no host has it.
        let found = check("192.0.2.1".parse().expect("an address")).expect_err("not ours");
        assert!(found.starts_with("TCP from 192.0.2.1 to itself: "), "{found}");
    }
}
