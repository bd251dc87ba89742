//! The error type for building requests.

use api::ExitClass;

/// An error whose message states what was found and what was expected.
#[derive(Debug)]
pub struct RequestError {
    /// Determines the CLI's exit code or the console's HTTP status.
    pub class: ExitClass,
    /// A description of the problem.
    pub message: String,
    /// A suggested fix, if the message does not include one.
    pub hint: Option<String>,
}

/// The result type of this crate.
pub type Result<T, E = RequestError> = std::result::Result<T, E>;

impl RequestError {
    pub(crate) fn new(class: ExitClass, message: impl Into<String>) -> Self {
        Self { class, message: message.into(), hint: None }
    }

    /// Creates an error about the user's input.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(ExitClass::Usage, message)
    }

    pub(crate) fn internal(context: &str, error: impl std::fmt::Display) -> Self {
        Self::new(ExitClass::Internal, format!("{context}: {error}"))
    }

    pub(crate) fn with_hint(self, hint: &str) -> Self {
        Self { hint: Some(hint.to_owned()), ..self }
    }
}

/// Converts errors whose text is already a complete message. `$class` returns the exit class.
macro_rules! from_errors {
    ($class:expr; $($error:ty),+) => {$(
        impl From<$error> for RequestError {
            fn from(error: $error) -> Self {
                let class: fn(&$error) -> ExitClass = $class;
                Self::new(class(&error), error.to_string())
            }
        }
    )+};
}

from_errors!(|error| error.exit_class(); client::ClientError);
from_errors!(|_| ExitClass::Corrupt; store::DescriptorError);
from_errors!(|_| ExitClass::Usage; api::job::JobError, api::ids::NameError);

impl From<store::StoreError> for RequestError {
    fn from(error: store::StoreError) -> Self {
        use store::StoreError as E;
        let class = match &error {
            E::NotFound { .. } | E::NoBucket(_) => ExitClass::NotFound,
            E::Uri { .. } | E::Settings(_) | E::Key { .. } => ExitClass::Usage,
            E::Denied { .. } => ExitClass::Denied,
            E::Corrupt { .. } | E::TooLarge { .. } => ExitClass::Corrupt,
            E::Host { .. } | E::DiskTooSmall { .. } => ExitClass::Internal,
            _ => ExitClass::Unavailable,
        };
        Self::new(class, error.to_string())
    }
}
