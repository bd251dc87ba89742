//! The HTTP gateway of a coordinator: one port for all endpoints of the cluster.
//!
//! The gateway sends each request to one of the endpoint's replicas, on any host, and retries on
//! another if the first cannot take it. An [`EndpointDirectory`] supplies the replicas. Replicas
//! reuse this crate's code for accepting connections and reading bodies.

#![forbid(unsafe_code)]

mod access;
mod body;
mod connection;
mod connection_slots;
mod demand;
mod directory;
mod endpoints;
mod forward;
mod load;
mod local_peer;
mod meter;
mod pool;
mod prometheus;
mod rejection;
mod relay;
mod request_body;
mod request_id;
mod scrape;
mod server;
mod shadow;
mod stream_errors;
mod tls;
mod traffic_sampler;
mod tunnel;

pub use access::{
    PROBE_HEADER, ProbePermission, ProofResult, TrustedCaller, bearer_token, strip_session_cookies,
    unauthorized,
};
pub use api::protocol::tls::TlsError;
pub use body::{BodyReadError, BodyReader, BufferedBody};
pub use connection::{
    ClusterCertified, ConnectionLimits, EncryptedTransport, WorkerCertificate, serve,
};
pub use demand::DemandTracker;
pub use directory::{
    BodyTransform, EndpointDirectory, Replica, ReplicaLookup, ScalingInfo, ShadowVariant,
    VariantChoice,
};
pub use forward::{
    CONTAINER_HEADER, ENDPOINT_HEADER, ReplicaError, ReplicaRequestError, drop_hop_headers,
    send_to_replica,
};
pub use local_peer::reject_other_users;
pub use meter::{LATENCY_HEADER, MetricsReport};
pub use pool::ConnectionPool;
pub use prometheus::{
    LatencyHistogram, MetricFamily, MetricsCollector, MetricsPage, ResponseMetrics, WriteMetricsFn,
    register_worker,
};
pub use rejection::{
    OpenAiErrorCode, REJECTION_HEADER, RejectionKind, format_openai_errors, openai_error, reject,
    with_retry_after,
};
pub use relay::ReverseProxy;
pub use request_id::RequestId;
pub use scrape::{MetricsServerError, serve_metrics};
pub use server::{AppsPort, Frontends, Gateway, GatewayError, GatewayOptions, is_aws_request};
pub use stream_errors::report_errors_in_trailer;
pub use tls::{coordinator_tls, mark_self_request, reject_workers, replica_tls};
pub use tunnel::CoordinatorTunnel;
