//! The transport between hosts: connections, frames, and the calls over them.

pub(crate) mod bruck;
pub(crate) mod connect;
pub(crate) mod direct;
pub(crate) mod exchange;
pub(crate) mod frame;
pub(crate) mod handshake;
pub(crate) mod inbox;
pub(crate) mod link;
pub(crate) mod listener;
pub(crate) mod payload;
pub(crate) mod peers;
pub(crate) mod pipeline;
pub(crate) mod reduce;
pub(crate) mod schedule;
pub(crate) mod socket_options;
pub(crate) mod sparse;
pub(crate) mod sparse_links;
pub(crate) mod stripes;
pub(crate) mod tcp_options;
pub(crate) mod tls;
pub(crate) mod transfers;
pub(crate) mod validation;
pub(crate) mod wire;
