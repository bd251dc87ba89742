//! Decides how many lanes a rank sums before ZeRO exchanges their gradients.
//!
//! A lane is a fixed slice of the global batch. A *round* is a set of lanes that share one gradient
//! exchange. With `zero` 2 or 3, a rank cannot keep whole gradients until a round ends. The round's
//! microbatches therefore pass through the model together, block by block, and their activations
//! must all fit in memory.
//!
//! The ranks of a job must reach the same decision, even if they run different releases. The rule
//! is thus part of their protocol, and does not use the estimates in `memory.rs`, which may change.
//! It never affects the result of training.

use std::ops::Range;

use algorithms::TransformerSizes;
use api::job::Recompute;

use crate::formulas::amount_if;
use crate::passes::{PassMemory, PassPlan, PassSizes, powers_of_two_up_to};

/// The memory that a job without a memory limit may spend to send fewer bytes. This is less than an
/// idle rank takes.
pub(crate) const ALLOWANCE_BYTES: f64 = 64.0 * 1024.0 * 1024.0;

/// The number of shards in a rank's state: the weights, their gradient and two moments.
const SHARDS_IN_STATE: f64 = 4.0;

/// How a rank's lanes are divided into rounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaneRounds {
    /// A rank's number of lanes in each round. The last round may have fewer.
    pub lanes_per_round: usize,
    /// Whether all microbatches of a round pass through one block before the next.
    pub is_blockwise: bool,
}

impl LaneRounds {
    /// Computes one microbatch at a time, and exchanges the gradients of every lane.
    pub const SINGLE_LANES: Self = Self { lanes_per_round: 1, is_blockwise: false };

    /// Returns the lanes that each of a replica's `shards` ranks computes in a round.
    pub fn lanes_by_shard(
        &self,
        replica_lanes: Range<u32>,
        shards: u32,
        round: u32,
    ) -> Vec<Range<u32>> {
        let full_round = shards * self.lanes_per_round as u32;
        let start = replica_lanes.end.min(replica_lanes.start + round * full_round);
        let count = full_round.min(replica_lanes.end - start);

        let first_lane = |shard: u32| start + count / shards * shard + shard.min(count % shards);
        (0..shards).map(|shard| first_lane(shard)..first_lane(shard + 1)).collect()
    }
}

/// The properties of a training step that determine its rounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardedStep {
    /// The model's dimensions.
    pub sizes: TransformerSizes,
    /// The ZeRO stage.
    pub zero: u8,
    /// The number of ranks across which ZeRO shards the state.
    pub shards: usize,
    /// The tensor-parallel size.
    pub tensor: usize,
    /// The number of pipeline stages.
    pub pipeline: usize,
    /// The activation recomputation policy.
    pub recompute: Recompute,
    /// The lane count of the busiest rank.
    pub lanes_per_rank: usize,
    /// Microbatches per lane.
    pub microbatches_per_lane: usize,
    /// Samples per microbatch.
    pub microbatch_size: usize,
    /// Whether the job sets `resources.memory`.
    pub has_memory_limit: bool,
}

impl ShardedStep {
    /// Returns the largest rounds that free about as much memory as they take.
    pub fn rounds(&self) -> LaneRounds {
        let all_lanes = self.lanes_per_rank.max(1);
        if self.zero < 2 || self.shards == 1 {
            return LaneRounds { lanes_per_round: all_lanes, is_blockwise: false };
        }
        // A pipeline needs its microbatches to be in different blocks.
        if self.pipeline > 1 {
            return LaneRounds::SINGLE_LANES;
        }

        let allowance = if self.has_memory_limit { 0.0 } else { ALLOWANCE_BYTES };
        let fits = |lanes: usize| self.round_bytes(lanes) <= allowance;

        // A power of two is one subtree of the summation tree, so it is sent as one buffer.
        let mut candidates = [all_lanes].into_iter().chain(powers_of_two_up_to(all_lanes));
        match candidates.find(|&lanes| lanes * self.microbatches_per_lane > 1 && fits(lanes)) {
            Some(lanes_per_round) => LaneRounds { lanes_per_round, is_blockwise: true },
            None => LaneRounds::SINGLE_LANES,
        }
    }

    /// Plans the passes of a rank that has the whole model. Unlike the rounds, they are no part of
    /// the protocol, but the private helpers that both use are.
    pub fn passes(&self, memory: PassMemory) -> PassPlan {
        let (layer, embedding) = self.trained_values();
        let is_recomputed = self.recompute != Recompute::None;
        let tokens = (self.microbatch_size * self.sizes.sequence_length) as f64;
        // The backward pass holds the gradients of a layer's widest tensor and of its input.
        let gradients = self.sizes.mlp_width as f64 + 2.0 * self.sizes.width as f64;

        let sizes = PassSizes {
            lanes: self.lanes_per_rank.max(1),
            microbatches_per_lane: self.microbatches_per_lane,
            gradient: self.gradient_values(),
            block_gradient: layer.max(embedding),
            saved: self.activation_values() + self.tied_gradient_values(),
            workspace: tokens * (gradients + amount_if(is_recomputed, self.layer_features())),
        };
        if self.zero < 2 || self.shards == 1 {
            return sizes.plan(memory);
        }

        let rounds = self.rounds();
        sizes.plan_rounds(rounds, self.round_bytes(rounds.lanes_per_round), memory)
    }

    /// Returns how much more memory rounds of `lanes` take than separate passes.
    fn round_bytes(&self, lanes: usize) -> f64 {
        (self.added_values(lanes) - self.freed_values(lanes)) * size_of::<f32>() as f64
    }

    /// Returns the size of the head's gradient for tied embeddings, which waits until its
    /// microbatch reaches block 0.
    fn tied_gradient_values(&self) -> f64 {
        let (_, embedding) = self.trained_values();
        amount_if(self.sizes.has_tied_embeddings, embedding)
    }

    fn gradient_values(&self) -> f64 {
        let (layer, embedding) = self.trained_values();
        let head = if self.sizes.has_tied_embeddings { 0.0 } else { embedding };
        self.sizes.layers as f64 * layer + embedding + head
    }

    /// Returns how many more values a rank holds if `lanes` go block by block.
    fn added_values(&self, lanes: usize) -> f64 {
        let (layer, embedding) = self.trained_values();
        let more_microbatches = (lanes * self.microbatches_per_lane - 1) as f64;

        let partial_sums = lanes.ilog2() + u32::from(self.microbatches_per_lane > 1);
        // Each further subtree is in two exchanges in flight, and in one that is being prepared.
        let send_buffers = 3 * (lanes.count_ones() - 1);

        more_microbatches * (self.activation_values() + self.tied_gradient_values())
            + f64::from(partial_sums + send_buffers) * layer.max(embedding)
    }

    /// Returns how many values a rank no longer holds if `lanes` go block by block.
    fn freed_values(&self, lanes: usize) -> f64 {
        let gradient = self.gradient_values();
        let shard = gradient / self.shards as f64;

        // One shard per level of the summation tree waits for later rounds.
        let all_lanes = self.lanes_per_rank.max(1);
        let freed_levels = all_lanes.ilog2() - all_lanes.div_ceil(lanes).ilog2();
        // Microbatches that run one after another accumulate their lane's whole gradient.
        let lane_gradient = if self.microbatches_per_lane > 1 { gradient - shard } else { 0.0 };
        // Rounds of one lane already free that gradient, which may exceed a device's memory. Limit
        // what larger rounds spend of it, so that more ranks need less memory each.
        let spendable =
            if lanes > 1 { lane_gradient.min(SHARDS_IN_STATE * shard) } else { lane_gradient };
        f64::from(freed_levels) * shard + spendable
    }

    /// Returns a tensor-parallel rank's trained values in one layer, and in the token embeddings.
    fn trained_values(&self) -> (f64, f64) {
        let tensor = self.tensor as f64;
        if self.sizes.adapter_params_per_layer > 0 {
            return (self.sizes.adapter_params_per_layer as f64 / tensor, 0.0);
        }

        let width = self.sizes.width as f64;
        let layer = width * (self.attention_features() + self.mlp_features());
        (layer / tensor, width * self.sizes.vocabulary as f64 / tensor)
    }

    /// Returns a generous count of the values that a microbatch saves for its backward pass.
    fn activation_values(&self) -> f64 {
        let sizes = &self.sizes;
        let width = sizes.width as f64;
        let whole_layer = self.layer_features();

        let saved = |block| if self.recompute.includes(block) { width } else { whole_layer };
        let layers: f64 = (1..=sizes.layers).map(saved).sum();
        // The head's input and the gradient between two blocks take one width each.
        self.microbatch_size as f64 * sizes.sequence_length as f64 * (layers + 2.0 * width)
    }

    /// Returns the total width of what a layer saves, unless it is recomputed.
    fn layer_features(&self) -> f64 {
        let sizes = &self.sizes;
        let attention = self.attention_features() * if sizes.has_qk_norm { 2.0 } else { 1.0 };
        let features =
            4.0 * sizes.width as f64 + attention + self.mlp_features() / self.tensor as f64;
        // Adapters with dropout save copies of their inputs.
        features * if sizes.adapter_params_per_layer > 0 { 2.0 } else { 1.0 }
    }

    /// Returns the total width of the queries, keys, values and attention output.
    fn attention_features(&self) -> f64 {
        (2 * self.sizes.head_size * (self.sizes.heads + self.sizes.key_value_heads)) as f64
    }

    /// Returns the total width of the MLP's values before and after its activation.
    fn mlp_features(&self) -> f64 {
        self.sizes.mlp_width as f64 * if self.sizes.has_gated_mlp { 3.0 } else { 2.0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The GPT of the benchmarks, with 8 lanes on two ranks.
    const STEP: ShardedStep = ShardedStep {
        sizes: TransformerSizes {
            layers: 6,
            width: 384,
            heads: 6,
            key_value_heads: 6,
            head_size: 64,
            has_qk_norm: false,
            mlp_width: 1536,
            has_gated_mlp: false,
            vocabulary: 256,
            has_tied_embeddings: false,
            sequence_length: 128,
            adapter_params_per_layer: 0,
            frozen_format: None,
        },
        zero: 3,
        shards: 2,
        tensor: 1,
        pipeline: 1,
        recompute: Recompute::None,
        lanes_per_rank: 4,
        microbatches_per_lane: 1,
        microbatch_size: 1,
        has_memory_limit: false,
    };

    #[test]
    fn rounds_shrink_as_activations_grow() {
        let lanes =
            |microbatch_size| ShardedStep { microbatch_size, ..STEP }.rounds().lanes_per_round;
        assert_eq!([1, 2, 8].map(lanes), [4, 2, 1]);
        assert_eq!(ShardedStep { pipeline: 2, ..STEP }.rounds(), LaneRounds::SINGLE_LANES);
    }

    #[test]
    fn a_job_with_a_memory_limit_spends_only_what_it_frees() {
        let limited = ShardedStep { has_memory_limit: true, ..STEP };
        assert_eq!(limited.rounds(), LaneRounds::SINGLE_LANES);

        let recomputing = ShardedStep { recompute: Recompute::Full, ..limited };
        assert_eq!(recomputing.rounds().lanes_per_round, 4);

        let one_lane = ShardedStep { lanes_per_rank: 1, microbatches_per_lane: 4, ..recomputing };
        assert!(one_lane.rounds().is_blockwise);
    }

    #[test]
    fn many_shards_do_not_spend_a_whole_gradient_on_activations() {
        let step = ShardedStep {
            microbatches_per_lane: 2,
            recompute: Recompute::Full,
            has_memory_limit: true,
            ..STEP
        };
        assert_eq!(step.rounds().lanes_per_round, 4);

        let rounds = ShardedStep { shards: 64, ..step }.rounds();
        assert_eq!(rounds, LaneRounds { lanes_per_round: 1, is_blockwise: true });
    }

    #[test]
    fn the_benchmarks_gpt_stacks_all_lanes() {
        for (lanes_per_rank, microbatch_size) in [(4, 2), (8, 1)] {
            let step = ShardedStep { zero: 0, shards: 1, lanes_per_rank, microbatch_size, ..STEP };
            let expected =
                PassPlan { lanes_per_sweep: Some(lanes_per_rank), lanes_per_stack: lanes_per_rank };
            assert_eq!(step.passes(PassMemory::Unlimited), expected);
        }
    }

    #[test]
    fn the_last_round_spreads_the_remaining_lanes() {
        let rounds = LaneRounds { lanes_per_round: 2, is_blockwise: true };
        assert_eq!(rounds.lanes_by_shard(8..16, 3, 0), [8..10, 10..12, 12..14]);
        assert_eq!(rounds.lanes_by_shard(8..16, 3, 1), [14..15, 15..16, 16..16]);
    }
}
