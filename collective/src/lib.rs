//! Process groups: the communication between the ranks of a job.
//!
//! [`Communicator`] is the interface, and [`ProcessGroup`] implements it over shared memory and
//! TCP.
//!
//! Sums follow a fixed binary tree ([`LaneTree`]), so results never depend on timing. Sums over
//! *lanes*, the fixed slices of the global batch, do not depend on the number of ranks either.
//!
//! Mismatched calls give every rank an error instead of a hang. If a peer dies, the others
//! immediately get an error that names it. An [`AbortHandle`] interrupts all blocked calls.
//! Collectives have no timeout, because a slow rank may still be alive.
//!
//! In a group of more than 16 ranks, a rank connects only to the peers that it uses, and errors
//! spread from rank to rank. The first call that needs a peer fails if that peer's process does not
//! answer within the connect timeout.

#![deny(unsafe_code)]

mod abort;
mod backend;
mod buffer;
mod call;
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
pub use backend::local_host_id;
pub use buffer::{Buffer, BufferMut, ElementType};
pub use call::{CallSignature, NumberedCall, Operation, ReduceOp};
pub use communicator::{Communicator, GroupOptions, PartialSum, Protocol, SubgroupSpec, Transport};
pub use error::CollectiveError;
pub use flight::FlightRecorder;
pub use group::ProcessGroup;
pub use queue::{CollectiveQueue, CommunicatorGuard, WorkHandle};
pub use sums::chunk::{CHUNK_ALIGNMENT, chunk_range};
pub use sums::cpu_scatter::scatter_lanes;
pub use sums::format::SumFormat;
pub use sums::lane_fold::LaneFold;
pub use sums::lane_tree::{LaneTree, Subtree};
pub use sums::traffic;
pub use tcp::listener::Listener;
pub use tcp::tcp_options::TcpOptions;
pub use tcp::tls::TlsMaterial;
