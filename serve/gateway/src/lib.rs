//! The HTTP gateway of a coordinator: one port for all endpoints of the cluster.
//!
//! It sends a request to one of the endpoint's replicas, on any host, and to another one if the
//! first cannot take it. A [`Directory`] tells it the replicas. The replicas use the same code to
//! accept connections and to read bodies.

#![forbid(unsafe_code)]

mod access;
mod body;
mod breaks;
mod connection;
mod demand;
mod directory;
mod endpoints;
mod forward;
mod front;
mod load;
mod meter;
mod places;
mod pool;
mod prometheus;
mod refusal;
mod relay;
mod request_id;
mod scrape;
mod shadow;
mod spread;
mod tls;
mod tunnel;

pub use access::{MayProbe, PROBE_HEADER, Shown, Trusted, bearer, drop_sessions, unauthorized};
pub use api::protocol::tls::TlsError;
pub use body::{HeldBody, Intake, Unread};
pub use breaks::explain_breaks;
pub use connection::{Certified, ConnectionLimits, Encrypted, WorkerCertificate, serve};
pub use demand::Demands;
pub use directory::{Choice, Completion, Directory, Lookup, Replica, Scaled, Shadow};
pub use forward::{
    CONTAINER_HEADER, ENDPOINT_HEADER, Failure, ReplicaRequestError, ask_replica, drop_hop_headers,
};
pub use front::{AppsPort, Fronts, Gateway, GatewayError, GatewayOptions, is_for_aws};
pub use meter::{Report, TOOK_HEADER};
pub use pool::Pool;
pub use prometheus::{
    Collector, Expose, Exposition, Family, Latencies, Responses, register_worker,
};
pub use refusal::{
    FAULT_HEADER, Fault, OpenAiErrorCode, openai_error, openai_errors, refuse, retry_later,
};
pub use relay::Relay;
pub use request_id::RequestId;
pub use scrape::{MetricsServerError, serve_metrics};
pub use tls::{coordinator_tls, mark_as_own, refuse_workers, replica_tls};
pub use tunnel::Tunnel;
