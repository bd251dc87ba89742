//! Tests one TLS link from a single thread, to force an order of events that groups rarely meet.

use std::io::IoSlice;
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use api_job::{Generation, Rank};
use socket2::SockRef;

use super::connections::generate_tls_material;
use crate::call::{CallSignature, NumberedCall, Operation};
use crate::tcp::frame::FrameCodec;
use crate::tcp::link::PeerLink;
use crate::tcp::payload::BufferTransfers;
use crate::tcp::tls::TlsSession;
use crate::tcp::wire::{PeerConnections, PeerSocket};

/// Fits into a TLS session's buffer, but not into the buffers of the two sockets.
const PAYLOAD_BYTES: usize = 200 << 10;
const SOCKET_BUFFER_BYTES: usize = 16 << 10;

/// Polls non-blocking sockets until `is_done`, and fails instead of hanging.
fn poll_until(mut is_done: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !is_done() {
        assert!(Instant::now() < deadline, "the connection is stuck");
    }
}

/// Returns both ends of a connection with small buffers, after the TLS handshake.
fn connect_over_tls() -> (PeerSocket, PeerSocket) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    SockRef::from(&listener).set_recv_buffer_size(SOCKET_BUFFER_BYTES).unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    SockRef::from(&client).set_send_buffer_size(SOCKET_BUFFER_BYTES).unwrap();
    let (server, _) = listener.accept().unwrap();
    for stream in [&client, &server] {
        stream.set_nonblocking(true).unwrap();
        stream.set_nodelay(true).unwrap();
    }

    let material = generate_tls_material();
    let client = PeerSocket::new(client, Some(TlsSession::new_client(&material).unwrap()));
    let server = PeerSocket::new(server, Some(TlsSession::new_server(&material).unwrap()));

    // The byte arrives only after the handshake, which the reads advance.
    client.write(&[IoSlice::new(b"x")]).unwrap();
    poll_until(|| {
        client.read(&mut [0]).unwrap();
        server.read(&mut [0]).unwrap().is_some()
    });
    (client, server)
}

#[test]
fn a_frame_is_finished_if_a_read_has_flushed_its_last_bytes() {
    let (sender, receiver) = connect_over_tls();
    let connections = PeerConnections { data: vec![sender.clone()], notices: sender.clone() };
    let mut link = PeerLink::new(Rank(1), sender.socket().peer_addr().unwrap(), connections);

    let bytes = vec![7; PAYLOAD_BYTES];
    let mut payload = BufferTransfers::empty(2);
    payload.send[1] = Some(&bytes);
    let codec = FrameCodec { generation: Generation(1), group_id: 1 };
    let call = NumberedCall { call: CallSignature::without_data(Operation::Barrier), number: 1 };

    link.start_data_frame(&codec, call, 0, PAYLOAD_BYTES);
    link.write(1, &payload).unwrap();
    assert!(link.is_sending() && sender.has_unwritten_output());

    // Each byte from the peer makes the sender's read flush what the socket accepts.
    let mut received = vec![0; PAYLOAD_BYTES];
    poll_until(|| {
        receiver.read(&mut received).unwrap();
        receiver.write(&[IoSlice::new(b"x")]).unwrap();
        poll_until(|| sender.read(&mut [0]).unwrap().is_some());
        !sender.has_unwritten_output()
    });

    assert!(link.wants_write(0), "no event would wake the rank to finish the frame");
    link.write(1, &payload).unwrap();
    assert!(!link.is_sending());
    assert_eq!(link.frames_sent, 1);
}
