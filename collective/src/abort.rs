//! Aborts a process group from another thread.
//!
//! An abort sets the reason, wakes every `poll` of the group through a socket pair, sends a failure
//! notice to the peers, and shuts the connections down. Only the first reason is kept.

use std::io::{IoSlice, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::error::CollectiveError;
use crate::tcp::frame::{FrameCodec, encode_failure_notice};
use crate::tcp::wire::PeerConnections;

/// Reasons are truncated to this length, because they are copied into errors and logs.
const MAX_REASON_CHARS: usize = 1000;

/// Aborts a group: cheap to clone, usable from any thread, before, during and after connecting.
#[derive(Clone, Debug)]
pub struct AbortHandle(Arc<AbortState>);

#[derive(Debug)]
pub(crate) struct AbortState {
    is_aborted: AtomicBool,
    details: Mutex<AbortDetails>,
    /// Stays readable after an abort, because nothing drains it.
    wake_receiver: UnixStream,
    wake_sender: UnixStream,
}

#[derive(Debug, Default)]
struct AbortDetails {
    reason: Option<String>,
    connections: Vec<PeerConnections>,
    codec: Option<FrameCodec>,
}

impl AbortHandle {
    pub(crate) fn new() -> Result<Self, CollectiveError> {
        let socket_error = |source| CollectiveError::socket("create the abort socket pair", source);
        let (wake_receiver, wake_sender) = UnixStream::pair().map_err(socket_error)?;
        wake_sender.set_nonblocking(true).map_err(socket_error)?;

        Ok(Self(Arc::new(AbortState {
            is_aborted: AtomicBool::new(false),
            details: Mutex::default(),
            wake_receiver,
            wake_sender,
        })))
    }

    /// Makes all of the group's blocked and future calls fail immediately with
    /// [`CollectiveError::Aborted`].
    pub fn abort(&self, reason: &str) {
        let state = &self.0;
        let mut details = state.lock();
        if details.reason.is_none() {
            details.reason = Some(reason.chars().take(MAX_REASON_CHARS).collect());
        }

        state.is_aborted.store(true, Ordering::Release);
        // If the socket's buffer is full, the other end is already readable.
        let _ = (&state.wake_sender).write(&[1]);

        let AbortDetails { reason, connections, codec } = &mut *details;
        let notice = codec.map(|codec| {
            let message = format!("aborted: {}", reason.as_deref().unwrap_or_default());
            encode_failure_notice(&codec, None, &message)
        });
        for connection in connections.drain(..) {
            if let Some(notice) = &notice {
                // An error means that the connection is already broken.
                let _ = connection.notices.write(&[IoSlice::new(notice)]);
            }
            connection.notices.shutdown(Shutdown::Both);
            connection.data.iter().for_each(|wire| wire.shutdown(Shutdown::Both));
        }
    }

    /// Returns the error to report if the group has been aborted.
    pub(crate) fn abort_error(&self) -> Option<CollectiveError> {
        if !self.0.is_aborted.load(Ordering::Acquire) {
            return None;
        }
        let reason = self.0.lock().reason.clone().unwrap_or_default();
        Some(CollectiveError::Aborted { reason })
    }

    /// Adds connections to shut down on an abort.
    pub(crate) fn register_connections(
        &self,
        codec: FrameCodec,
        connections: Vec<PeerConnections>,
    ) -> Result<(), CollectiveError> {
        // Holding the lock rules out a race with `abort`. An earlier abort has already set the
        // reason, and a later abort will find the connections.
        let mut details = self.0.lock();
        if let Some(reason) = details.reason.clone() {
            return Err(CollectiveError::Aborted { reason });
        }

        details.connections.extend(connections);
        details.codec = Some(codec);
        Ok(())
    }

    /// Releases the connections, so that they close when their owner drops them.
    pub(crate) fn clear_connections(&self) {
        self.0.lock().connections.clear();
    }

    /// Returns a file descriptor that becomes readable on abort. Poll it together with the
    /// connections.
    pub(crate) fn wake_descriptor(&self) -> BorrowedFd<'_> {
        self.0.wake_receiver.as_fd()
    }
}

impl AbortState {
    fn lock(&self) -> MutexGuard<'_, AbortDetails> {
        self.details.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
