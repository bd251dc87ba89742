//! Process group errors. Each identifies the root cause by rank, address and call.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api_job::{Generation, Rank};

use crate::call::NumberedCall;

pub(crate) type CollectiveResult<R> = Result<R, CollectiveError>;

/// A group that could not be formed, or a call that failed.
///
/// Implements `Clone` because a failed group returns the same error from every later call.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CollectiveError {
    /// [`crate::AbortHandle::abort`] was called.
    #[error("aborted: {reason}")]
    Aborted {
        /// The argument of `abort`.
        reason: String,
    },
    /// The connection to a peer broke: its process or host died.
    #[error("lost {rank} at `{address}` during `{during}`: {cause}")]
    PeerLost {
        /// The peer's rank.
        rank: Rank,
        /// The peer's address.
        address: SocketAddr,
        /// This rank's call.
        during: NumberedCall,
        /// The connection error.
        cause: String,
    },
    /// A peer left the group while it was still needed.
    #[error("{rank} at `{address}` left the group, but `{during}` on this rank still needs it")]
    PeerLeft {
        /// The peer's rank.
        rank: Rank,
        /// The peer's address.
        address: SocketAddr,
        /// This rank's call.
        during: NumberedCall,
    },
    /// A peer failed first and sent the reason.
    #[error("{rank} at `{address}` failed: {message}")]
    PeerFailed {
        /// The peer's rank.
        rank: Rank,
        /// The peer's address.
        address: SocketAddr,
        /// The rank that caused the failure, if not this peer.
        culprit: Option<Rank>,
        /// The peer's error message.
        message: String,
    },
    /// Two ranks made different calls, or wait for each other in calls that do not match.
    #[error(
        "{local_rank} called `{local_call}` but {rank} at `{address}` called `{peer_call}`: all ranks must make \
         the same calls in the same order, with the same type, length and options"
    )]
    Mismatch {
        /// This rank.
        local_rank: Rank,
        /// The peer.
        rank: Rank,
        /// The peer's address.
        address: SocketAddr,
        /// This rank's call.
        local_call: NumberedCall,
        /// The peer's call.
        peer_call: NumberedCall,
    },
    /// A peer belongs to another generation (launch) of the job.
    #[error(
        "{rank} at `{address}` sent a frame of generation {actual}, expected {expected}: one of the \
         two ranks is outdated"
    )]
    WrongGeneration {
        /// The peer's rank.
        rank: Rank,
        /// The peer's address.
        address: SocketAddr,
        /// The peer's generation.
        actual: Generation,
        /// This rank's generation.
        expected: Generation,
    },
    /// A peer sent a malformed or unexpected frame.
    #[error("bad frame from {rank} at `{address}`: {message}")]
    Protocol {
        /// The peer's rank.
        rank: Rank,
        /// The peer's address.
        address: SocketAddr,
        /// How the frame differs from the expected one.
        message: String,
    },
    /// A call's arguments are inconsistent.
    #[error("`{call}` is not a valid call: {message}")]
    InvalidCall {
        /// The call.
        call: String,
        /// The actual and expected arguments.
        message: String,
    },
    /// A group's options are inconsistent.
    #[error("the options of group `{group}` are not valid: {message}")]
    InvalidOptions {
        /// The group.
        group: String,
        /// The actual and expected options.
        message: String,
    },
    /// A peer does not know the secret of the generation.
    #[error(
        "{rank} at `{address}` does not know the secret of this generation: it belongs to another \
         job or to an old generation"
    )]
    WrongSecret {
        /// The rank expected at `address`.
        rank: Rank,
        /// The peer's address.
        address: SocketAddr,
    },
    /// A peer rejected this rank, or the process at its address is not a rank.
    #[error("cannot join {rank} at `{address}`: {reason}")]
    Rejected {
        /// The rank expected at `address`.
        rank: Rank,
        /// The peer's address.
        address: SocketAddr,
        /// The peer's reason, or the problem with its response.
        reason: String,
    },
    /// Not all peers connected in time.
    #[error("the group did not form within {waited:?}: missing {missing}")]
    ConnectTimeout {
        /// How long this rank waited.
        waited: Duration,
        /// The missing peers, with their addresses and last known states.
        missing: String,
    },
    /// A socket operation or another system call failed.
    #[error("cannot {action}: {source}")]
    Socket {
        /// The action that failed.
        action: String,
        /// The underlying I/O error.
        source: Arc<io::Error>,
    },
    /// A required library or function is missing on this machine.
    #[error("`{component}` is not available: {message}")]
    Unavailable {
        /// The missing library or feature.
        component: String,
        /// The cause and a suggested fix.
        message: String,
    },
    /// NCCL rejected a call, or reported that the group is broken.
    #[error("{call} failed with NCCL error {code}: {message}")]
    Nccl {
        /// The NCCL function and the group.
        call: String,
        /// The `ncclResult_t`.
        code: i32,
        /// NCCL's error message.
        message: String,
    },
    /// Connecting the GPUs or exchanging data between them timed out.
    #[error(
        "the GPUs of group `{group}` have waited for each other for {waited:?}: run `cluster check gpu` \
         on their hosts, and set NCCL_DEBUG=INFO for the workers"
    )]
    Stalled {
        /// The group.
        group: String,
        /// The timeout that expired.
        waited: Duration,
    },
    /// The GPU has failed.
    #[error(transparent)]
    Gpu(#[from] cuda::Error),
}

impl CollectiveError {
    /// Wraps an operating system error.
    pub(crate) fn socket(action: impl Into<String>, source: impl Into<io::Error>) -> Self {
        Self::Socket { action: action.into(), source: Arc::new(source.into()) }
    }

    /// Creates the error for a missing library or feature.
    pub(crate) fn unavailable(component: impl Into<String>, message: impl Into<String>) -> Self {
        Self::Unavailable { component: component.into(), message: message.into() }
    }

    /// Returns the peer that caused the error, as far as this rank knows.
    pub fn peer(&self) -> Option<Rank> {
        match self {
            Self::PeerFailed { culprit: Some(rank), .. }
            | Self::PeerLost { rank, .. }
            | Self::PeerLeft { rank, .. }
            | Self::PeerFailed { rank, .. }
            | Self::Mismatch { rank, .. }
            | Self::WrongGeneration { rank, .. }
            | Self::Protocol { rank, .. }
            | Self::WrongSecret { rank, .. }
            | Self::Rejected { rank, .. } => Some(*rank),
            _ => None,
        }
    }
}
