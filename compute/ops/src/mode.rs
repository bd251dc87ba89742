//! The mode of a forward pass, and the key that seeds its random numbers.

/// Seeds the random numbers of one forward pass. The rank is deliberately not part of the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StepKey {
    /// The job's seed.
    pub seed: u64,
    /// The optimiser step.
    pub step: u64,
    /// The microbatch's index within the step, counted across all data-parallel lanes.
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
