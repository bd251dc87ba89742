//! MLflow's rules for names, and its limits.

use crate::error::{Error, Result, shown};

const KEY_MAX: usize = 250;
const PARAMETER_MAX: usize = 6_000;
const TAG_MAX: usize = 8_000;

/// Checks the name of a metric, parameter or tag. Clients use such names as paths of files.
pub(crate) fn key(key: &str) -> Result<()> {
    if !key.chars().all(|letter| letter.is_alphanumeric() || "_-. :/".contains(letter)) {
        let why = "Names may only contain alphanumerics, underscores (_), dashes (-), periods (.), spaces ( ), \
                   colon(:) and slashes (/).";
        return Err(Error::value("key", key, why));
    }
    if key.starts_with("..") || key.split('/').any(|part| matches!(part, "" | "." | "..")) {
        let why = "Names may be treated as files in certain cases, so no part between slashes can be empty, \
                   `.` or `..`.";
        return Err(Error::value("key", key, why));
    }
    length("key", key, KEY_MAX)
}

pub(crate) fn length(name: &str, text: &str, most: usize) -> Result<()> {
    if text.len() <= most || text.chars().count() <= most {
        return Ok(());
    }
    let text = shown(text);
    Err(Error::invalid(format!("'{name}' exceeds the maximum length of {most} characters: {text}")))
}

/// Checks a parameter, and gives the value to keep.
pub(crate) fn parameter<'a>(name: &str, value: &'a str) -> Result<&'a str> {
    key(name).map(|()| cut(name, value, PARAMETER_MAX))
}

/// Checks a tag, and gives the value to keep.
pub(crate) fn tag<'a>(name: &str, value: &'a str) -> Result<&'a str> {
    key(name).map(|()| cut(name, value, TAG_MAX))
}

/// MLflow cuts long values, too. A refusal would end programs that work with it.
fn cut<'a>(name: &str, value: &'a str, most: usize) -> &'a str {
    let Some((end, _)) = value.char_indices().nth(most) else { return value };
    tracing::warn!("the value of `{name}` from an MLflow client was cut to {most} characters");
    &value[..end]
}

/// Checks the size of a batch.
pub(crate) fn batch(metrics: usize, parameters: usize, tags: usize) -> Result<()> {
    let limits = [
        ("metrics", metrics, 1_000),
        ("params", parameters, 100),
        ("tags", tags, 100),
        ("metrics, params, and tags", metrics + parameters + tags, 1_000),
    ];
    match limits.into_iter().find(|(_, count, most)| count > most) {
        Some((what, count, most)) => Err(Error::invalid(format!(
            "A batch logging request can contain at most {most} {what}. Got {count} {what}. Please split up {what} \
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
        for good in ["val/loss", "a b:c-d_e.f", "größe", ".a", "a..b", &"é".repeat(250)] {
            assert!(key(good).is_ok(), "{good}");
        }
        for bad in ["", ".", "..a", "/a", "a/", "a//b", "a/../b", "a=b", "a\n", &"a".repeat(251)] {
            assert!(key(bad).is_err(), "{bad}");
        }
        assert_eq!(parameter("p", &"é".repeat(6_001)).expect("a name"), "é".repeat(6_000));
    }
}
