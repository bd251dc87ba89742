//! The names by which a serving program's engine is configured.

/// The module that runs a language model with vLLM or `transformers`.
pub const ENGINE_MODULE: &str = "serving.hub.engine";
/// Requires vLLM if it is `vllm`.
pub const ENGINE_VARIABLE: &str = "COHORT_ENGINE";
/// The exact number of GPUs across which vLLM must shard the model.
pub const TENSOR_PARALLEL_VARIABLE: &str = "COHORT_TENSOR_PARALLEL";
/// The context length, in tokens.
pub const MAX_MODEL_LEN_VARIABLE: &str = "COHORT_MAX_MODEL_LEN";
/// The type in which the engine loads the weights, such as `f16`.
pub const WEIGHTS_VARIABLE: &str = "COHORT_WEIGHTS";
/// Marks a program whose model is stored in Cohort's format, and must be converted first.
pub const CONVERT_VARIABLE: &str = "COHORT_CONVERT_MODEL";
/// The variables that choose and size the engine.
pub const ENGINE_VARIABLES: [&str; 4] =
    [ENGINE_VARIABLE, TENSOR_PARALLEL_VARIABLE, MAX_MODEL_LEN_VARIABLE, CONVERT_VARIABLE];
/// DJL's and TGI's names for the number of GPUs. They never select the engine.
pub const GPU_COUNT_VARIABLES: [&str; 4] =
    ["OPTION_TENSOR_PARALLEL_DEGREE", "TENSOR_PARALLEL_DEGREE", "SM_NUM_GPUS", "NUM_SHARD"];
