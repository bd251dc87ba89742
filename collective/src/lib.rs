//! Process groups: the communication between the ranks of a job.
//!
//! [`Communicator`] is the interface, [`ProcessGroup`] implements it over shared memory and TCP.
//! Sums follow a fixed binary tree ([`LaneTree`]), so their bits depend on the data and never on
//! timing; sums over lanes do not depend on the number of ranks either. If ranks make different
//! calls, each of them gets an error instead of a hang. If a peer dies, the others get an error at
//! once that names it. An [`AbortHandle`] ends all blocked calls. A collective has no timeout,
//! because a slow rank is not a dead one.

#![deny(unsafe_code)]

mod abort;
mod buffer;
mod call;
mod carrier;
mod checks;
mod communicator;
mod error;
mod flight;
mod group;
mod hosts;
mod meter;
mod mixed;
pub mod nccl;
mod queue;
mod shared;
mod spin;
mod sums;
mod tcp;
#[cfg(test)]
mod tests;

pub use abort::AbortHandle;
pub use buffer::{Buffer, BufferMut, ElementType};
pub use call::{Call, CallSite, Operation, ReduceOp};
pub use carrier::this_host;
pub use communicator::{Communicator, Group, GroupOptions, Partial, Transport};
pub use error::CollectiveError;
pub use flight::FlightRecorder;
pub use group::ProcessGroup;
pub use queue::{Queue, Turn, Work};
pub use sums::chunk::{CHUNK_ALIGNMENT, chunk_range};
pub use sums::lane_fold::LaneFold;
pub use sums::lane_tree::{LaneTree, Subtree};
pub use tcp::listener::Listener;
pub use tcp::tcp_options::TcpOptions;
pub use tcp::tls::TlsMaterial;
