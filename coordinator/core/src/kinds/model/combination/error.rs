//! The errors of combining models.

use api::ids::{ModelIdError, Name};

use super::MAX_CONTAINERS;

/// Models cannot be combined into one multi-container model.
#[derive(Debug, thiserror::Error)]
pub enum CombinationError {
    /// There are too few or too many models.
    #[error("found {count} models, expected at least 2 and at most {MAX_CONTAINERS}")]
    ModelCount {
        /// The number of models.
        count: usize,
    },
    /// A container's name is malformed.
    #[error("{entry}: {source}")]
    InvalidName {
        /// The entry that names the container, quoted.
        entry: String,
        /// The error in the name.
        source: ModelIdError,
    },
    /// Two containers have the same name.
    #[error("two containers have the name `{name}`: give one its own name, as in second={model}")]
    DuplicateName {
        /// The shared name.
        name: Name,
        /// The second container's model.
        model: String,
    },
    /// A model cannot run as a container.
    #[error("model `{id}` cannot be a container: {reason}")]
    UnsupportedModel {
        /// The model's ID.
        id: String,
        /// The property that rules the model out.
        reason: &'static str,
    },
}

api::error_into_message!(CombinationError);
