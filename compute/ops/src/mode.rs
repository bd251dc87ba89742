//! What a forward pass is for, and what its random numbers depend on.

/// What the random numbers of one forward pass depend on: never the rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StepKey {
    /// The job's seed.
    pub seed: u64,
    /// The optimiser step.
    pub step: u64,
    /// The microbatch within the step, over all lanes.
    pub microbatch: u64,
}

/// How a forward pass runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Training: dropout is on.
    Train(StepKey),
    /// Validation and serving.
    Evaluate,
}
