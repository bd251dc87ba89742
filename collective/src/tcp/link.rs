//! The authenticated connections to one peer, with the frames being read from and written to them.
//!
//! This module splits the byte streams into frames without blocking, and `exchange` interprets the
//! frames. A frame is *early* if it is read before this rank makes the matching call.
//!
//! Each data connection is called a stream. Frames are sent in order on the first stream. A large
//! payload is striped over all streams (see `stripes`). Each additional stripe has its own header,
//! which confirms that the streams are in sync. A separate connection carries only failure notices.

use std::collections::VecDeque;
use std::io::{ErrorKind, IoSlice};
use std::net::{Shutdown, SocketAddr};
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::time::Instant;

use api_job::Rank;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::unistd::read;

use crate::call::NumberedCall;
use crate::tcp::frame::{
    FrameCodec, FrameError, FrameHeader, FrameKind, HEADER_BYTES, MAX_CONTROL_BYTES,
};
use crate::tcp::inbox::ReadBuffer;
use crate::tcp::payload::{ExchangePayload, WriteSlices};
use crate::tcp::stripes::StripeLayout;
use crate::tcp::wire::{PeerConnections, PeerSocket};

/// Per-peer limit on buffered early frames. Reading small frames ahead lets the frames behind them
/// be validated sooner. Large frames stay in the sockets.
const MAX_READ_AHEAD_BYTES: usize = 64 << 10;
/// The read-ahead limit for point-to-point messages while this rank is blocked in `send`. Without
/// the higher limit, two ranks sending to each other would deadlock.
pub(crate) const MAX_READ_AHEAD_MESSAGE_BYTES: usize = 256 << 20;
/// Limits the number of early frames, since empty frames do not count against the byte limit.
const MAX_READ_AHEAD_FRAMES: usize = 1024;
/// Number of reads from one peer before moving on to the next.
pub(crate) const READS_PER_TURN: usize = 4;
/// Bytes written to one stream before moving on to the next.
const WRITE_BYTES_PER_TURN: usize = 1 << 20;

/// Why a connection cannot be used any more.
#[derive(Debug)]
pub(crate) enum LinkError {
    /// The connection broke.
    Broken(String),
    /// The peer sent something that is not a frame of this group.
    Frame(FrameError),
}

impl From<std::io::Error> for LinkError {
    fn from(error: std::io::Error) -> Self {
        Self::Broken(error.to_string())
    }
}

/// The result of reading from the first stream.
#[derive(Debug)]
pub(crate) enum IncomingFrame {
    /// More bytes are needed.
    Pending,
    /// The header of a data frame, which is now the link's `current_frame`.
    Data(FrameHeader),
    /// A complete control frame.
    Control(FrameHeader, Vec<u8>),
    /// The stream was closed at a frame boundary.
    Eof,
}

/// The result of reading from the failure notice connection.
#[derive(Debug)]
pub(crate) enum NoticeStatus {
    /// No complete notice has arrived.
    Pending,
    /// The peer reported a failure.
    Failure(FrameHeader, Vec<u8>),
    /// The peer closed the connection without sending a notice.
    Closed,
    /// The connection broke for a reason other than the peer's process exiting.
    Broken(String),
}

/// Sent by a blocked rank, so that its peer can detect deadlocks and mismatched call order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WaitingNotice {
    /// The call in which the sender is blocked.
    pub site: NumberedCall,
    /// The sequence number of the data frame that the sender needs.
    pub awaited_frame: u64,
    /// Number of collectives that the sender has called.
    pub collective_count: u64,
}

impl WaitingNotice {
    /// Encodes the notice as a control frame.
    pub(crate) fn encode(&self, codec: &FrameCodec) -> Vec<u8> {
        let numbers = [self.awaited_frame, self.collective_count].map(u64::to_le_bytes);
        codec.encode_control(FrameKind::Waiting, self.site, &numbers.concat())
    }

    /// Decodes a control frame's payload. Returns `None` if its length is wrong.
    pub(crate) fn decode(blocked_call: NumberedCall, payload: &[u8]) -> Option<Self> {
        let (awaited_frame, rest) = payload.split_first_chunk()?;
        let collective_count = u64::from_le_bytes(rest.try_into().ok()?);
        Some(Self {
            site: blocked_call,
            awaited_frame: u64::from_le_bytes(*awaited_frame),
            collective_count,
        })
    }
}

/// A frame that was read before this rank made the matching call.
#[derive(Debug)]
pub(crate) struct EarlyFrame {
    pub header: FrameHeader,
    pub payload: Vec<u8>,
    /// Payload bytes that the call has already copied out.
    pub consumed_bytes: usize,
}

/// A data connection and its read and write progress.
#[derive(Debug)]
struct DataStream {
    socket: PeerSocket,
    /// Progress through this stream's stripe of the incoming frame.
    bytes_read: usize,
    /// The incoming stripe's header. Unused on the first stream.
    incoming_header: [u8; HEADER_BYTES],
    incoming_header_len: usize,
    /// The header of the frame or stripe being sent.
    outgoing_header: [u8; HEADER_BYTES],
    /// Progress through the outgoing header and stripe.
    bytes_written: usize,
    bytes_to_write: usize,
    /// The last write stopped early, because the socket was full or `WRITE_BYTES_PER_TURN` was
    /// reached.
    is_write_pending: bool,
}

/// The connections to a peer.
#[derive(Debug)]
pub(crate) struct PeerLink {
    pub rank: Rank,
    pub address: SocketAddr,
    streams: Vec<DataStream>,
    notice_connection: PeerSocket,
    notice_buffer: Vec<u8>,
    read_buffer: ReadBuffer,
    /// A data frame whose header was read, but not all of its payload.
    pub current_frame: Option<FrameHeader>,
    incoming_stripes: StripeLayout,
    /// Holds the current frame's payload while it is being read ahead.
    read_ahead_buffer: Option<Vec<u8>>,
    /// Complete early frames, oldest first. All of them precede `current_frame`.
    pub early_frames: VecDeque<EarlyFrame>,
    early_frame_bytes: usize,
    /// The peer sent a `Leave` frame, so no more frames will follow.
    pub has_left: bool,
    /// The peer closed the connection that carries failure notices.
    pub notices_closed: bool,
    /// The connections are closed; data that has arrived can still be read.
    pub has_hung_up: bool,
    /// Encoded control frames that have not been written yet.
    control_outbox: Vec<u8>,
    /// The layout of the data frame being sent, if any.
    outgoing_stripes: Option<StripeLayout>,
    /// Data frames that were completely written.
    pub frames_sent: u64,
    /// Data frames whose header was read.
    pub frames_received: u64,
    /// Number of `send` calls to this peer.
    pub messages_sent: u64,
    /// Number of `recv` calls from this peer.
    pub messages_received: u64,
    /// The peer's latest waiting notice.
    pub waiting_notice: Option<WaitingNotice>,
}

impl DataStream {
    fn new(socket: PeerSocket) -> Self {
        Self {
            socket,
            bytes_read: 0,
            incoming_header: [0; HEADER_BYTES],
            incoming_header_len: 0,
            outgoing_header: [0; HEADER_BYTES],
            bytes_written: 0,
            bytes_to_write: 0,
            is_write_pending: false,
        }
    }

    /// Writes as much of this stream's header and stripe as is ready.
    fn write(
        &mut self,
        stream_index: usize,
        stripes: StripeLayout,
        peer: usize,
        payload: &dyn ExchangePayload,
    ) -> Result<(), LinkError> {
        self.is_write_pending = false;
        let write_limit = self.bytes_written + WRITE_BYTES_PER_TURN;

        while self.bytes_written < self.bytes_to_write {
            let mut slices = WriteSlices::new();
            let position = self.bytes_written.saturating_sub(HEADER_BYTES);
            if self.bytes_written < HEADER_BYTES {
                slices.push(&self.outgoing_header[self.bytes_written..]);
            }
            if HEADER_BYTES + position < self.bytes_to_write {
                payload.collect_sendable(peer, stripes.locate(stream_index, position), &mut slices);
            }

            let offered_bytes = slices.total_bytes();
            if offered_bytes == 0 {
                break;
            }

            let bytes_written = self.socket.write(slices.as_slice())?;
            self.bytes_written += bytes_written;
            if bytes_written < offered_bytes || self.bytes_written >= write_limit {
                self.is_write_pending = self.bytes_written < self.bytes_to_write;
                break;
            }
        }
        Ok(())
    }
}

impl PeerLink {
    /// Wraps authenticated, non-blocking connections.
    pub(crate) fn new(rank: Rank, address: SocketAddr, connections: PeerConnections) -> Self {
        Self {
            rank,
            address,
            streams: connections.data.into_iter().map(DataStream::new).collect(),
            notice_connection: connections.notices,
            notice_buffer: Vec::new(),
            read_buffer: ReadBuffer::default(),
            current_frame: None,
            incoming_stripes: StripeLayout::default(),
            read_ahead_buffer: None,
            early_frames: VecDeque::new(),
            early_frame_bytes: 0,
            has_left: false,
            notices_closed: false,
            has_hung_up: false,
            control_outbox: Vec::new(),
            outgoing_stripes: None,
            frames_sent: 0,
            frames_received: 0,
            messages_sent: 0,
            messages_received: 0,
            waiting_notice: None,
        }
    }

    pub(crate) fn stream_count(&self) -> usize {
        self.streams.len()
    }

    pub(crate) fn descriptor(&self, stream: usize) -> BorrowedFd<'_> {
        self.streams[stream].socket.descriptor()
    }

    /// Returns `true` if no part of the peer's next data frame has arrived.
    pub(crate) fn has_no_incoming_data(&self) -> bool {
        self.read_buffer.is_empty() && self.current_frame.is_none() && self.early_frames.is_empty()
    }

    /// Returns the header of the next unconsumed data frame, if it has arrived.
    pub(crate) fn peek_data_header(&self) -> Option<&FrameHeader> {
        self.early_frames
            .front()
            .map(|early_frame| &early_frame.header)
            .or(self.current_frame.as_ref())
    }

    /// Returns whether there is unprocessed input that `poll` would not report. That includes a
    /// current frame with an empty payload, for which no further bytes will arrive.
    pub(crate) fn has_buffered_input(&self) -> bool {
        self.current_frame.is_some_and(|frame| frame.payload_bytes == 0)
            || !self.read_buffer.is_empty()
            || self.streams.iter().any(|stream| stream.socket.has_buffered_input())
    }

    /// Returns whether `stream` should be read. Between frames, only the first stream is read.
    pub(crate) fn expects_data(&self, stream: usize) -> bool {
        match self.current_frame {
            None => stream == 0,
            Some(_) => self.streams[stream].bytes_read < self.incoming_stripes.stripe_bytes(stream),
        }
    }

    /// Returns the peer's waiting notice if this rank has not started sending the awaited frame.
    pub(crate) fn unsatisfied_waiting_notice(&self) -> Option<WaitingNotice> {
        self.waiting_notice
            .filter(|notice| notice.awaited_frame == self.frames_sent && !self.is_sending())
    }

    /// Returns whether the current frame fits within the read-ahead limits.
    pub(crate) fn may_read_ahead(&self, is_in_send: bool) -> bool {
        let Some(frame) = self.current_frame else { return false };
        if self.read_ahead_buffer.is_some() {
            return true;
        }

        let max_bytes = if is_in_send && frame.site.call.operation.is_point_to_point() {
            MAX_READ_AHEAD_MESSAGE_BYTES
        } else {
            MAX_READ_AHEAD_BYTES
        };
        self.early_frames.len() < MAX_READ_AHEAD_FRAMES
            && usize::try_from(frame.payload_bytes).is_ok_and(|payload_bytes| {
                payload_bytes <= max_bytes.saturating_sub(self.early_frame_bytes)
            })
    }

    /// Returns whether the current frame goes to `early_frames` instead of a caller's buffer.
    pub(crate) fn is_reading_ahead(&self) -> bool {
        self.read_ahead_buffer.is_some()
    }

    /// Continues reading the current frame into the read-ahead buffer. Returns whether the frame is
    /// complete.
    ///
    /// Callers must check [`PeerLink::may_read_ahead`] first, which bounds the allocation.
    pub(crate) fn read_ahead(&mut self, codec: &FrameCodec) -> Result<bool, LinkError> {
        let Some(frame) = self.current_frame else { return Ok(false) };
        let mut payload = match self.read_ahead_buffer.take() {
            Some(payload) => payload,
            None => vec![0; frame.payload_bytes as usize],
        };

        for stream in 0..self.incoming_stripes.stream_count() {
            while let Some(range) = self.next_read_range(stream, codec)? {
                if self.read_stripe(stream, &mut payload[range])? == 0 {
                    break;
                }
            }
        }

        if !self.try_finish_frame() {
            self.read_ahead_buffer = Some(payload);
            return Ok(false);
        }

        self.early_frame_bytes += payload.len();
        self.early_frames.push_back(EarlyFrame { header: frame, payload, consumed_bytes: 0 });
        Ok(true)
    }

    /// Drops the oldest early frame.
    pub(crate) fn pop_early_frame(&mut self) {
        if let Some(early_frame) = self.early_frames.pop_front() {
            self.early_frame_bytes -= early_frame.payload.len();
        }
    }

    /// Returns the number of streams that carry the current frame's payload.
    pub(crate) fn current_frame_stream_count(&self) -> usize {
        if self.current_frame.is_some() { self.incoming_stripes.stream_count() } else { 0 }
    }

    /// Returns the payload range that `stream` delivers next, or `None` if its stripe is complete
    /// or has not started.
    pub(crate) fn next_read_range(
        &mut self,
        stream: usize,
        codec: &FrameCodec,
    ) -> Result<Option<Range<usize>>, LinkError> {
        let bytes_read = self.streams[stream].bytes_read;
        if bytes_read == self.incoming_stripes.stripe_bytes(stream)
            || !(stream == 0 || self.read_stripe_header(stream, codec)?)
        {
            return Ok(None);
        }
        Ok(Some(self.incoming_stripes.locate(stream, bytes_read)))
    }

    /// Reads a stripe's header and checks it against the current frame. Returns whether the header
    /// is complete.
    fn read_stripe_header(
        &mut self,
        stream_index: usize,
        codec: &FrameCodec,
    ) -> Result<bool, LinkError> {
        let stream = &mut self.streams[stream_index];
        if stream.incoming_header_len == HEADER_BYTES {
            return Ok(true);
        }

        while stream.incoming_header_len < HEADER_BYTES {
            match stream.socket.read(&mut stream.incoming_header[stream.incoming_header_len..])? {
                None => return Ok(false),
                Some(0) => return Err(truncated_frame_error()),
                Some(bytes_read) => stream.incoming_header_len += bytes_read,
            }
        }

        let actual = codec.decode(&stream.incoming_header).map_err(LinkError::Frame)?;
        let stripe_bytes = self.incoming_stripes.stripe_bytes(stream_index) as u64;
        let expected = self.current_frame.map(|frame| FrameHeader {
            kind: FrameKind::Stripe,
            payload_bytes: stripe_bytes,
            ..frame
        });
        if Some(actual) != expected {
            return Err(LinkError::Frame(FrameError::Stripe));
        }
        Ok(true)
    }

    /// Reads from a stream's stripe and returns the byte count. `buffer` must be non-empty and no
    /// longer than the range from [`PeerLink::next_read_range`].
    pub(crate) fn read_stripe(
        &mut self,
        stream_index: usize,
        buffer: &mut [u8],
    ) -> Result<usize, LinkError> {
        let stream = &mut self.streams[stream_index];
        let bytes_read = if stream_index == 0 {
            self.read_buffer.read(&stream.socket, buffer)?
        } else {
            stream.socket.read(buffer)?
        };
        if bytes_read == Some(0) {
            return Err(truncated_frame_error());
        }

        stream.bytes_read += bytes_read.unwrap_or(0);
        Ok(bytes_read.unwrap_or(0))
    }

    /// Clears the current frame and returns `true` if its whole payload has been read.
    pub(crate) fn try_finish_frame(&mut self) -> bool {
        let stripes = self.incoming_stripes;
        let mut streams = self.streams.iter().enumerate();
        let is_complete = streams
            .all(|(stream_index, stream)| stream.bytes_read == stripes.stripe_bytes(stream_index));
        if is_complete {
            self.current_frame = None;
        }
        is_complete
    }

    /// Reads the next header and, for a control frame, its payload. There must be no current frame.
    pub(crate) fn read_next_frame(
        &mut self,
        codec: &FrameCodec,
    ) -> Result<IncomingFrame, LinkError> {
        let socket = &self.streams[0].socket;
        if !self.read_buffer.fill(socket, HEADER_BYTES)? {
            return match (self.read_buffer.is_at_eof(), self.read_buffer.is_empty()) {
                (false, _) => Ok(IncomingFrame::Pending),
                (true, true) => Ok(IncomingFrame::Eof),
                (true, false) => Err(truncated_frame_error()),
            };
        }

        let header = codec.decode(self.read_buffer.peek_header()).map_err(LinkError::Frame)?;
        match header.kind {
            FrameKind::Data => {
                self.read_buffer.take(HEADER_BYTES);
                self.current_frame = Some(header);
                let payload_bytes = usize::try_from(header.payload_bytes).unwrap_or(usize::MAX);
                self.incoming_stripes = StripeLayout::new(payload_bytes, self.streams.len());
                for stream in &mut self.streams {
                    stream.bytes_read = 0;
                    stream.incoming_header_len = 0;
                }
                self.frames_received += 1;
                Ok(IncomingFrame::Data(header))
            }
            // Stripe headers are only valid on the additional streams.
            FrameKind::Stripe => Err(LinkError::Frame(FrameError::Stripe)),
            _ => {
                // `decode` rejects oversized control frames, so this frame fits in the read buffer.
                let frame_bytes = HEADER_BYTES + header.payload_bytes as usize;
                if !self.read_buffer.fill(socket, frame_bytes)? {
                    let is_at_eof = self.read_buffer.is_at_eof();
                    return if is_at_eof {
                        Err(truncated_frame_error())
                    } else {
                        Ok(IncomingFrame::Pending)
                    };
                }

                let payload = self.read_buffer.take(frame_bytes)[HEADER_BYTES..].to_vec();
                self.has_left |= header.kind == FrameKind::Leave;
                Ok(IncomingFrame::Control(header, payload))
            }
        }
    }

    /// Returns a descriptor that becomes readable when the peer fails or exits.
    pub(crate) fn notice_descriptor(&self) -> BorrowedFd<'_> {
        self.notice_connection.descriptor()
    }

    /// Reads the failure notice of the peer, if it has sent one.
    pub(crate) fn read_notice(&mut self, codec: &FrameCodec) -> Result<NoticeStatus, FrameError> {
        loop {
            let decoded_header = match self.notice_buffer.first_chunk::<HEADER_BYTES>() {
                None => None,
                Some(header) => Some(codec.decode(header)?),
            };
            let payload_bytes = decoded_header.map_or(0, |header| header.payload_bytes);
            if payload_bytes > MAX_CONTROL_BYTES as u64 {
                let max_bytes = MAX_CONTROL_BYTES as u64;
                return Err(FrameError::Payload { found: payload_bytes, max_bytes });
            }

            let frame_bytes = HEADER_BYTES + payload_bytes as usize;
            if let Some(header) = decoded_header
                && self.notice_buffer.len() == frame_bytes
            {
                return Ok(NoticeStatus::Failure(
                    header,
                    self.notice_buffer.split_off(HEADER_BYTES),
                ));
            }

            match self.notice_connection.read_append(&mut self.notice_buffer, frame_bytes) {
                Ok(None) => return Ok(NoticeStatus::Pending),
                Ok(Some(0)) => return Ok(NoticeStatus::Closed),
                Ok(Some(_)) => {}
                Err(error) if error.kind() == ErrorKind::ConnectionReset => {
                    return Ok(NoticeStatus::Closed);
                }
                Err(error) => return Ok(NoticeStatus::Broken(error.to_string())),
            }
        }
    }

    /// Sends a failure notice, and closes this side of all connections.
    pub(crate) fn send_notice(&self, frame: &[u8]) {
        // An error means that the connection is already broken.
        let _ = self.notice_connection.write(&[IoSlice::new(frame)]);
        self.shutdown_write();
    }

    /// Starts sending a data frame with a payload of `bytes` bytes.
    ///
    /// # Panics
    /// If another frame is still being sent.
    pub(crate) fn start_data_frame(
        &mut self,
        codec: &FrameCodec,
        call: NumberedCall,
        phase: u16,
        bytes: usize,
    ) {
        assert!(self.outgoing_stripes.is_none(), "one frame after another");

        let stripes = StripeLayout::new(bytes, self.streams.len());
        for (stream_index, stream) in
            self.streams.iter_mut().enumerate().take(stripes.stream_count())
        {
            let stripe_bytes = stripes.stripe_bytes(stream_index);
            let (kind, payload_bytes) = if stream_index == 0 {
                (FrameKind::Data, bytes as u64)
            } else {
                (FrameKind::Stripe, stripe_bytes as u64)
            };
            stream.outgoing_header =
                codec.encode(&FrameHeader { kind, phase, site: call, payload_bytes });
            stream.bytes_written = 0;
            stream.bytes_to_write = HEADER_BYTES + stripe_bytes;
            stream.is_write_pending = false;
        }
        self.outgoing_stripes = Some(stripes);
    }

    pub(crate) fn is_sending(&self) -> bool {
        self.outgoing_stripes.is_some()
    }

    /// Returns whether `stream` has output that is waiting for the socket to become writable.
    pub(crate) fn wants_write(&self, stream: usize) -> bool {
        let DataStream { socket, is_write_pending, .. } = &self.streams[stream];
        (self.outgoing_stripes.is_some() && *is_write_pending)
            || socket.has_unwritten_output()
            || (stream == 0 && !self.control_outbox.is_empty())
            // A TLS read also flushes output, but only a write marks the frame as sent.
            || (stream == 0 && self.is_frame_written())
    }

    /// Returns whether the sockets have taken all bytes of the frame that is being sent.
    fn is_frame_written(&self) -> bool {
        let Some(stripes) = self.outgoing_stripes else { return false };
        self.streams.iter().take(stripes.stream_count()).all(|stream| {
            stream.bytes_written == stream.bytes_to_write && !stream.socket.has_unwritten_output()
        })
    }

    /// Writes what the kernel accepts now: first control frames, then the data frame.
    pub(crate) fn write(
        &mut self,
        peer: usize,
        payload: &dyn ExchangePayload,
    ) -> Result<(), LinkError> {
        if !self.flush()? {
            return Ok(());
        }

        let Some(stripes) = self.outgoing_stripes else { return Ok(()) };
        for (stream_index, stream) in
            self.streams.iter_mut().enumerate().take(stripes.stream_count())
        {
            stream.write(stream_index, stripes, peer, payload)?;
        }

        if self.is_frame_written() {
            self.outgoing_stripes = None;
            self.frames_sent += 1;
        }
        Ok(())
    }

    /// Sends or queues a control frame. Returns `false` if a data frame is being sent, because the
    /// control frame would end up inside it.
    pub(crate) fn send_control(&mut self, frame: &[u8]) -> Result<bool, LinkError> {
        if self.outgoing_stripes.is_some() {
            return Ok(false);
        }
        self.control_outbox.extend_from_slice(frame);
        self.flush()?;
        Ok(true)
    }

    /// Writes pending TLS records and queued control frames. Returns whether all control frames
    /// were written.
    pub(crate) fn flush(&mut self) -> Result<bool, LinkError> {
        for stream in &self.streams {
            if stream.socket.has_unwritten_output() {
                stream.socket.flush()?;
            }
        }

        while !self.control_outbox.is_empty() {
            let bytes_written =
                self.streams[0].socket.write(&[IoSlice::new(&self.control_outbox)])?;
            if bytes_written == 0 {
                return Ok(false);
            }
            self.control_outbox.drain(..bytes_written);
        }
        Ok(true)
    }

    /// Closes this side of all connections; data that was written still arrives.
    pub(crate) fn shutdown_write(&self) {
        self.notice_connection.shutdown(Shutdown::Write);
        for stream in &self.streams {
            stream.socket.shutdown(Shutdown::Write);
        }
    }

    /// Discards incoming data until the peer closes its side or `deadline` passes.
    pub(crate) fn drain(&self, deadline: Instant) {
        drain_connection(self.notice_descriptor(), deadline);
        (0..self.stream_count())
            .for_each(|stream| drain_connection(self.descriptor(stream), deadline));
    }
}

fn drain_connection(connection: BorrowedFd<'_>, deadline: Instant) {
    let mut scratch = [0; 4096];
    loop {
        let remaining_ms = deadline.saturating_duration_since(Instant::now()).as_millis();
        let mut descriptors = [PollFd::new(connection, PollFlags::POLLIN)];
        match poll(
            &mut descriptors,
            PollTimeout::try_from(remaining_ms).unwrap_or(PollTimeout::ZERO),
        ) {
            Ok(0) => return,
            Err(Errno::EINTR) => continue,
            Err(_) => return,
            Ok(_) => {}
        }

        match read(connection, &mut scratch) {
            Ok(0) => return,
            Ok(_) | Err(Errno::EINTR | Errno::EAGAIN) => {}
            Err(_) => return,
        }
    }
}

fn truncated_frame_error() -> LinkError {
    LinkError::Broken("it ended inside a frame".to_owned())
}
