//! The order and the arithmetic of reductions, which are the same for every transport.

pub(crate) mod chunk;
pub(crate) mod combination;
pub(crate) mod combine;
pub(crate) mod cpu_scatter;
pub(crate) mod element;
pub(crate) mod format;
pub(crate) mod lane_fold;
pub(crate) mod lane_tree;
pub(crate) mod scatter;
pub mod traffic;
