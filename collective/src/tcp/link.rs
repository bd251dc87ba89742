//! The authenticated connections to one peer, and the frames that are being read and written.
//!
//! This file divides the streams into frames and keeps those that arrive early; `exchange` decides
//! what a frame means. It never blocks.
//!
//! Frames follow each other on the first stream. A large payload is distributed over all streams
//! (see `stripes`); its part on each other stream has a header too, which shows that the streams
//! belong together.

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

use crate::call::CallSite;
use crate::tcp::frame::{
    CONTROL_BYTES_MAX, FrameCodec, FrameError, FrameKind, HEADER_BYTES, Header,
};
use crate::tcp::inbox::Inbox;
use crate::tcp::payload::{Payload, Slices};
use crate::tcp::stripes::Stripes;
use crate::tcp::wire::{Connection, Wire};

/// Most bytes per peer that are read before their call. Small frames are read early, so that the
/// frames after them can be compared early; large frames wait in the sockets.
const AHEAD_BYTES_MAX: usize = 64 << 10;
/// The same for messages that arrive while this rank is blocked in a send: without this, two ranks
/// that send to each other would wait forever.
pub(crate) const AHEAD_MESSAGE_BYTES_MAX: usize = 256 << 20;
/// Most frames that are read before their call; this limits empty ones.
const AHEAD_FRAMES_MAX: usize = 1024;
/// Reads from one peer before the others are served.
pub(crate) const TURNS: usize = 4;
/// Bytes written to one stream before the others are served.
const WRITE_TURN_BYTES: usize = 1 << 20;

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

/// What arrived next on the first stream.
#[derive(Debug)]
pub(crate) enum Arrival {
    /// Nothing yet.
    Nothing,
    /// The header of a data frame, which is now the link's `front`.
    Data(Header),
    /// A complete control frame.
    Control(Header, Vec<u8>),
    /// The orderly end of the stream.
    End,
}

/// What arrived on the connection for the failure notice.
#[derive(Debug)]
pub(crate) enum Notice {
    /// Nothing yet.
    Nothing,
    /// Why the peer failed.
    Failure(Header, Vec<u8>),
    /// The peer closed it without a notice.
    Ended,
    /// The connection broke, but not because the peer's process ended.
    Broken(String),
}

/// What a blocked rank says about itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Waiting {
    /// Its call.
    pub site: CallSite,
    /// The number of the data frame that it waits for.
    pub frame: u64,
    /// Collectives that it has called.
    pub collectives: u64,
}

impl Waiting {
    /// As a control frame.
    pub(crate) fn encode(&self, codec: &FrameCodec) -> Vec<u8> {
        let numbers = [self.frame, self.collectives].map(u64::to_le_bytes);
        codec.control(FrameKind::Waiting, self.site, &numbers.concat())
    }

    /// From the call and the payload of a control frame.
    pub(crate) fn decode(site: CallSite, payload: &[u8]) -> Option<Self> {
        let (frame, rest) = payload.split_first_chunk()?;
        let collectives = u64::from_le_bytes(rest.try_into().ok()?);
        Some(Self { site, frame: u64::from_le_bytes(*frame), collectives })
    }
}

/// A frame that was read before its call.
#[derive(Debug)]
pub(crate) struct Early {
    pub header: Header,
    pub payload: Vec<u8>,
    /// Bytes that its call has already copied.
    pub taken: usize,
}

/// One of the connections for frames, and its progress in the current frames.
#[derive(Debug)]
struct Stream {
    wire: Wire,
    /// Bytes read of this stream's part of the front's payload.
    read: usize,
    /// The header of this part; unused on the first stream.
    mark: [u8; HEADER_BYTES],
    marked: usize,
    /// The header of the frame or part that is being sent.
    header: [u8; HEADER_BYTES],
    /// Bytes written of the header and the part, and their total.
    written: usize,
    total: usize,
    /// The kernel accepted less than could be sent.
    full: bool,
}

/// The connections to a peer.
#[derive(Debug)]
pub(crate) struct Link {
    pub rank: Rank,
    pub address: SocketAddr,
    streams: Vec<Stream>,
    notices: Wire,
    notice: Vec<u8>,
    inbox: Inbox,
    /// A data frame whose header was read, but not all of its payload.
    pub front: Option<Header>,
    stripes: Stripes,
    /// The front's payload, if it is read before its call.
    early: Option<Vec<u8>>,
    /// Complete frames that were read before their call, in order; the front comes after them.
    pub ahead: VecDeque<Early>,
    ahead_bytes: usize,
    /// The peer said that no frame follows.
    pub left: bool,
    /// The peer closed the connection for the failure notice.
    pub notices_ended: bool,
    /// The connections are closed; data that has arrived can still be read.
    pub hung_up: bool,
    outbox: Vec<u8>,
    /// The data frame that is being sent, if there is one: how it is distributed over the streams.
    sending: Option<Stripes>,
    /// Data frames that were completely written.
    pub frames_sent: u64,
    /// Data frames whose header was read.
    pub frames_received: u64,
    /// `send`s to this peer.
    pub messages_sent: u64,
    /// `recv`s from this peer.
    pub messages_received: u64,
    /// The last frame that the peer said it waits for.
    pub waiting: Option<Waiting>,
}

impl Stream {
    fn new(wire: Wire) -> Self {
        Self {
            wire,
            read: 0,
            mark: [0; HEADER_BYTES],
            marked: 0,
            header: [0; HEADER_BYTES],
            written: 0,
            total: 0,
            full: false,
        }
    }

    /// Writes the bytes of this stream's header and part that are ready.
    fn write(
        &mut self,
        index: usize,
        stripes: Stripes,
        peer: usize,
        payload: &dyn Payload,
    ) -> Result<(), LinkError> {
        self.full = false;
        let until = self.written + WRITE_TURN_BYTES;
        while self.written < self.total {
            let mut slices = Slices::new();
            let position = self.written.saturating_sub(HEADER_BYTES);
            if self.written < HEADER_BYTES {
                slices.push(&self.header[self.written..]);
            }
            if HEADER_BYTES + position < self.total {
                payload.ready(peer, stripes.locate(index, position), &mut slices);
            }
            let offered = slices.bytes();
            if offered == 0 {
                break;
            }
            let written = self.wire.write(slices.as_slice())?;
            self.written += written;
            if written < offered || self.written >= until {
                self.full = self.written < self.total;
                break;
            }
        }
        Ok(())
    }
}

impl Link {
    /// From authenticated, non-blocking connections.
    pub(crate) fn new(rank: Rank, address: SocketAddr, connection: Connection) -> Self {
        Self {
            rank,
            address,
            streams: connection.data.into_iter().map(Stream::new).collect(),
            notices: connection.notices,
            notice: Vec::new(),
            inbox: Inbox::default(),
            front: None,
            stripes: Stripes::default(),
            early: None,
            ahead: VecDeque::new(),
            ahead_bytes: 0,
            left: false,
            notices_ended: false,
            hung_up: false,
            outbox: Vec::new(),
            sending: None,
            frames_sent: 0,
            frames_received: 0,
            messages_sent: 0,
            messages_received: 0,
            waiting: None,
        }
    }

    /// Number of streams.
    pub(crate) fn streams(&self) -> usize {
        self.streams.len()
    }

    pub(crate) fn descriptor(&self, stream: usize) -> BorrowedFd<'_> {
        self.streams[stream].wire.descriptor()
    }

    /// Whether nothing of the peer's next data frame has arrived.
    pub(crate) fn is_silent(&self) -> bool {
        self.inbox.is_empty() && self.front.is_none() && self.ahead.is_empty()
    }

    /// The header of the next data frame that this rank has not used, if it has arrived.
    pub(crate) fn next_data(&self) -> Option<&Header> {
        self.ahead.front().map(|early| &early.header).or(self.front.as_ref())
    }

    /// Whether something was read from the sockets but not used: a poll does not report it. This
    /// includes a front without a payload.
    pub(crate) fn has_buffered(&self) -> bool {
        self.front.is_some_and(|front| front.payload == 0)
            || !self.inbox.is_empty()
            || self.streams.iter().any(|stream| stream.wire.has_buffered())
    }

    /// Whether to read from a stream. Between two frames, only the first stream has something to
    /// read.
    pub(crate) fn expects_data(&self, stream: usize) -> bool {
        match self.front {
            None => stream == 0,
            Some(_) => self.streams[stream].read < self.stripes.part(stream),
        }
    }

    /// What the peer says, if it waits for a frame that this rank has not begun to send.
    pub(crate) fn is_awaited(&self) -> Option<Waiting> {
        self.waiting.filter(|waiting| waiting.frame == self.frames_sent && !self.is_sending())
    }

    /// Whether the front may be read before its call.
    pub(crate) fn may_read_ahead(&self, sending: bool) -> bool {
        let Some(front) = self.front else { return false };
        if self.early.is_some() {
            return true;
        }
        let most = if sending && front.site.call.operation.is_point_to_point() {
            AHEAD_MESSAGE_BYTES_MAX
        } else {
            AHEAD_BYTES_MAX
        };
        self.ahead.len() < AHEAD_FRAMES_MAX
            && usize::try_from(front.payload)
                .is_ok_and(|payload| payload <= most.saturating_sub(self.ahead_bytes))
    }

    /// Whether the front's payload goes to `ahead` instead of a caller's buffer.
    pub(crate) fn reads_early(&self) -> bool {
        self.early.is_some()
    }

    /// Continues to read the front's payload into memory of the link; whether it is complete.
    ///
    /// Only if [`Link::may_read_ahead`] allows it: that limits the length.
    pub(crate) fn read_ahead(&mut self, codec: &FrameCodec) -> Result<bool, LinkError> {
        let Some(front) = self.front else { return Ok(false) };
        let mut payload = match self.early.take() {
            Some(payload) => payload,
            None => vec![0; front.payload as usize],
        };
        for stream in 0..self.stripes.used() {
            while let Some(range) = self.wanted(stream, codec)? {
                if self.fill(stream, &mut payload[range])? == 0 {
                    break;
                }
            }
        }
        if !self.end_front() {
            self.early = Some(payload);
            return Ok(false);
        }
        self.ahead_bytes += payload.len();
        self.ahead.push_back(Early { header: front, payload, taken: 0 });
        Ok(true)
    }

    /// Drops the oldest frame that was read before its call.
    pub(crate) fn drop_ahead(&mut self) {
        if let Some(early) = self.ahead.pop_front() {
            self.ahead_bytes -= early.payload.len();
        }
    }

    /// Streams that carry the front's payload.
    pub(crate) fn front_streams(&self) -> usize {
        if self.front.is_some() { self.stripes.used() } else { 0 }
    }

    /// The range of the front's payload that a stream carries next; none if its part is complete or
    /// has not begun.
    pub(crate) fn wanted(
        &mut self,
        stream: usize,
        codec: &FrameCodec,
    ) -> Result<Option<Range<usize>>, LinkError> {
        let read = self.streams[stream].read;
        if read == self.stripes.part(stream) || !(stream == 0 || self.read_mark(stream, codec)?) {
            return Ok(None);
        }
        Ok(Some(self.stripes.locate(stream, read)))
    }

    /// Reads the header of a part, and compares it with the front; whether the header is complete.
    fn read_mark(&mut self, index: usize, codec: &FrameCodec) -> Result<bool, LinkError> {
        let stream = &mut self.streams[index];
        if stream.marked == HEADER_BYTES {
            return Ok(true);
        }
        while stream.marked < HEADER_BYTES {
            match stream.wire.read(&mut stream.mark[stream.marked..])? {
                None => return Ok(false),
                Some(0) => return Err(ended_inside()),
                Some(read) => stream.marked += read,
            }
        }
        let found = codec.decode(&stream.mark).map_err(LinkError::Frame)?;
        let part = self.stripes.part(index) as u64;
        let expected =
            self.front.map(|front| Header { kind: FrameKind::Stripe, payload: part, ..front });
        if Some(found) != expected {
            return Err(LinkError::Frame(FrameError::Stripe));
        }
        Ok(true)
    }

    /// Reads bytes of a stream's part of the front; returns how many. The memory must not be empty,
    /// or longer than the range from [`Link::wanted`].
    pub(crate) fn fill(&mut self, index: usize, memory: &mut [u8]) -> Result<usize, LinkError> {
        let stream = &mut self.streams[index];
        let read = if index == 0 {
            self.inbox.read(&stream.wire, memory)?
        } else {
            stream.wire.read(memory)?
        };
        if read == Some(0) {
            return Err(ended_inside());
        }
        stream.read += read.unwrap_or(0);
        Ok(read.unwrap_or(0))
    }

    /// Ends the front if its payload is complete; whether it is.
    pub(crate) fn end_front(&mut self) -> bool {
        let stripes = self.stripes;
        let mut streams = self.streams.iter().enumerate();
        let whole = streams.all(|(index, stream)| stream.read == stripes.part(index));
        if whole {
            self.front = None;
        }
        whole
    }

    /// Reads the next header, and a control frame's payload. Only while there is no front.
    pub(crate) fn next_arrival(&mut self, codec: &FrameCodec) -> Result<Arrival, LinkError> {
        let wire = &self.streams[0].wire;
        if !self.inbox.fill(wire, HEADER_BYTES)? {
            return match (self.inbox.has_ended(), self.inbox.is_empty()) {
                (false, _) => Ok(Arrival::Nothing),
                (true, true) => Ok(Arrival::End),
                (true, false) => Err(ended_inside()),
            };
        }
        let header = codec.decode(self.inbox.header()).map_err(LinkError::Frame)?;
        match header.kind {
            FrameKind::Data => {
                self.inbox.take(HEADER_BYTES);
                self.front = Some(header);
                let payload = usize::try_from(header.payload).unwrap_or(usize::MAX);
                self.stripes = Stripes::new(payload, self.streams.len());
                for stream in &mut self.streams {
                    (stream.read, stream.marked) = (0, 0);
                }
                self.frames_received += 1;
                Ok(Arrival::Data(header))
            }
            // Parts come only on the other streams.
            FrameKind::Stripe => Err(LinkError::Frame(FrameError::Stripe)),
            _ => {
                // `decode` limits the payload of a control frame.
                let whole = HEADER_BYTES + header.payload as usize;
                if !self.inbox.fill(wire, whole)? {
                    let ended = self.inbox.has_ended();
                    return if ended { Err(ended_inside()) } else { Ok(Arrival::Nothing) };
                }
                let payload = self.inbox.take(whole)[HEADER_BYTES..].to_vec();
                self.left |= header.kind == FrameKind::Leave;
                Ok(Arrival::Control(header, payload))
            }
        }
    }

    /// Becomes readable when the peer fails or ends.
    pub(crate) fn notice_descriptor(&self) -> BorrowedFd<'_> {
        self.notices.descriptor()
    }

    /// Reads the failure notice of the peer, if it has sent one.
    pub(crate) fn read_notice(&mut self, codec: &FrameCodec) -> Result<Notice, FrameError> {
        loop {
            let known = match self.notice.first_chunk::<HEADER_BYTES>() {
                None => None,
                Some(header) => Some(codec.decode(header)?),
            };
            let payload = known.map_or(0, |header| header.payload);
            if payload > CONTROL_BYTES_MAX as u64 {
                let most = CONTROL_BYTES_MAX as u64;
                return Err(FrameError::Payload { found: payload, most });
            }
            let need = HEADER_BYTES + payload as usize;
            if let Some(header) = known
                && self.notice.len() == need
            {
                return Ok(Notice::Failure(header, self.notice.split_off(HEADER_BYTES)));
            }
            match self.notices.append(&mut self.notice, need) {
                Ok(None) => return Ok(Notice::Nothing),
                Ok(Some(0)) => return Ok(Notice::Ended),
                Ok(Some(_)) => {}
                Err(error) if error.kind() == ErrorKind::ConnectionReset => {
                    return Ok(Notice::Ended);
                }
                Err(error) => return Ok(Notice::Broken(error.to_string())),
            }
        }
    }

    /// Sends a failure notice, and closes this side of all connections.
    pub(crate) fn send_notice(&self, frame: &[u8]) {
        // An error means that the connection is already broken.
        let _ = self.notices.write(&[IoSlice::new(frame)]);
        self.shut_writing();
    }

    /// Begins to send a data frame with a payload of so many bytes.
    ///
    /// # Panics
    /// If another is being sent.
    pub(crate) fn begin(&mut self, codec: &FrameCodec, site: CallSite, phase: u16, bytes: usize) {
        assert!(self.sending.is_none(), "one frame after another");
        let stripes = Stripes::new(bytes, self.streams.len());
        for (index, stream) in self.streams.iter_mut().enumerate().take(stripes.used()) {
            let part = stripes.part(index);
            let (kind, payload) = if index == 0 {
                (FrameKind::Data, bytes as u64)
            } else {
                (FrameKind::Stripe, part as u64)
            };
            stream.header = codec.encode(&Header { kind, phase, site, payload });
            (stream.written, stream.total, stream.full) = (0, HEADER_BYTES + part, false);
        }
        self.sending = Some(stripes);
    }

    /// Whether a data frame is being sent.
    pub(crate) fn is_sending(&self) -> bool {
        self.sending.is_some()
    }

    /// Whether a stream has more to write than the kernel accepted.
    pub(crate) fn wants_write(&self, stream: usize) -> bool {
        let Stream { wire, full, .. } = &self.streams[stream];
        (self.sending.is_some() && *full)
            || wire.has_unwritten()
            || (stream == 0 && !self.outbox.is_empty())
    }

    /// Writes what the kernel accepts now: first control frames, then the data frame.
    pub(crate) fn write(&mut self, peer: usize, payload: &dyn Payload) -> Result<(), LinkError> {
        if !self.flush()? {
            return Ok(());
        }
        let Some(stripes) = self.sending else { return Ok(()) };
        let mut done = true;
        for (index, stream) in self.streams.iter_mut().enumerate().take(stripes.used()) {
            stream.write(index, stripes, peer, payload)?;
            done &= stream.written == stream.total && !stream.wire.has_unwritten();
        }
        if done {
            self.sending = None;
            self.frames_sent += 1;
        }
        Ok(())
    }

    /// Sends a control frame, now or when the kernel accepts it; false if a data frame is being
    /// sent, because the control frame would end up inside it.
    pub(crate) fn send_control(&mut self, frame: &[u8]) -> Result<bool, LinkError> {
        if self.sending.is_some() {
            return Ok(false);
        }
        self.outbox.extend_from_slice(frame);
        self.flush()?;
        Ok(true)
    }

    /// Writes the control frames that wait, and encrypted bytes that wait; whether no control frame
    /// is left.
    pub(crate) fn flush(&mut self) -> Result<bool, LinkError> {
        for stream in &self.streams {
            if stream.wire.has_unwritten() {
                stream.wire.flush()?;
            }
        }
        while !self.outbox.is_empty() {
            let written = self.streams[0].wire.write(&[IoSlice::new(&self.outbox)])?;
            if written == 0 {
                return Ok(false);
            }
            self.outbox.drain(..written);
        }
        Ok(true)
    }

    /// Closes this side of all connections; data that was written still arrives.
    pub(crate) fn shut_writing(&self) {
        self.notices.shutdown(Shutdown::Write);
        for stream in &self.streams {
            stream.wire.shutdown(Shutdown::Write);
        }
    }

    /// Discards what the peer still sends, until it closes its side or until that time.
    pub(crate) fn discard(&self, until: Instant) {
        discard(self.notice_descriptor(), until);
        (0..self.streams()).for_each(|stream| discard(self.descriptor(stream), until));
    }
}

fn discard(connection: BorrowedFd<'_>, until: Instant) {
    let mut discarded = [0; 4096];
    loop {
        let left = until.saturating_duration_since(Instant::now()).as_millis();
        let mut wanted = [PollFd::new(connection, PollFlags::POLLIN)];
        match poll(&mut wanted, PollTimeout::try_from(left).unwrap_or(PollTimeout::ZERO)) {
            Ok(0) => return,
            Err(Errno::EINTR) => continue,
            Err(_) => return,
            Ok(_) => {}
        }
        match read(connection, &mut discarded) {
            Ok(0) => return,
            Ok(_) | Err(Errno::EINTR | Errno::EAGAIN) => {}
            Err(_) => return,
        }
    }
}

fn ended_inside() -> LinkError {
    LinkError::Broken("it ended inside a frame".to_owned())
}
