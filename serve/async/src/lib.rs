//! The queues of asynchronous endpoints. They are in the store; nothing about a request enters Raft.
//!
//! Any coordinator stores a request before it acknowledges it (`routes.rs`). The leader tells a replica which request to take
//! (`dispatch.rs`), and the replica moves the payloads itself. A request may be computed several times, but only one outcome
//! counts (`stored.rs`). The leader then calls the webhooks (`notices.rs`).

#![forbid(unsafe_code)]

mod backlog;
mod cluster;
mod dispatch;
pub mod header;
mod intake;
mod news;
mod notices;
mod payload;
mod routes;
mod stored;
mod term;
mod ticket;

pub use cluster::{Cluster, Endpoint, Figures, Known, Leader, Subscriber, Variant, filled};
pub use dispatch::{MEASURE, ORDER_PATH, Order};
pub use intake::Region;
pub use news::News;
pub use payload::{PAYLOAD_BYTES_MAX, Unsaved};
pub use routes::{Accepted, Listed, Waiting, routes};
pub use stored::{Queue, Storage};
pub use term::lead;
pub use ticket::{Id, Input, Outcome, Payload, Ticket};
