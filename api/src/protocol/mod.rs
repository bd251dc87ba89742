//! The messages that processes exchange, and how they connect.

pub mod app;
pub mod capabilities;
pub mod command;
pub mod connect;
pub mod control;
pub mod data_plane;
pub mod environment;
pub mod events;
pub(crate) mod exit_cause;
pub mod filter;
pub mod health;
pub mod invitation;
pub mod members;
pub mod offload;
pub mod query;
pub mod renewal;
pub mod row_error;
pub mod session;
pub mod stored;
pub mod tenant;

pub use api_tls as tls;
