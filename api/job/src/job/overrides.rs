//! Applies `--set KEY=VALUE` overrides to a job.

use super::{JobError, JobSpec};
use crate::document;

/// Maximum number of components in a dotted key. TOML files have the same limit. Without a limit,
/// very deeply nested tables would overflow the stack.
const MAX_KEY_DEPTH: usize = 80;

/// The sections that may change when a job is resumed. Any other change would invalidate its
/// checkpoints.
const SECTIONS_CHANGEABLE_ON_RESUME: [&str; 11] = [
    "allow_skipped",
    "checkpoint",
    "evaluate",
    "experiment",
    "output",
    "parallel",
    "recovery",
    "resources",
    "rules",
    "stop",
    "tags",
];

impl JobSpec {
    /// Returns a copy of this job with the overrides applied, for resuming it.
    ///
    /// # Errors
    /// If a value is not valid, or cannot change.
    pub fn with_overrides(&self, overrides: &[String]) -> Result<Self, JobError> {
        for text in overrides {
            if let Some((name, content_type)) = content_type_override(text)
                && let Some(channel) = self.channels.get(name)
                && changes_only_encoding(channel.content_type.as_deref(), content_type)
            {
                continue;
            }

            let section = text.split(['.', '=']).next().unwrap_or_default();
            if !SECTIONS_CHANGEABLE_ON_RESUME.contains(&section) {
                return Err(JobError::InvalidValue(format!(
                    "--set {text}: only {} and the `sheet`, `header` and `charset` in \
                     channels.NAME.content_type can change when a job is resumed; submit a new job \
                     instead",
                    SECTIONS_CHANGEABLE_ON_RESUME.join(", ")
                )));
            }
        }

        // Leave out the SageMaker request, which TOML cannot always represent.
        let mut job = Self { requested: None, ..self.clone() };

        // Overriding `max_epochs` clears `max_steps`, and vice versa. Otherwise the old limit would
        // still end the job.
        let is_overridden = |key: &str| overrides.iter().any(|text| text.trim().starts_with(key));
        if is_overridden("stop.max_epochs") && !is_overridden("stop.max_steps") {
            job.stop.max_steps = None;
        }
        if is_overridden("stop.max_steps") && !is_overridden("stop.max_epochs") {
            job.stop.max_epochs = None;
        }

        let mut table = toml::Table::try_from(job)
            .map_err(|error| JobError::InvalidValue(format!("cannot change the job: {error}")))?;
        apply_overrides(&mut table, overrides)?;
        let spec: Self = document::from_table(table, "the job with --set")?;
        spec.validate()?;
        Ok(Self { requested: self.requested.clone(), ..spec })
    }
}

/// Returns the channel's name and the value of `channels.NAME.content_type=VALUE`.
pub fn content_type_override(text: &str) -> Option<(&str, &str)> {
    let (path, value) = text.split_once('=')?;
    let name = path.trim().strip_prefix("channels.")?.strip_suffix(".content_type")?;
    let unquoted = value.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    Some((name, unquoted.unwrap_or(value)))
}

/// Returns whether a new content type differs from the old one only in its `charset`, `header`,
/// `sheet` and `doubtful`. If there was none, it may also name the format.
pub fn changes_only_encoding(old: Option<&str>, new: &str) -> bool {
    let other_parts = |content_type: &str| -> Vec<String> {
        let parts = content_type.split(';').map(|part| part.trim().to_owned());
        let may_change = |part: &str| {
            ["charset=", "header=", "sheet=", "doubtful="].iter().any(|key| part.starts_with(*key))
        };
        parts.filter(|part| !may_change(&part.to_lowercase())).collect()
    };
    let new_parts = other_parts(new);
    match old {
        Some(old) => other_parts(old) == new_parts,
        None => new_parts.len() == 1 && new.contains(';'),
    }
}

/// Applies `--set` overrides to a parsed job file.
///
/// # Errors
/// Fails if an override is not of the form KEY=VALUE.
pub fn apply_overrides(table: &mut toml::Table, overrides: &[String]) -> Result<(), JobError> {
    overrides.iter().try_for_each(|text| apply_override(table, text))
}

/// Applies `a.b=value`. A value that is not valid TOML is treated as a string.
fn apply_override(table: &mut toml::Table, text: &str) -> Result<(), JobError> {
    let syntax_error = || JobError::Override { text: text.to_owned() };
    let (path, value) = text.split_once('=').ok_or_else(syntax_error)?;
    // Parse the value as TOML by assigning it to a dummy key.
    let value = format!("v = {value}")
        .parse::<toml::Table>()
        .ok()
        .and_then(|mut parsed| parsed.remove("v"))
        .unwrap_or_else(|| toml::Value::String(value.to_owned()));

    let mut keys: Vec<&str> = path.trim().split('.').collect();
    let leaf_key = keys
        .pop()
        .filter(|k| !k.is_empty() && keys.len() < MAX_KEY_DEPTH)
        .ok_or_else(syntax_error)?;

    let mut target = table;
    for key in keys {
        target = target
            .entry(key)
            .or_insert_with(|| toml::Value::Table(toml::Table::new()))
            .as_table_mut()
            .ok_or_else(syntax_error)?;
    }
    target.insert(leaf_key.to_owned(), value);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_charset_and_header_of_a_content_type_may_change() {
        let text = "channels.train.content_type=text/csv; charset=cp1252";
        assert_eq!(content_type_override(text), Some(("train", "text/csv; charset=cp1252")));
        assert_eq!(content_type_override("channels.train.uri=a.csv"), None);

        for (old, new, expected) in [
            (None, "text/csv; charset=cp1252", true),
            (None, "text/csv; header=present", true),
            (Some("text/csv"), "text/csv; sheet=Orders", true),
            (Some("text/csv;label_size=0"), "text/csv; label_size=0; charset=cp1252", true),
            (Some("text/csv; charset=cp1250"), "text/csv; charset=cp1252", true),
            (Some("text/csv; label_size=0"), "text/csv; charset=cp1252", false),
            (None, "text/csv; label_size=0; charset=cp1252", false),
            (None, "text/libsvm", false),
        ] {
            assert_eq!(changes_only_encoding(old, new), expected, "{old:?} {new}");
        }
    }

    #[test]
    fn very_deep_key_is_rejected() {
        let text = format!("tags{}=1", ".a".repeat(50_000));
        assert!(matches!(
            apply_overrides(&mut toml::Table::new(), &[text]),
            Err(JobError::Override { .. })
        ));
    }
}
