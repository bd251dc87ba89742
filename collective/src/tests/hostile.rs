//! Tests against a peer that knows the secret but violates the protocol, by sending raw frames over
//! a real connection.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use api_job::{Generation, Rank};

use super::{HANG_TIMEOUT, bind_listeners, expect_error, group_options};
use crate::buffer::ElementType;
use crate::call::{CallSignature, NumberedCall};
use crate::tcp::frame::{FrameCodec, FrameHeader, FrameKind, HEADER_BYTES, MAX_DATA_BYTES};
use crate::tcp::handshake::RankIdentity;
use crate::tcp::wire::PeerSocket;
use crate::{
    AbortHandle, CollectiveError, Communicator, GroupOptions, Operation, ProcessGroup, Protocol,
};

/// Plays rank 1 over raw sockets, against a real rank 0 that runs on its own thread.
struct RawPeer {
    stream: TcpStream,
    /// The separate connection on which a rank reports its failure.
    notices: PeerSocket,
    codec: FrameCodec,
    abort: AbortHandle,
    rank0_result: mpsc::Receiver<Result<(), CollectiveError>>,
}

impl RawPeer {
    fn connect(
        calls: impl FnOnce(&mut ProcessGroup) -> Result<(), CollectiveError> + Send + 'static,
    ) -> Self {
        let (mut listeners, peers) = bind_listeners(2);
        let raw_listener = listeners.remove(1);
        let rank0_listener = listeners.remove(0);
        let abort = rank0_listener.abort_handle();

        // With the flat protocol, no setup frames precede the first call.
        let options = |rank| GroupOptions { protocol: Protocol::Flat, ..group_options(rank, 2) };
        let (sender, rank0_result) = mpsc::channel();
        let addresses = peers.clone();
        thread::spawn(move || {
            let mut communicator = rank0_listener.connect(options(0), &addresses).unwrap();
            let _ = sender.send(calls(&mut communicator));
        });

        let identity = RankIdentity::new(&options(1), &Default::default());
        let connection = raw_listener
            .establish_connections(&options(1), &peers)
            .unwrap()
            .swap_remove(0)
            .unwrap();
        let stream = connection.data[0].socket().try_clone().unwrap();
        stream.set_nonblocking(false).unwrap();
        let codec = FrameCodec { generation: Generation(3), group_id: identity.group_id };
        Self { stream, notices: connection.notices, codec, abort, rank0_result }
    }

    fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).unwrap();
    }

    /// Sends the header of a data frame.
    fn send_header(&mut self, call: NumberedCall, payload_bytes: u64) {
        self.send(&self.codec.encode(&data_header(call, payload_bytes)));
    }

    fn receive_header(&mut self) -> FrameHeader {
        let mut header = [0; HEADER_BYTES];
        self.stream.read_exact(&mut header).unwrap();
        self.codec.decode(&header).unwrap()
    }

    /// Returns rank 0's error, leaving the connections open.
    fn wait_for_error(&self) -> String {
        receive_error_message(&self.rank0_result)
    }

    /// Closes the connections, and returns the error of rank 0.
    fn close_and_wait_for_error(self) -> String {
        drop((self.stream, self.notices));
        receive_error_message(&self.rank0_result)
    }
}

fn receive_error_message(rank0_result: &mpsc::Receiver<Result<(), CollectiveError>>) -> String {
    let actual_error =
        expect_error(rank0_result.recv_timeout(HANG_TIMEOUT).expect("the rank ends at once"));
    assert!(actual_error.peer().is_none_or(|peer| peer == Rank(1)), "{actual_error}");
    actual_error.to_string()
}

fn barrier_call() -> NumberedCall {
    NumberedCall { call: CallSignature::without_data(Operation::Barrier), number: 0 }
}

/// Describes the first `send` of `len` bytes to rank 0. The `detail` is the destination rank.
fn send_call(len: usize) -> NumberedCall {
    NumberedCall {
        call: CallSignature::with_elements(Operation::Send, ElementType::U8, len).with_detail(0),
        number: 0,
    }
}

fn data_header(call: NumberedCall, payload_bytes: u64) -> FrameHeader {
    FrameHeader { kind: FrameKind::Data, phase: 0, site: call, payload_bytes }
}

#[test]
fn rejects_oversized_payloads_before_allocating() {
    // The first two sizes exceed the frame size limit. The third is within it, but a barrier
    // expects no payload.
    for (payload_bytes, expected) in [
        (MAX_DATA_BYTES + 1, "a payload of 1099511627777 bytes was announced"),
        (u64::MAX, "a payload of 18446744073709551615 bytes was announced"),
        (MAX_DATA_BYTES, "at most 0 are allowed"),
    ] {
        let mut raw_peer = RawPeer::connect(|comm| comm.barrier());
        raw_peer.send_header(barrier_call(), payload_bytes);
        let error_message = raw_peer.wait_for_error();
        assert!(error_message.contains(expected), "{error_message}");
    }

    let mut raw_peer = RawPeer::connect(|comm| comm.recv((&mut [0u8; 8]).into(), Rank(1)));
    raw_peer.send_header(send_call(8), 9);
    let error_message = raw_peer.wait_for_error();
    assert!(error_message.contains("a payload of 9 bytes, expected 8"), "{error_message}");

    let mut raw_peer = RawPeer::connect(|comm| comm.barrier());
    let oversized_header =
        FrameHeader { kind: FrameKind::Failed, ..data_header(barrier_call(), 1 << 40) };
    raw_peer.send(&raw_peer.codec.encode(&oversized_header));
    assert!(raw_peer.wait_for_error().contains("at most 1024 are allowed"));
}

#[test]
fn huge_unreceived_message_is_not_buffered() {
    // Rank 0 is blocked in a large send, during which it reads messages ahead, up to a limit.
    let mut raw_peer = RawPeer::connect(|comm| comm.send((&vec![0u8; 64 << 20]).into(), Rank(1)));
    raw_peer.send_header(send_call(1 << 39), 1 << 39);
    raw_peer.send(&[7; 1000]);
    raw_peer.receive_header();
    let error_message = raw_peer.close_and_wait_for_error();
    assert!(error_message.contains("lost r1 at"), "{error_message}");
}

#[test]
fn rejects_stale_malformed_and_replayed_frames() {
    let mut raw_peer = RawPeer::connect(|comm| comm.barrier());
    let stale_codec = FrameCodec { generation: Generation(2), ..raw_peer.codec };
    raw_peer.send(&stale_codec.encode(&data_header(barrier_call(), 0)));
    let error_message = raw_peer.wait_for_error();
    assert!(
        error_message.contains("r1 at") && error_message.contains("generation g2, expected g3"),
        "{error_message}"
    );

    let mut raw_peer = RawPeer::connect(|comm| comm.barrier());
    raw_peer.send(&[b'x'; HEADER_BYTES]);
    assert!(raw_peer.wait_for_error().contains("where a frame begins"));

    // The same frame twice: the second belongs to a call that has ended.
    let mut raw_peer = RawPeer::connect(|comm| comm.barrier().and_then(|()| comm.barrier()));
    raw_peer.send(&raw_peer.codec.encode(&data_header(barrier_call(), 0)).repeat(2));
    let error_message = raw_peer.wait_for_error();
    assert!(
        error_message.contains("`barrier() #0` arrived during `barrier() #1`"),
        "{error_message}"
    );
}

#[test]
fn truncated_payload_is_reported_as_a_lost_peer() {
    let mut raw_peer = RawPeer::connect(|comm| comm.recv((&mut vec![0u8; 1000]).into(), Rank(1)));
    raw_peer.send_header(send_call(1000), 1000);
    raw_peer.send(&[1; 999]);
    let error_message = raw_peer.close_and_wait_for_error();
    assert!(error_message.contains("lost r1 at `127.0.0.1:"), "{error_message}");
    assert!(error_message.contains("during `recv(1000 u8 from r1) #0`"), "{error_message}");
}

#[test]
fn failure_notice_is_read_despite_an_incomplete_frame() {
    // Rank 0 is blocked in a send and has received half a frame. The peer sends a failure notice
    // and closes the connections with unread data, which resets them.
    // A `Failed` notice holds the rank at fault, then the message.
    let failure = [&1u32.to_le_bytes()[..], b"out of memory"].concat();
    for (kind, payload, expected) in [
        (
            FrameKind::Mismatch,
            &send_call(3).encode()[..],
            "r0 called `send(3 u8 to r0) #0` but r1 at",
        ),
        (FrameKind::Failed, &failure, "out of memory"),
    ] {
        let mut raw_peer =
            RawPeer::connect(|comm| comm.send((&vec![0u8; 64 << 20]).into(), Rank(1)));
        raw_peer.send_header(send_call(100_000), 100_000);
        raw_peer.send(&[0; 50_000]);
        raw_peer.receive_header();

        let other_call =
            NumberedCall { call: CallSignature::without_data(Operation::GatherBytes), number: 5 };
        raw_peer
            .notices
            .socket()
            .write_all(&raw_peer.codec.encode_control(kind, other_call, payload))
            .unwrap();
        let error_message = raw_peer.close_and_wait_for_error();
        assert!(error_message.contains(expected), "{error_message}");
    }
}

#[test]
fn failure_notice_may_arrive_after_the_data_stream_closes() {
    let raw_peer = RawPeer::connect(|comm| comm.barrier());
    raw_peer.stream.shutdown(Shutdown::Both).unwrap();
    let notice = raw_peer.codec.encode_control(FrameKind::Failed, barrier_call(), &[0xff; 4]);
    raw_peer.notices.socket().write_all(&notice).unwrap();
    let error_message = raw_peer.wait_for_error();
    assert!(
        error_message.contains("r1 at") && error_message.contains("failed: "),
        "{error_message}"
    );
}

#[test]
fn rejects_a_failure_notice_on_the_data_stream() {
    let mut raw_peer = RawPeer::connect(|comm| comm.barrier());
    raw_peer.send(&raw_peer.codec.encode_control(FrameKind::Failed, barrier_call(), b"oops"));
    assert!(raw_peer.wait_for_error().contains("unexpected failure notice among call frames"));
}

#[test]
fn abort_interrupts_a_blocked_call() {
    let mut raw_peer = RawPeer::connect(|comm| comm.recv((&mut [0u8; 8]).into(), Rank(1)));
    // The waiting notice proves that rank 0 is blocked.
    let header = raw_peer.receive_header();
    assert_eq!(header.kind, FrameKind::Waiting);
    assert_eq!(header.site.to_string(), "recv(8 u8 from r1) #0");
    assert!(raw_peer.rank0_result.try_recv().is_err());

    raw_peer.abort.abort("the gang changes");
    assert_eq!(raw_peer.wait_for_error(), "aborted: the gang changes");

    // The peer sees the end of the connection.
    raw_peer.stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    raw_peer.stream.read_to_end(&mut Vec::new()).unwrap();
}
