//! The order and the arithmetic of reductions, which are the same for every transport.

pub(crate) mod chunk;
pub(crate) mod combination;
pub(crate) mod combine;
pub(crate) mod element;
pub(crate) mod lane_fold;
pub(crate) mod lane_tree;
