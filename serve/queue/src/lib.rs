//! Request queues for asynchronous endpoints. The queues live in the object store; requests never
//! enter Raft.
//!
//! Any coordinator can accept a request, and stores it before acknowledging (`routes.rs`). The
//! leader assigns requests to replicas (`dispatch.rs`), which transfer the payloads themselves. A
//! request may be computed several times, but only one outcome counts (`storage.rs`). The leader
//! then calls the webhooks (`notices.rs`).

#![forbid(unsafe_code)]

mod backlog;
mod cluster;
mod dispatch;
pub mod header;
mod intake;
mod notices;
mod payload;
mod routes;
mod storage;
mod term;
mod ticket;
mod updates;

pub use cluster::{
    BacklogStats, ClusterView, Endpoint, EndpointLookup, LeaderView, Subscriber, Variant,
    with_default_output,
};
pub use dispatch::{DISPATCH_PATH, DispatchOrder, METRICS_INTERVAL};
pub use intake::Region;
pub use payload::{MAX_PAYLOAD_BYTES, SavePayloadError};
pub use routes::{AcceptedResponse, BacklogResponse, PendingRequest, routes};
pub use storage::{Queue, QueueStorage};
pub use term::run_queues;
pub use ticket::{Payload, RequestId, RequestInput, RequestOutcome, Ticket};
pub use updates::QueueUpdate;
