//! Checks that the address on which ranks listen accepts a connection from this host.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

/// The timeout for each socket operation.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The bytes sent in each direction. They fit in any socket buffer, so writes never block and one
/// thread can act as both client and server.
const TEST_BYTES: usize = 4 << 10;
/// Connections from other processes may be ahead of ours in the queue.
const MAX_ACCEPT_ATTEMPTS: usize = 8;

pub(super) fn check(address: IpAddr) -> Result<(), String> {
    echo_round_trip(address).map_err(|error| format!("TCP from {address} to itself: {error}"))
}

fn echo_round_trip(address: IpAddr) -> std::io::Result<()> {
    let listener = TcpListener::bind(SocketAddr::new(address, 0))?;
    let mut client = TcpStream::connect_timeout(&listener.local_addr()?, CALL_TIMEOUT)?;
    let client_address = client.local_addr()?;

    // The connection is already in the listener's queue, so `accept` does not block.
    let accept_result = (0..MAX_ACCEPT_ATTEMPTS).find_map(|_| match listener.accept() {
        Ok((server, peer)) => (peer == client_address).then_some(Ok(server)),
        Err(error) => Some(Err(error)),
    });
    let mut server = accept_result
        .unwrap_or_else(|| Err(std::io::Error::other("other programs connect instead")))?;

    let sent: Vec<u8> = (0..TEST_BYTES).map(|index| (index * 17 % 253) as u8).collect();
    for stream in [&client, &server] {
        stream.set_read_timeout(Some(CALL_TIMEOUT))?;
        stream.set_write_timeout(Some(CALL_TIMEOUT))?;
    }

    let mut received = vec![0; TEST_BYTES];
    client.write_all(&sent)?;
    server.read_exact(&mut received)?;
    server.write_all(&received)?;
    received.fill(0);
    client.read_exact(&mut received)?;

    if received != sent {
        return Err(std::io::Error::other("the received bytes differ from the sent ones"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_address_of_another_host() {
        assert_eq!(check("127.0.0.1".parse().expect("an address")), Ok(()));
        // Reserved for documentation (RFC 5737): no host has it.
        let error = check("192.0.2.1".parse().expect("an address")).expect_err("not ours");
        assert!(error.starts_with("TCP from 192.0.2.1 to itself: "), "{error}");
    }
}
