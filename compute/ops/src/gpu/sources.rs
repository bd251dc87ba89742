//! The list of the files of kernels.

use super::{
    attention, convolution, cross_entropy, dropout, embedding, flat, group_norm, linear, norm,
    optimizer, pooling, rotary, sums,
};

/// All files of kernels.
pub const SOURCES: &[&cuda::Source] = &[
    &flat::SOURCE,
    &cross_entropy::SOURCE,
    &optimizer::SOURCE,
    &convolution::SOURCE,
    &group_norm::SOURCE,
    &pooling::SOURCE,
    &linear::SOURCE,
    &sums::SOURCE,
    &norm::SOURCE,
    &attention::SOURCE,
    &rotary::SOURCE,
    &embedding::SOURCE,
    &dropout::SOURCE,
];
