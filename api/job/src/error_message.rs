//! The conversion of typed errors into the messages that users see.

/// Implements `From<$error> for String` with the error's `Display` text.
///
/// Callers that only report the error can then use `?`, or pass it as `impl Into<String>`.
#[macro_export]
macro_rules! error_into_message {
    ($error:ty) => {
        impl From<$error> for String {
            fn from(error: $error) -> Self {
                error.to_string()
            }
        }
    };
}
