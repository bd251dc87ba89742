//! Encodes and compares the small values that ranks exchange and save.

use std::collections::BTreeMap;

use ciborium::Value;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::{Error, Result};

/// Properties that must match between two ranks, or a program and a file, by display name.
pub(crate) type Signature = BTreeMap<String, String>;

/// Returns the name and both values of the first property that differs.
pub(crate) fn first_difference<'a>(
    left: &'a Signature,
    right: &'a Signature,
) -> Option<[&'a str; 3]> {
    let name = left.keys().chain(right.keys()).find(|name| left.get(*name) != right.get(*name))?;
    let value_in = |signature: &'a Signature| signature.get(name).map_or("absent", String::as_str);
    Some([name.as_str(), value_in(left), value_in(right)])
}

pub(crate) fn encode(value: &impl Serialize) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    ciborium::into_writer(value, &mut bytes)
        .map_err(|error| Error::usage(format!("cannot serialize the run's state: {error}")))?;
    Ok(bytes)
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    ciborium::from_reader(bytes).map_err(|error| {
        let cause = match error {
            ciborium::de::Error::Semantic(_, message) => message,
            other => other.to_string(),
        };
        Error::usage(format!("cannot deserialize the run's state: {cause}"))
    })
}

/// Hashes a value. The order of map entries is ignored, since a `HashMap`'s varies by process.
pub(crate) fn digest(value: &impl Serialize) -> Result<[u8; 32]> {
    let mut tree: Value = decode(&encode(value)?)?;
    sort_maps(&mut tree);
    Ok(blake3::hash(&encode(&tree)?).into())
}

fn sort_maps(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(sort_maps),
        Value::Map(entries) => {
            entries.iter_mut().for_each(|(_, item)| sort_maps(item));
            entries.sort_by_cached_key(|(key, _)| format!("{key:?}"));
        }
        _ => {}
    }
}
