//! The errors of checking pipeline definitions.

use super::{MAX_PIPELINE_BYTES, MAX_STEPS, unknown_name_error};

/// A pipeline's definition or parameter values are invalid.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum PipelineError {
    /// There are more steps than allowed.
    #[error("it has {count} steps, expected at most {MAX_STEPS}")]
    TooManySteps {
        /// The number of steps.
        count: usize,
    },
    /// The definition exceeds the size limit.
    #[error("it has {bytes} bytes as JSON, expected at most {MAX_PIPELINE_BYTES}")]
    TooLarge {
        /// The definition's size as JSON.
        bytes: usize,
    },
    /// The limit of parallel steps is zero.
    #[error("the parallel step limit is 0, expected at least 1")]
    ZeroParallelism,
    /// A step is invalid.
    #[error("step `{name}`: {problem}")]
    InvalidStep {
        /// The step's name.
        name: String,
        /// A description of the mistake.
        problem: String,
    },
    /// A name is empty, too long or has illegal characters.
    #[error("{role} {name}: expected a name of 1 to {max_bytes} letters, digits, `-` and `_`")]
    InvalidName {
        /// The role of the name: step, parameter or output.
        role: &'static str,
        /// The name, quoted.
        name: String,
        /// The length limit.
        max_bytes: usize,
    },
    /// A name is declared twice.
    #[error("{role} `{name}` is defined twice: rename one")]
    DuplicateName {
        /// The role of the name: step, parameter or output.
        role: &'static str,
        /// The repeated name.
        name: String,
    },
    /// A value is given for a name that is not declared.
    #[error("{}", unknown_name_error(role, name, &Vec::from_iter(declared.iter().map(String::as_str))))]
    UndeclaredName {
        /// The role of the name: step, parameter or output.
        role: &'static str,
        /// The given name.
        name: String,
        /// The declared names.
        declared: Vec<String>,
    },
    /// A parameter or output has neither a value nor a default.
    #[error("{role} `{name}` needs a value: expected {expected}")]
    MissingValue {
        /// The role of the name: step, parameter or output.
        role: &'static str,
        /// The name of the parameter or output.
        name: String,
        /// A description of the declared type.
        expected: &'static str,
    },
    /// A value, default or choice does not fit its declaration.
    #[error("{role} `{name}`: {problem}")]
    InvalidValue {
        /// The role of the name: step, parameter or output.
        role: &'static str,
        /// The name of the parameter or output.
        name: String,
        /// A description of the mistake.
        problem: String,
    },
    /// Steps depend on each other in a cycle.
    #[error("its steps form a cycle: `{step}` waits for {}", dependencies.join(", which waits for "))]
    Cycle {
        /// A step in the cycle.
        step: String,
        /// The quoted names of the steps that lead back to it.
        dependencies: Vec<String>,
    },
}

api::error_into_message!(PipelineError);
