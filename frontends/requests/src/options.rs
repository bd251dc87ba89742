//! Option parsing shared by several requests.

use api::{JobSpec, Name};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use serde::de::DeserializeOwned;

use crate::error::{RequestError, Result};

/// Returns a clap parser for an enum with these variant names.
pub fn enum_parser<T>(names: &'static [&'static str]) -> impl TypedValueParser<Value = T>
where
    T: DeserializeOwned + Clone + Send + Sync + 'static,
{
    PossibleValuesParser::new(names).try_map(|name| serde_json::from_value::<T>(name.into()))
}

/// Converts a path or URI to an absolute URI. A value that starts with a placeholder (`{…}` or
/// `$…`) is returned unchanged, because it is substituted later.
pub fn absolute_uri(name: &str, text: &str) -> Result<String> {
    if text.starts_with(['{', '$']) {
        return Ok(text.to_owned());
    }
    Ok(JobSpec::from_channel(name, text)?.channel_uris().into_values().collect())
}

/// Generates a name from the start of `stem`, `infix` and a random hex suffix.
pub fn name_with_random_suffix(stem: &str, infix: &str) -> Result<Name> {
    let suffix = api::random::random_hex::<3>();
    let suffix = suffix.map_err(|error| RequestError::internal("cannot generate a name", error))?;
    Ok(format!("{}{infix}{suffix}", format!("{stem:.40}").trim_end_matches('-')).parse()?)
}
