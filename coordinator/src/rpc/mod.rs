//! The gRPC services for clients, workers and other coordinators.

pub(crate) mod authenticator;
mod changes;
pub(crate) mod cluster_service;
pub(crate) mod enrolment;
pub(crate) mod event_stream;
pub(crate) mod forward;
mod hosts;
pub(crate) mod identity;
mod members;
mod metrics;
pub(crate) mod peers;
pub(crate) mod renewal;
pub(crate) mod reply;
pub(crate) mod server;
pub(crate) mod session;
pub(crate) mod session_handle;
pub(crate) mod short_names;
pub(crate) mod status;
pub(crate) mod token;
mod token_workers;
