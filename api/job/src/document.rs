//! Reads TOML files, with clear messages about mistakes. The message about an unknown key names the
//! most similar valid key.

use std::io::Read;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;

/// A larger file cannot be a configuration or job file.
const MAX_FILE_BYTES: u64 = 1 << 20;
/// Names longer than this get no suggestion.
const MAX_COMPARED_NAME_BYTES: usize = 256;

/// An error from reading or parsing a TOML file.
#[derive(Debug, thiserror::Error)]
pub enum DocumentError {
    /// The operating system returned an error.
    #[error("cannot read `{}`: {source}", path.display())]
    Unreadable {
        /// The file's path.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The file is too large.
    #[error("`{}` has more than {MAX_FILE_BYTES} bytes: is it the right file?", path.display())]
    TooLarge {
        /// The file's path.
        path: PathBuf,
    },
    /// Wrong syntax, an unknown key or a value of the wrong type.
    #[error("`{origin}`: {message}")]
    Invalid {
        /// The file, or where the text came from.
        origin: String,
        /// Describes what was found and what was expected.
        message: String,
    },
}

/// Reads a text file of limited size.
pub fn read_text(path: &Path) -> Result<String, DocumentError> {
    let read_error = |source| DocumentError::Unreadable { path: path.to_owned(), source };
    // The size in the metadata is not checked, because it is 0 for devices.
    let mut text = String::new();
    let file = std::fs::File::open(path).map_err(read_error)?;
    file.take(MAX_FILE_BYTES + 1).read_to_string(&mut text).map_err(read_error)?;

    if text.len() as u64 > MAX_FILE_BYTES {
        return Err(DocumentError::TooLarge { path: path.to_owned() });
    }
    Ok(text)
}

/// Parses TOML text; `origin` names it in errors.
pub fn parse<T: DeserializeOwned>(text: &str, origin: &str) -> Result<T, DocumentError> {
    toml::from_str(text).map_err(|error| parse_error(&error, text, origin))
}

/// Parses an already-read TOML table; `origin` names it in errors.
pub fn from_table<T: DeserializeOwned>(
    table: toml::Table,
    origin: &str,
) -> Result<T, DocumentError> {
    table.try_into().map_err(|error| parse_error(&error, "", origin))
}

fn parse_error(error: &toml::de::Error, text: &str, origin: &str) -> DocumentError {
    let origin = match error.span() {
        Some(span) if !text.is_empty() => {
            let preceding_bytes = &text.as_bytes()[..span.start.min(text.len())];
            let line = 1 + preceding_bytes.iter().filter(|b| **b == b'\n').count();
            // The error's `Display` adds the outer pair of backticks.
            format!("{origin}` line `{line}")
        }
        _ => origin.to_owned(),
    };

    let message = match error.message() {
        message if UNQUOTED_CHOICE_MESSAGES.contains(&message) => {
            "invalid type, expected the name of a choice, in quotes".to_owned()
        }
        message => without_rust_types(message),
    };
    DocumentError::Invalid { origin, message }
}

/// What the `toml` crate says if a setting with named choices gets a value that is not a string.
const UNQUOTED_CHOICE_MESSAGES: [&str; 2] =
    ["wanted string or table", "invalid type: unit variant, expected string only"];

/// Maps the type names in serde's messages to wording for users.
const TYPE_DESCRIPTIONS: [(&str, &str); 6] = [
    ("a nonzero u32", "a whole number of at least 1"),
    ("u32", "a whole number"),
    ("u64", "a whole number"),
    ("f64", "a number"),
    ("a boolean", "true or false"),
    ("a string", "a string in quotes"),
];

/// Rewrites a serde message so that it names no Rust types.
fn without_rust_types(message: &str) -> String {
    let message = with_suggestion(message);
    let Some((prefix, expected)) = message.rsplit_once("expected ") else { return message };
    match TYPE_DESCRIPTIONS.iter().find(|(name, _)| *name == expected) {
        Some((_, expected)) => format!("{prefix}expected {expected}"),
        None => message,
    }
}

/// Turns serde's "unknown field `x`, expected one of `a`, `b`" into "unknown key `x`; did you mean
/// `a`? (valid: a, b)". Other messages stay as they are.
pub fn with_suggestion(message: &str) -> String {
    let message = message.trim();
    let is_variant = message.starts_with("unknown variant");
    if !is_variant && !message.starts_with("unknown field") {
        return message.to_owned();
    }

    // Every second piece is a name that was enclosed in backticks.
    let mut quoted_names = message.split('`').skip(1).step_by(2);
    let Some(unknown_name) = quoted_names.next() else { return message.to_owned() };
    // Never suggest the job fields `origin` and `marks`, because users do not write them.
    let is_suggestible_key = |name: &&str| !["origin", "marks"].contains(name);
    let valid_names: Vec<&str> =
        quoted_names.filter(|name| is_variant || is_suggestible_key(name)).collect();

    let kind = if is_variant { "value" } else { "key" };
    unknown_name_message(kind, unknown_name, &valid_names)
}

/// Formats the error for a name that is not among the valid names.
pub fn unknown_name_message(kind: &str, unknown_name: &str, valid_names: &[&str]) -> String {
    let hint = closest_name(unknown_name, valid_names)
        .map(|n| format!("; did you mean `{n}`?"))
        .unwrap_or_default();
    if valid_names.is_empty() {
        return format!("unknown {kind} `{unknown_name}` (there are no valid ones)");
    }
    format!("unknown {kind} `{unknown_name}`{hint} (valid: {})", valid_names.join(", "))
}

/// Returns the most similar valid name, if one is similar enough.
pub fn closest_name<'a>(unknown_name: &str, valid_names: &[&'a str]) -> Option<&'a str> {
    // Suggest `cuda` for `gpu`. Edit distance alone would suggest `cpu`.
    let unknown_name =
        if unknown_name == "gpu" && valid_names.contains(&"cuda") { "cuda" } else { unknown_name };

    // Skip long names: the cost of the edit distance is the product of the two lengths.
    let is_short = |name: &&str| name.len().max(unknown_name.len()) <= MAX_COMPARED_NAME_BYTES;
    let distance = |name: &&str| strsim::levenshtein(unknown_name, name);
    let best = valid_names.iter().copied().filter(is_short).min_by_key(distance)?;

    let max_distance = (unknown_name.chars().count().max(best.chars().count()) / 2).max(1);
    (distance(&best) <= max_distance).then_some(best)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Sample {
        #[expect(dead_code, reason = "only parsed")]
        lanes: u32,
        #[serde(default)]
        #[expect(dead_code, reason = "only parsed")]
        microbatch: u32,
    }

    #[test]
    fn an_unknown_key_names_its_line_and_the_nearest_key() {
        let error = parse::<Sample>("lanes = 8\nmicrobach = 2\n", "job.toml").expect_err("unknown");
        let text = error.to_string();
        assert!(text.contains("line `2`"), "{text}");
        assert!(text.contains("unknown key `microbach`; did you mean `microbatch`?"), "{text}");
    }

    #[test]
    fn messages_do_not_mention_rust_types() {
        #[derive(Debug, serde::Deserialize)]
        struct Positive {
            #[expect(dead_code, reason = "only parsed")]
            keep: std::num::NonZeroU32,
        }

        let error = parse::<Positive>("keep = 0\n", "job.toml").expect_err("zero").to_string();
        assert!(error.ends_with("`0`, expected a whole number of at least 1"), "{error}");
    }

    #[test]
    fn a_number_for_a_choice_asks_for_a_name() {
        type Parallel = crate::job::ParallelConfig;
        let text = "gradient_precision = 16\n";
        let table = parse(text, "job.toml").expect("valid TOML");

        let errors = [parse::<Parallel>(text, "job.toml"), from_table::<Parallel>(table, "--set")];
        for error in errors.map(|result| result.expect_err("a number").to_string()) {
            assert!(error.ends_with("expected the name of a choice, in quotes"), "{error}");
        }
    }

    #[test]
    fn dissimilar_name_gets_no_suggestion() {
        assert_eq!(closest_name("zzzzzz", &["lanes", "seed"]), None);
        assert_eq!(closest_name("sed", &["lanes", "seed"]), Some("seed"));
    }

    #[test]
    fn long_names_are_not_compared() {
        let long_name = "a".repeat(1 << 20);
        assert_eq!(closest_name(&long_name[1..], &[&long_name]), None);
        assert_eq!(closest_name("lose", &[&long_name, "loss"]), Some("loss"));
    }
}
