//! The values of options that several requests have.

use api::{JobSpec, Name};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use serde::de::DeserializeOwned;

use crate::error::{Error, Result};

/// Reads an enum by these names.
pub fn one_of<T>(names: &'static [&'static str]) -> impl TypedValueParser<Value = T>
where
    T: DeserializeOwned + Clone + Send + Sync + 'static,
{
    PossibleValuesParser::new(names).try_map(|name| serde_json::from_value::<T>(name.into()))
}

/// An absolute address. One that begins with a placeholder stays as it is.
pub fn address(name: &str, text: &str) -> Result<String> {
    if text.starts_with(['{', '$']) {
        return Ok(text.to_owned());
    }
    Ok(JobSpec::of_channel(name, text)?.channel_uris().into_values().collect())
}

/// A new name: the beginning of `stem`, then `infix` and a random number.
pub fn numbered(stem: &str, infix: &str) -> Result<Name> {
    let number = api::random::random_hex::<3>();
    let number = number.map_err(|error| Error::internal("cannot choose a name", error))?;
    Ok(format!("{}{infix}{number}", format!("{stem:.40}").trim_end_matches('-')).parse()?)
}
