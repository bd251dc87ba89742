//! The error message and the exit code of a failed command.
//!
//! A message says what was found, what was expected and what to do.

use std::fmt;

use api::ExitClass;

/// A failed command.
#[derive(Debug)]
pub struct CliError {
    class: ExitClass,
    message: String,
    hint: Option<String>,
    /// Lets a parent process recognize the cause.
    code: Option<&'static str>,
    is_in_result: bool,
}

/// The result type of every command.
pub type Result<T, E = CliError> = std::result::Result<T, E>;

impl CliError {
    /// Creates an error whose `class` determines the exit code.
    pub fn new(class: ExitClass, message: impl Into<String>) -> Self {
        Self { class, message: message.into(), hint: None, code: None, is_in_result: false }
    }

    /// Creates an error for a mistake in the command line or a file.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(ExitClass::Usage, message)
    }

    /// Creates an error for a failure that the user did not cause.
    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(ExitClass::Internal, message)
    }

    /// Adds a hint about what to do.
    #[must_use]
    pub fn with_hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// If the connection was lost, adds that the work `id` may continue, so that the user does not
    /// submit it twice.
    #[must_use]
    pub fn while_following(self, id: &str) -> Self {
        if self.class != ExitClass::Unavailable || self.hint.is_some() {
            return self;
        }
        self.with_hint(format!("`{id}` may still be running: check that before you start it again"))
    }

    /// Changes the message, for example to say where the mistake is.
    #[must_use]
    pub fn map_message(mut self, change: impl FnOnce(&str) -> String) -> Self {
        self.message = change(&self.message);
        self
    }

    /// Marks an error that the printed result already contains. With --json it is not printed
    /// again, so that the result stays the last line.
    #[must_use]
    pub fn mark_reported_in_result(mut self) -> Self {
        self.is_in_result = true;
        self
    }

    /// Returns whether the printed result already contains the error.
    pub fn is_reported_in_result(&self) -> bool {
        self.is_in_result
    }

    /// Returns the message without the hint.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// Returns the class that determines the exit code.
    pub fn class(&self) -> ExitClass {
        self.class
    }

    /// Returns the error as a JSON document, for `--json`.
    pub fn to_json(&self) -> serde_json::Value {
        let mut document =
            serde_json::json!({ "error": self.message, "class": self.class, "hint": self.hint });
        if let Some(code) = self.code {
            document["code"] = code.into();
        }
        document
    }
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.message)?;
        match &self.hint {
            Some(hint) => write!(f, "\nhint: {hint}"),
            None => Ok(()),
        }
    }
}

/// Converts an error to a [`CliError`] with a context prefix, as in "cannot read `x`: no such
/// file".
pub trait ErrorContext<T> {
    /// Reports the error as a mistake in the command line, a file or a value.
    fn or_usage(self, context: impl fmt::Display) -> Result<T>;

    /// Reports the error as an internal failure.
    fn or_internal(self, context: impl fmt::Display) -> Result<T>;
}

impl<T, E: fmt::Display> ErrorContext<T> for std::result::Result<T, E> {
    fn or_usage(self, context: impl fmt::Display) -> Result<T> {
        self.map_err(|error| CliError::usage(format!("{context}: {error}")))
    }

    fn or_internal(self, context: impl fmt::Display) -> Result<T> {
        self.map_err(|error| CliError::internal(format!("{context}: {error}")))
    }
}

/// Converts errors whose text is already a complete message. `$class` returns the exit class.
macro_rules! from_errors {
    ($class:expr; $($error:ty),+ $(,)?) => {$(
        impl From<$error> for CliError {
            fn from(error: $error) -> Self {
                let class: fn(&$error) -> ExitClass = $class;
                Self::new(class(&error), error.to_string())
            }
        }
    )+};
}

from_errors!(
    |error| error.exit_class();
    client::ClientError,
    coordinator::CoordinatorError,
    serve::ServeError,
);
from_errors!(
    |_| ExitClass::Usage;
    api::document::DocumentError,
    api::job::JobError,
    api::config::ConfigError,
    api::protocol::connect::ConnectError,
    api::ids::NameError,
    api::ids::ModelIdError,
    data::DataError,
    algorithms::AlgorithmError,
    algorithms::RequestError,
    trainer::TrainError,
    trainer::DataPlaneError,
    planner::DeviceError,
    planner::PlanError,
);

impl From<requests::RequestError> for CliError {
    fn from(requests::RequestError { class, message, hint }: requests::RequestError) -> Self {
        Self { class, message, hint, code: None, is_in_result: false }
    }
}

impl From<store::StoreError> for CliError {
    fn from(error: store::StoreError) -> Self {
        let code = matches!(error, store::StoreError::DiskTooSmall { .. })
            .then_some(store::model_files::DISK_TOO_SMALL_CODE);
        Self { code, ..Self::from(requests::RequestError::from(error)) }
    }
}

/// Used by commands that read a checkpoint outside of a job. No job spec is involved there, so a
/// mismatch can only mean that the checkpoint is damaged.
impl From<checkpoint::RestoreError> for CliError {
    fn from(error: checkpoint::RestoreError) -> Self {
        use checkpoint::RestoreError as E;
        match error {
            E::Store(error) => error.into(),
            E::Runtime(_) => Self::internal(error.to_string()),
            _ => Self::new(ExitClass::Corrupt, error.to_string()),
        }
    }
}

impl From<worker::WorkerError> for CliError {
    fn from(error: worker::WorkerError) -> Self {
        use worker::WorkerError::{Connect, Denied, Identity, Locked, Options, OutdatedLeader};
        let class = match &error {
            Denied { .. } | Identity { .. } => ExitClass::Denied,
            Locked { .. } | OutdatedLeader { .. } => ExitClass::Conflict,
            Options(_) | Connect(_) => ExitClass::Usage,
            _ => ExitClass::Internal,
        };
        Self::new(class, error.to_string())
    }
}
