//! The errors of a group. They name the first cause: which rank, at which address, in which call.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api_job::{Generation, Rank};

use crate::call::CallSite;

pub(crate) type Outcome<R> = Result<R, CollectiveError>;

/// A group that could not be formed, or a call that failed.
///
/// `Clone`, because a group that failed returns the same error from every later call.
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
        /// Who.
        rank: Rank,
        /// Where it was.
        address: SocketAddr,
        /// This rank's call.
        during: CallSite,
        /// The error of the connection.
        cause: String,
    },
    /// A peer left the group while it was still needed.
    #[error("{rank} at `{address}` left the group, but `{during}` of this rank needs it")]
    PeerLeft {
        /// Who.
        rank: Rank,
        /// Where it was.
        address: SocketAddr,
        /// This rank's call.
        during: CallSite,
    },
    /// A peer failed first and sent the reason.
    #[error("{rank} at `{address}` failed: {message}")]
    PeerFailed {
        /// Who.
        rank: Rank,
        /// Where it is.
        address: SocketAddr,
        /// The rank that caused the failure, if not this peer.
        culprit: Option<Rank>,
        /// Its error.
        message: String,
    },
    /// Two ranks made different calls, or wait for each other in calls that do not match.
    #[error(
        "{own} called `{ours}` but {rank} at `{address}` called `{theirs}`: all ranks must make \
         the same calls in the same order, with the same type, length and options"
    )]
    Mismatch {
        /// This rank.
        own: Rank,
        /// The peer.
        rank: Rank,
        /// Where it is.
        address: SocketAddr,
        /// What this rank called.
        ours: CallSite,
        /// What the peer called.
        theirs: CallSite,
    },
    /// A peer belongs to another generation of the gang.
    #[error(
        "{rank} at `{address}` sent a frame of generation {found}, expected {expected}: one of the \
         two ranks is outdated"
    )]
    WrongGeneration {
        /// Who.
        rank: Rank,
        /// Where it is.
        address: SocketAddr,
        /// Its generation.
        found: Generation,
        /// This rank's.
        expected: Generation,
    },
    /// A peer sent something that is not a frame, or a frame that is not allowed there.
    #[error("bad frame from {rank} at `{address}`: {message}")]
    Protocol {
        /// Who.
        rank: Rank,
        /// Where it is.
        address: SocketAddr,
        /// What was found, what was expected.
        message: String,
    },
    /// The arguments of a call do not fit each other.
    #[error("`{call}` is not a valid call: {message}")]
    InvalidCall {
        /// The call.
        call: String,
        /// What was found, what was expected.
        message: String,
    },
    /// The options of a group do not fit each other.
    #[error("the options of group `{group}` are not valid: {message}")]
    InvalidOptions {
        /// The group.
        group: String,
        /// What was found, what was expected.
        message: String,
    },
    /// A peer does not know the secret of the generation.
    #[error(
        "{rank} at `{address}` does not know the secret of this generation: it belongs to another \
         job or to an old generation"
    )]
    WrongSecret {
        /// Who was expected.
        rank: Rank,
        /// Where it was expected.
        address: SocketAddr,
    },
    /// A peer refused this rank, or is not a rank.
    #[error("cannot join {rank} at `{address}`: {reason}")]
    Refused {
        /// Who was expected.
        rank: Rank,
        /// Where it was expected.
        address: SocketAddr,
        /// Why it refused, or what is wrong with its answer.
        reason: String,
    },
    /// Not all peers connected in time.
    #[error("the group did not form within {waited:?}: missing {missing}")]
    ConnectTimeout {
        /// How long this rank waited.
        waited: Duration,
        /// Which peers at which addresses, and what is known about each.
        missing: String,
    },
    /// The operating system refused a socket.
    #[error("cannot {doing}: {source}")]
    Socket {
        /// What was tried.
        doing: String,
        /// Why not.
        source: Arc<io::Error>,
    },
    /// This machine does not have a library, or a function of it.
    #[error("`{what}` is not available: {message}")]
    Unavailable {
        /// Which.
        what: String,
        /// What was tried, and what to do.
        message: String,
    },
    /// NCCL refused a call, or reported that the group is broken.
    #[error("{call} failed with NCCL error {code}: {message}")]
    Nccl {
        /// The function of NCCL, and the group.
        call: String,
        /// The `ncclResult_t`.
        code: i32,
        /// What NCCL says.
        message: String,
    },
    /// An exchange between GPUs, or their connecting, has not ended in time.
    #[error(
        "the GPUs of group `{group}` have waited for each other for {waited:?}: run `cluster check gpu` \
         on their hosts, and set NCCL_DEBUG=INFO for the workers"
    )]
    Stalled {
        /// The group.
        group: String,
        /// The deadline.
        waited: Duration,
    },
    /// The GPU has failed.
    #[error(transparent)]
    Gpu(#[from] cuda::Error),
}

impl CollectiveError {
    /// An error of the operating system.
    pub(crate) fn socket(doing: impl Into<String>, source: impl Into<io::Error>) -> Self {
        Self::Socket { doing: doing.into(), source: Arc::new(source.into()) }
    }

    /// Something that this machine does not have.
    pub(crate) fn unavailable(what: impl Into<String>, message: impl Into<String>) -> Self {
        Self::Unavailable { what: what.into(), message: message.into() }
    }

    /// The peer that caused it, as far as this rank knows.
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
            | Self::Refused { rank, .. } => Some(*rank),
            _ => None,
        }
    }
}
