//! MLflow's rules for names, and its limits.

use crate::error::{MlflowError, Result, sanitize_for_message};

const MAX_KEY_LENGTH: usize = 250;
const MAX_PARAMETER_LENGTH: usize = 6_000;
const MAX_TAG_LENGTH: usize = 8_000;

/// Checks the name of a metric, parameter or tag. Clients use these names as file paths, so a name
/// must be a safe relative path.
pub(crate) fn check_key(name: &str) -> Result<()> {
    if !name.chars().all(|character| character.is_alphanumeric() || "_-. :/".contains(character)) {
        let reason = "Names may only contain alphanumerics, underscores (_), dashes (-), periods (.), spaces ( ), \
                   colon(:) and slashes (/).";
        return Err(MlflowError::value("key", name, reason));
    }

    if name.starts_with("..") || name.split('/').any(|part| matches!(part, "" | "." | "..")) {
        let reason = "Names may be treated as files in certain cases, so no part between slashes can be empty, \
                   `.` or `..`.";
        return Err(MlflowError::value("key", name, reason));
    }

    check_length("key", name, MAX_KEY_LENGTH)
}

pub(crate) fn check_length(name: &str, text: &str, limit: usize) -> Result<()> {
    if text.len() <= limit || text.chars().count() <= limit {
        return Ok(());
    }
    let text = sanitize_for_message(text);
    Err(MlflowError::invalid(format!(
        "'{name}' exceeds the maximum length of {limit} characters: {text}"
    )))
}

/// Validates a parameter and returns the value to store.
pub(crate) fn check_parameter<'a>(name: &str, value: &'a str) -> Result<&'a str> {
    check_key(name).map(|()| truncate(name, value, MAX_PARAMETER_LENGTH))
}

/// Validates a tag and returns the value to store.
pub(crate) fn check_tag<'a>(name: &str, value: &'a str) -> Result<&'a str> {
    check_key(name).map(|()| truncate(name, value, MAX_TAG_LENGTH))
}

/// Truncates a long value, as MLflow does. Rejecting it would break scripts that work with MLflow.
fn truncate<'a>(name: &str, value: &'a str, limit: usize) -> &'a str {
    let Some((end, _)) = value.char_indices().nth(limit) else { return value };
    tracing::warn!(
        "the value of `{name}` from an MLflow client was truncated to {limit} characters"
    );
    &value[..end]
}

/// Checks the size of a batch.
pub(crate) fn check_batch_size(metrics: usize, parameters: usize, tags: usize) -> Result<()> {
    let limits = [
        ("metrics", metrics, 1_000),
        ("params", parameters, 100),
        ("tags", tags, 100),
        ("metrics, params, and tags", metrics + parameters + tags, 1_000),
    ];
    match limits.into_iter().find(|(_, count, limit)| count > limit) {
        Some((item_type, count, limit)) => Err(MlflowError::invalid(format!(
            "A batch logging request can contain at most {limit} {item_type}. Got {count} {item_type}. Please split up {item_type} \
             across multiple requests and try again."
        ))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_checked_as_mlflow_does() {
        for valid_key in ["val/loss", "a b:c-d_e.f", "größe", ".a", "a..b", &"é".repeat(250)] {
            assert!(check_key(valid_key).is_ok(), "{valid_key}");
        }
        for invalid_key in
            ["", ".", "..a", "/a", "a/", "a//b", "a/../b", "a=b", "a\n", &"a".repeat(251)]
        {
            assert!(check_key(invalid_key).is_err(), "{invalid_key}");
        }
        assert_eq!(check_parameter("p", &"é".repeat(6_001)).expect("a name"), "é".repeat(6_000));
    }
}
