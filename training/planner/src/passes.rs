//! Decides how a rank's microbatches share their passes through the model.
//!
//! In a *sweep*, the microbatches of several lanes pass through each block before the next. A
//! block's gradient is then complete, and can be sent, while the earlier blocks still compute.
//! Within a sweep, a CPU also *stacks* lanes into one tensor, so that they share each operation.
//!
//! Both need the activations of several microbatches at once, so the plan depends on memory. It
//! changes neither the result nor the exchanges, so each rank may decide on its own.

use crate::rounds::{ALLOWANCE_BYTES, LaneRounds};

const VALUE_BYTES: f64 = size_of::<f32>() as f64;
/// Where memory is bounded, activations are assumed to take this multiple of their estimate, which
/// leaves out dropout's masks and the allocator's overhead.
const ACTIVATION_MARGIN: f64 = 1.25;

/// How a rank runs the microbatches of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PassPlan {
    /// The most lanes in a sweep, or `None` if each microbatch makes its own pass.
    pub lanes_per_sweep: Option<usize>,
    /// The most lanes in a stack, which is a power of two.
    pub lanes_per_stack: usize,
}

/// The sizes that decide a rank's [`PassPlan`]. Memory is counted in values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PassSizes {
    /// The rank's number of lanes.
    pub lanes: usize,
    /// Microbatches per lane.
    pub microbatches_per_lane: usize,
    /// The gradient of the whole model.
    pub gradient: f64,
    /// The gradient of the largest block.
    pub block_gradient: f64,
    /// The activations and tied gradients that a microbatch keeps until its backward pass ends.
    pub saved: f64,
    /// The temporary tensors of a microbatch while one block runs.
    pub workspace: f64,
}

/// The memory in which a rank computes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PassMemory {
    /// Main memory, without a limit.
    Unlimited,
    /// Main memory with a limit.
    Limited {
        /// The job's `resources.memory`.
        limit_bytes: u64,
        /// The rank's memory use before its first step.
        used_bytes: u64,
    },
    /// A GPU's memory.
    Gpu,
}

impl PassMemory {
    /// A limit that leaves no memory to spare.
    pub const TIGHT: Self = Self::Limited { limit_bytes: 0, used_bytes: 0 };
}

impl PassPlan {
    /// Runs one microbatch after another.
    pub const SEPARATE: Self = Self { lanes_per_sweep: None, lanes_per_stack: 1 };

    /// Makes a sweep of each of ZeRO's blockwise rounds, and stacks nothing.
    pub fn from_rounds(rounds: LaneRounds) -> Self {
        let lanes_per_sweep = rounds.is_blockwise.then_some(rounds.lanes_per_round);
        Self { lanes_per_sweep, ..Self::SEPARATE }
    }
}

impl PassSizes {
    /// Plans the passes of a rank that sums whole gradients.
    pub fn plan(&self, memory: PassMemory) -> PassPlan {
        let allowance = self.allowance_bytes(memory);
        let is_useful = |lanes: usize| lanes * self.microbatches_per_lane > 1;

        // A power of two is one subtree of the summation tree, so its sum is a single buffer.
        let mut candidates = [self.lanes].into_iter().chain(powers_of_two_up_to(self.lanes));
        match candidates
            .find(|&lanes| is_useful(lanes) && self.sweep_bytes(lanes, memory) <= allowance)
        {
            Some(lanes) => self.with_stacks(lanes, self.sweep_bytes(lanes, memory), memory),
            None => PassPlan::SEPARATE,
        }
    }

    /// Plans the passes of a rank whose sweeps are ZeRO's `rounds`, which take `round_bytes` more
    /// than separate passes.
    pub(crate) fn plan_rounds(
        &self,
        rounds: LaneRounds,
        round_bytes: f64,
        memory: PassMemory,
    ) -> PassPlan {
        if rounds.is_blockwise {
            self.with_stacks(rounds.lanes_per_round, round_bytes, memory)
        } else {
            PassPlan::SEPARATE
        }
    }

    fn with_stacks(&self, lanes: usize, sweep_bytes: f64, memory: PassMemory) -> PassPlan {
        // cuBLAS may round differently for another number of rows. A lane with several microbatches
        // has asked for small tensors.
        let can_stack = memory != PassMemory::Gpu && self.microbatches_per_lane == 1;
        // Larger stacks would not be faster, because their tensors leave the CPU's caches.
        let spare_bytes = (self.allowance_bytes(memory) - sweep_bytes).min(ALLOWANCE_BYTES);
        let fits = |lanes: usize| (lanes - 1) as f64 * self.workspace * VALUE_BYTES <= spare_bytes;

        let lanes_per_stack = powers_of_two_up_to(lanes).find(|&lanes| can_stack && fits(lanes));
        PassPlan { lanes_per_sweep: Some(lanes), lanes_per_stack: lanes_per_stack.unwrap_or(1) }
    }

    /// Returns how much more memory than separate passes the plan may take.
    fn allowance_bytes(&self, memory: PassMemory) -> f64 {
        match memory {
            PassMemory::Unlimited => ALLOWANCE_BYTES,
            PassMemory::Gpu => 0.0,
            PassMemory::Limited { limit_bytes, used_bytes } => {
                let gradients = f64::from(self.lanes.ilog2() + 2) * self.gradient;
                let step_bytes = VALUE_BYTES * (gradients + self.saved + self.workspace);
                // The factor leaves room for what is not counted here, such as checkpoints.
                (limit_bytes as f64 - 2.0 * (used_bytes as f64 + step_bytes)).max(0.0)
            }
        }
    }

    /// Returns how much more memory sweeps of `lanes` take than separate passes. This is negative
    /// if they take less.
    fn sweep_bytes(&self, lanes: usize, memory: PassMemory) -> f64 {
        let margin = if memory == PassMemory::Unlimited { 1.0 } else { ACTIVATION_MARGIN };
        let more_microbatches = (lanes * self.microbatches_per_lane - 1) as f64;
        let block_sums = lanes.ilog2() + u32::from(self.microbatches_per_lane > 1);
        let added =
            margin * more_microbatches * self.saved + f64::from(block_sums) * self.block_gradient;

        // One whole gradient per level of the summation tree waits for later passes.
        let freed_levels = self.lanes.ilog2() - self.lanes.div_ceil(lanes).ilog2();
        VALUE_BYTES * (added - f64::from(freed_levels) * self.gradient)
    }
}

/// Returns the powers of two that do not exceed `limit`, largest first.
pub(crate) fn powers_of_two_up_to(limit: usize) -> impl Iterator<Item = usize> {
    (0..=limit.ilog2()).rev().map(|exponent| 1 << exponent)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const VALUES_PER_MIB: f64 = MIB as f64 / VALUE_BYTES;

    /// Four lanes of a model with 40 MiB of weights.
    fn sizes(saved_mib: f64) -> PassSizes {
        PassSizes {
            lanes: 4,
            microbatches_per_lane: 1,
            gradient: 40.0 * VALUES_PER_MIB,
            block_gradient: 5.0 * VALUES_PER_MIB,
            saved: saved_mib * VALUES_PER_MIB,
            workspace: saved_mib / 10.0 * VALUES_PER_MIB,
        }
    }

    fn sweep_and_stack(sizes: PassSizes, memory: PassMemory) -> (Option<usize>, usize) {
        let plan = sizes.plan(memory);
        (plan.lanes_per_sweep, plan.lanes_per_stack)
    }

    #[test]
    fn sweeps_and_stacks_shrink_as_activations_grow() {
        let plans = [30.0, 42.0, 80.0, 95.0, 200.0]
            .map(|mib| sweep_and_stack(sizes(mib), PassMemory::Unlimited));
        assert_eq!(plans, [(Some(4), 4), (Some(4), 2), (Some(2), 2), (Some(2), 1), (None, 1)]);
    }

    #[test]
    fn a_tight_limit_or_a_gpu_spends_only_what_the_sweep_frees() {
        let tight = PassMemory::Limited { limit_bytes: 600 * MIB, used_bytes: 250 * MIB };
        assert_eq!(sweep_and_stack(sizes(10.0), tight), (Some(4), 4));
        assert_eq!(sweep_and_stack(sizes(10.0), PassMemory::Gpu), (Some(4), 1));
        for memory in [tight, PassMemory::Gpu] {
            assert_eq!(sizes(25.0).plan(memory).lanes_per_sweep, Some(2));
            assert_eq!(sizes(30.0).plan(memory), PassPlan::SEPARATE);
        }
    }

    #[test]
    fn a_generous_limit_allows_longer_sweeps() {
        let generous = PassMemory::Limited { limit_bytes: 4096 * MIB, used_bytes: 250 * MIB };
        assert_eq!(sweep_and_stack(sizes(200.0), generous), (Some(4), 4));
    }

    #[test]
    fn single_microbatches_and_split_lanes_are_not_stacked() {
        let one_lane = PassSizes { lanes: 1, ..sizes(1.0) };
        assert_eq!(one_lane.plan(PassMemory::Unlimited), PassPlan::SEPARATE);

        let split_lanes = PassSizes { microbatches_per_lane: 2, ..sizes(1.0) };
        assert_eq!(sweep_and_stack(split_lanes, PassMemory::Unlimited), (Some(4), 1));
    }
}
