//! Converts a request's hyperparameters and content types from strings to the form that an
//! algorithm's schema expects.

use std::collections::BTreeMap;

use api::schema::{AlgorithmSchema, HyperparameterKind, HyperparameterValue};
use serde_json::Value as Json;

use crate::channels::manifest_content_type;
use crate::values::{OBJECTIVE_PARAMETER, RESERVED_HYPERPARAMETER_PREFIX, get_str};

/// Content types that say nothing about the format, unless the algorithm lists them.
const GENERIC_CONTENT_TYPES: [&str; 5] =
    ["", "auto", "text/plain", "application/octet-stream", "binary/octet-stream"];

/// Returns a request's hyperparameters, except those added by the SDK and tuning jobs.
fn user_hyperparameters(request: &Json) -> impl Iterator<Item = (&str, &str)> {
    let entries = request["HyperParameters"].as_object().into_iter().flatten();
    let entries = entries.filter_map(|(name, value)| Some((name.as_str(), value.as_str()?)));
    entries.filter(|(name, _)| {
        !name.starts_with(RESERVED_HYPERPARAMETER_PREFIX) && *name != OBJECTIVE_PARAMETER
    })
}

/// Returns whether a hyperparameter configures the internals of AWS's images, such as `_kvstore`.
fn is_container_setting(schema: &AlgorithmSchema, name: &str) -> bool {
    name.starts_with('_') && schema.hyperparameters.iter().all(|definition| definition.name != name)
}

/// Parses hyperparameters to their types. Unknown names and invalid values stay strings, which the
/// schema then rejects.
pub(super) fn parse_hyperparameters(
    schema: &AlgorithmSchema,
    request: &Json,
) -> BTreeMap<String, HyperparameterValue> {
    let algorithm_values =
        user_hyperparameters(request).filter(|(name, _)| !is_container_setting(schema, name));
    let parse_entry = |(name, text): (&str, &str)| {
        let definition = schema.hyperparameters.iter().find(|definition| definition.name == name);
        (
            name.to_owned(),
            parse_value(
                definition.map_or(&HyperparameterKind::Text, |definition| &definition.kind),
                text,
            ),
        )
    };
    algorithm_values.map(parse_entry).collect()
}

fn parse_value(kind: &HyperparameterKind, text: &str) -> HyperparameterValue {
    // Some estimators write values as JSON.
    let text = serde_json::from_str::<String>(text).unwrap_or_else(|_| text.to_owned());
    let normalized = text.trim().to_lowercase();
    let number = normalized.parse::<f64>().ok().filter(|number| number.is_finite());

    let value = match kind {
        HyperparameterKind::Text => None,
        _ if normalized == api::schema::AUTO => Some(HyperparameterValue::Text(normalized)),
        HyperparameterKind::Bool => match normalized.as_str() {
            "true" | "1" => Some(HyperparameterValue::Bool(true)),
            "false" | "0" => Some(HyperparameterValue::Bool(false)),
            _ => None,
        },
        HyperparameterKind::Integer { .. } => {
            let whole_number = number.filter(|it| it.fract() == 0.0 && it.abs() < 2_f64.powi(53));
            normalized
                .parse()
                .ok()
                .or(whole_number.map(|it| it as i64))
                .map(HyperparameterValue::Integer)
        }
        HyperparameterKind::Float { .. } => number.map(HyperparameterValue::Float),
        HyperparameterKind::Choice { options } => options
            .iter()
            .find(|it| it.to_lowercase() == normalized)
            .cloned()
            .map(HyperparameterValue::Text),
    };
    value.unwrap_or(HyperparameterValue::Text(text))
}

/// Returns a channel's content type, or `None` to detect it from the files.
pub(super) fn content_type(schema: &AlgorithmSchema, channel: &Json) -> Option<String> {
    if let Some(kind) = manifest_content_type(channel) {
        return Some(kind);
    }

    let raw_type = get_str(channel, "ContentType");
    let (media_type, parameters) = raw_type.split_at(raw_type.find(';').unwrap_or(raw_type.len()));
    let media_type = media_type.trim().to_lowercase();
    let media_type = media_type.trim_end_matches(".gz");
    let definition =
        schema.channels.iter().find(|definition| channel["ChannelName"] == *definition.name);
    let supported_types = definition.map_or(&[][..], |definition| &definition.content_types);

    // People also write `csv`, `parquet`, or `text/x-libsvm` for `text/libsvm`.
    let short_name = |kind: &str| kind.rsplit(['/', '-']).next().unwrap_or_default().to_owned();
    let is_similar = |kind: &&String| {
        short_name(kind) == short_name(media_type)
            || (short_name(kind) == "jsonlines" && short_name(media_type) == "json")
    };
    match supported_types
        .iter()
        .find(|kind| *kind == media_type)
        .or_else(|| supported_types.iter().find(is_similar))
    {
        Some(kind) => Some(format!("{kind}{parameters}")),
        None if GENERIC_CONTENT_TYPES.contains(&media_type) => None,
        None => Some(raw_type.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use api::schema::{Engine, boolean, channel, choice, float, integer};
    use serde_json::json;

    use super::*;

    fn schema() -> AlgorithmSchema {
        let types = ["text/csv", "application/jsonlines", "application/x-recordio-protobuf"];
        AlgorithmSchema {
            name: "a".into(),
            description: String::new(),
            hyperparameters: vec![
                boolean("b", false, ""),
                integer("i", 1, (0, 1000), "").auto(),
                float("f", 0.5, (0.0, 1.0), false, ""),
                choice("c", &["L2", "cosine"], ""),
                api::schema::text("t", "", ""),
            ],
            channels: vec![channel("train", &types, "")],
            metrics: Vec::new(),
            request_types: Vec::new(),
            engine: Engine::Learner,
        }
    }

    #[test]
    fn strings_are_parsed_to_schema_types() {
        let parse_entry = |name: &str, text: &str| {
            let entries = json!({ name: text, "_kvstore": "auto", "sagemaker_region": "x" });
            let values = parse_hyperparameters(&schema(), &json!({ "HyperParameters": entries }));
            schema()
                .resolve(&values)
                .map_or_else(|e| e.to_string(), |entries| json!(entries[name]).to_string())
        };

        for (name, text, expected) in [
            ("b", "True", "true"),
            ("b", "\"0\"", "false"),
            ("i", "1e2", "100"),
            ("i", "Auto", "\"auto\""),
            ("f", "1", "1.0"),
            ("c", "\"COSINE\"", "\"cosine\""),
            ("t", "007", "\"007\""),
            ("b", "yes", "hyperparameter `b` is `yes`, expected true or false"),
            ("i", "2.5", "hyperparameter `i` is `2.5`, expected a whole number from 0 to 1000"),
            ("f", "nan", "hyperparameter `f` is `nan`, expected a number from 0 to 1"),
        ] {
            assert_eq!(parse_entry(name, text), expected);
        }
        assert!(parse_entry("other", "1").contains("unknown hyperparameter"));
    }

    #[test]
    fn content_types_are_normalized_to_schema_spelling() {
        for (raw_type, expected) in [
            ("Text/CSV; label_size=0", Some("text/csv; label_size=0")),
            ("csv", Some("text/csv")),
            ("json.gz", Some("application/jsonlines")),
            ("protobuf", Some("application/x-recordio-protobuf")),
            ("image/png", Some("image/png")),
            ("text/plain", None),
            ("", None),
        ] {
            let channel = json!({ "ChannelName": "train", "ContentType": raw_type });
            assert_eq!(content_type(&schema(), &channel).as_deref(), expected);
        }
    }
}
