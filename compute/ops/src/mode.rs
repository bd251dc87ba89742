//! The mode of a forward pass, and the key that seeds its random numbers.

/// Seeds the random numbers of one forward pass. The key omits the rank, so that the numbers do not
/// depend on which rank runs the microbatch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StepKey {
    /// The job's seed.
    pub seed: u64,
    /// The optimiser step.
    pub step: u64,
    /// The microbatch's index within the step, counted across the whole global batch.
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
