//! A peer that knows the secret but does not follow the protocol: it sends raw frames over a real
//! connection.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use api_job::{Generation, Rank};

use super::{HANG, error, listeners, options};
use crate::buffer::ElementType;
use crate::call::{Call, CallSite};
use crate::tcp::frame::{DATA_BYTES_MAX, FrameCodec, FrameKind, HEADER_BYTES, Header};
use crate::tcp::handshake::Identity;
use crate::tcp::wire::Wire;
use crate::{AbortHandle, CollectiveError, Communicator, Operation, ProcessGroup};

/// Rank 0, which makes calls on its own thread, and the connections of rank 1 to it.
struct Duel {
    stream: TcpStream,
    notices: Wire,
    codec: FrameCodec,
    abort: AbortHandle,
    result: mpsc::Receiver<Result<(), CollectiveError>>,
}

impl Duel {
    fn begin(
        calls: impl FnOnce(&mut ProcessGroup) -> Result<(), CollectiveError> + Send + 'static,
    ) -> Self {
        let (mut listeners, peers) = listeners(2);
        let (raw, victim) = (listeners.remove(1), listeners.remove(0));
        let abort = victim.abort_handle();
        let (sender, result) = mpsc::channel();
        let addresses = peers.clone();
        thread::spawn(move || {
            let mut communicator = victim.connect(options(0, 2), &addresses).unwrap();
            let _ = sender.send(calls(&mut communicator));
        });
        let identity = Identity::new(&options(1, 2), &Default::default());
        let connection = raw.form(&identity, &peers, HANG).unwrap().swap_remove(0).unwrap();
        let stream = connection.data[0].socket().try_clone().unwrap();
        stream.set_nonblocking(false).unwrap();
        let codec = FrameCodec { generation: Generation(3), group: identity.group };
        Self { stream, notices: connection.notices, codec, abort, result }
    }

    fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).unwrap();
    }

    /// Sends the header of a data frame.
    fn send_header(&mut self, site: CallSite, payload: u64) {
        self.send(&self.codec.encode(&data(site, payload)));
    }

    /// Receives a header.
    fn receive(&mut self) -> Header {
        let mut header = [0; HEADER_BYTES];
        self.stream.read_exact(&mut header).unwrap();
        self.codec.decode(&header).unwrap()
    }

    /// The error of rank 0, which it gets although the connections are open.
    fn error(&self) -> String {
        verdict(&self.result)
    }

    /// Closes the connections, and returns the error of rank 0.
    fn end(self) -> String {
        drop((self.stream, self.notices));
        verdict(&self.result)
    }
}

fn verdict(result: &mpsc::Receiver<Result<(), CollectiveError>>) -> String {
    let found = error(result.recv_timeout(HANG).expect("the rank ends at once"));
    assert!(found.peer().is_none_or(|peer| peer == Rank(1)), "{found}");
    found.to_string()
}

fn barrier() -> CallSite {
    CallSite { call: Call::plain(Operation::Barrier), number: 0 }
}

fn message(len: usize) -> CallSite {
    CallSite { call: Call::over(Operation::Send, ElementType::U8, len).with_detail(0), number: 0 }
}

fn data(site: CallSite, payload: u64) -> Header {
    Header { kind: FrameKind::Data, phase: 0, site, payload }
}

#[test]
fn lengths_above_the_limits_are_refused_before_memory_is_allocated() {
    // The first two are above the limit of a frame, the third is not what the call expects.
    for (payload, expected) in [
        (DATA_BYTES_MAX + 1, "a payload of 1099511627777 bytes was announced"),
        (u64::MAX, "a payload of 18446744073709551615 bytes was announced"),
        (DATA_BYTES_MAX, "at most 0 are allowed"),
    ] {
        let mut duel = Duel::begin(|c| c.barrier());
        duel.send_header(barrier(), payload);
        let text = duel.error();
        assert!(text.contains(expected), "{text}");
    }

    let mut duel = Duel::begin(|c| c.recv((&mut [0u8; 8]).into(), Rank(1)));
    duel.send_header(message(8), 9);
    let text = duel.error();
    assert!(text.contains("a payload of 9 bytes, expected 8"), "{text}");

    let mut duel = Duel::begin(|c| c.barrier());
    let huge = Header { kind: FrameKind::Failed, ..data(barrier(), 1 << 40) };
    duel.send(&duel.codec.encode(&huge));
    assert!(duel.error().contains("at most 1024 are allowed"));
}

#[test]
fn a_huge_message_that_nobody_receives_stays_in_the_sockets() {
    // Rank 0 is blocked in a large send, where it reads messages early, up to a limit.
    let mut duel = Duel::begin(|c| c.send((&vec![0u8; 64 << 20]).into(), Rank(1)));
    duel.send_header(message(1 << 39), 1 << 39);
    duel.send(&[7; 1000]);
    duel.receive();
    let text = duel.end();
    assert!(text.contains("lost r1 at"), "{text}");
}

#[test]
fn frames_of_another_generation_nonsense_and_replays_are_refused() {
    let mut duel = Duel::begin(|c| c.barrier());
    let stale = FrameCodec { generation: Generation(2), ..duel.codec };
    duel.send(&stale.encode(&data(barrier(), 0)));
    let text = duel.error();
    assert!(text.contains("r1 at") && text.contains("generation g2, expected g3"), "{text}");

    let mut duel = Duel::begin(|c| c.barrier());
    duel.send(&[b'x'; HEADER_BYTES]);
    assert!(duel.error().contains("where a frame begins"));

    // The same frame twice: the second belongs to a call that has ended.
    let mut duel = Duel::begin(|c| c.barrier().and_then(|()| c.barrier()));
    duel.send(&duel.codec.encode(&data(barrier(), 0)).repeat(2));
    let text = duel.error();
    assert!(text.contains("`barrier() #0` came during `barrier() #1`"), "{text}");
}

#[test]
fn a_connection_that_ends_inside_a_payload_is_a_lost_peer() {
    let mut duel = Duel::begin(|c| c.recv((&mut vec![0u8; 1000]).into(), Rank(1)));
    duel.send_header(message(1000), 1000);
    duel.send(&[1; 999]);
    let text = duel.end();
    assert!(text.contains("lost r1 at `127.0.0.1:"), "{text}");
    assert!(text.contains("during `recv(1000 u8 from r1) #0`"), "{text}");
}

#[test]
fn the_failure_notice_of_a_peer_is_read_although_a_frame_is_incomplete() {
    // Rank 0 is blocked in a send and has received half a frame. Its peer sends why it fails, and
    // closes the connections with unread data, so that they are reset.
    let failure = [&1u32.to_le_bytes()[..], b"out of memory"].concat();
    for (kind, payload, expected) in [
        (
            FrameKind::Mismatch,
            &message(3).encode()[..],
            "r0 called `send(3 u8 to r0) #0` but r1 at",
        ),
        (FrameKind::Failed, &failure, "out of memory"),
    ] {
        let mut duel = Duel::begin(|c| c.send((&vec![0u8; 64 << 20]).into(), Rank(1)));
        duel.send_header(message(100_000), 100_000);
        duel.send(&[0; 50_000]);
        duel.receive();
        let other = CallSite { call: Call::plain(Operation::GatherBytes), number: 5 };
        duel.notices.socket().write_all(&duel.codec.control(kind, other, payload)).unwrap();
        let text = duel.end();
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn a_failure_notice_may_come_a_moment_after_the_end_of_the_frames() {
    let duel = Duel::begin(|c| c.barrier());
    duel.stream.shutdown(Shutdown::Both).unwrap();
    let notice = duel.codec.control(FrameKind::Failed, barrier(), &[0xff; 4]);
    duel.notices.socket().write_all(&notice).unwrap();
    let text = duel.error();
    assert!(text.contains("r1 at") && text.contains("failed: "), "{text}");
}

#[test]
fn a_failure_notice_among_the_frames_of_calls_is_refused() {
    let mut duel = Duel::begin(|c| c.barrier());
    duel.send(&duel.codec.control(FrameKind::Failed, barrier(), b"oops"));
    assert!(duel.error().contains("a failure notice among the frames of calls"));
}

#[test]
fn an_abort_ends_a_call_that_is_certainly_blocked() {
    let mut duel = Duel::begin(|c| c.recv((&mut [0u8; 8]).into(), Rank(1)));
    // A rank says when it is blocked.
    let header = duel.receive();
    assert_eq!(header.kind, FrameKind::Waiting);
    assert_eq!(header.site.to_string(), "recv(8 u8 from r1) #0");
    assert!(duel.result.try_recv().is_err());
    duel.abort.abort("the gang changes");
    assert_eq!(duel.error(), "aborted: the gang changes");
    // The peer sees the end of the connection.
    duel.stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    duel.stream.read_to_end(&mut Vec::new()).unwrap();
}
