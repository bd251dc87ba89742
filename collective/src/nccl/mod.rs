//! GPU communication through NCCL, which is loaded at run time.
//!
//! An *exchange* is one NCCL operation. For each launch of a job, a rank has one [`Exchanges`]
//! object. It holds one [`NcclGroup`] for each CPU process group.
//!
//! **Ordering.** The compute thread launches the exchanges of all groups on one stream, after the
//! compute enqueued so far. A [`PendingExchange`] orders later work after the exchange. Every
//! exchange, including a send, blocks the stream until its peers arrive. All ranks must therefore
//! launch all exchanges in the same order.
//!
//! The host does not wait for the GPU. However, NCCL connects lazily, so the first use of each
//! operation blocks until the peers call it too.
//!
//! **Failures.** NCCL does not detect lost ranks. A CPU group abort, an NCCL error or a timeout
//! aborts all of a rank's groups. Their kernels then produce garbage, and so may the peers'
//! kernels. No result is valid until [`Exchanges::confirm`] succeeds.
//!
//! **Sums.** [`NcclGroup::all_reduce`] and [`NcclGroup::reduce_scatter`] add in an order that NCCL
//! chooses. [`NcclGroup::sum`], [`NcclGroup::reduce_lanes`] and [`NcclGroup::scatter_lanes`] are
//! bit-identical to the CPU groups, except for NaN payloads.

mod comm;
mod connect;
mod exchanges;
mod ffi;
mod gpu_schedule;
mod group;
mod kernels;
mod library;
mod ordered;
mod progress;
mod scatter;
mod version;

pub use exchanges::Exchanges;
pub use gpu_schedule::DEFAULT_PIECE_LEN;
pub use group::{NcclGroup, PendingExchange};
pub use kernels::{BF16_SOURCE, PACK_SOURCE, SOURCE};
pub use library::{LIBRARY_ENV_VAR, Nccl};
pub use version::NcclVersion;
