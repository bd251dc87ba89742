//! Reads the hyperparameters and content types of a request, which are texts, as an algorithm's schema has them.

use std::collections::BTreeMap;

use api::schema::{AlgorithmSchema, Kind, Value};
use serde_json::Value as Json;

use crate::channels::manifest_type;
use crate::values::{OBJECTIVE_PARAMETER, OWN, text};

/// Content types that say nothing about the format, unless the algorithm lists them.
const VAGUE: [&str; 5] =
    ["", "auto", "text/plain", "application/octet-stream", "binary/octet-stream"];

/// The hyperparameters of a request, without those that the SDK and tuning jobs add.
pub(super) fn given(request: &Json) -> impl Iterator<Item = (&str, &str)> {
    let all = request["HyperParameters"].as_object().into_iter().flatten();
    let all = all.filter_map(|(name, value)| Some((name.as_str(), value.as_str()?)));
    all.filter(|(name, _)| !name.starts_with(OWN) && *name != OBJECTIVE_PARAMETER)
}

/// Whether a hyperparameter is for the machinery of AWS's images, such as `_kvstore`.
pub(super) fn is_of_container(schema: &AlgorithmSchema, name: &str) -> bool {
    name.starts_with('_') && schema.hyperparameters.iter().all(|known| known.name != name)
}

/// The hyperparameters with their types. Unknown ones and wrong values stay texts, which the schema then refuses.
pub(super) fn hyperparameters(schema: &AlgorithmSchema, request: &Json) -> BTreeMap<String, Value> {
    let own = given(request).filter(|(name, _)| !is_of_container(schema, name));
    let read = |(name, text): (&str, &str)| {
        let known = schema.hyperparameters.iter().find(|known| known.name == name);
        (name.to_owned(), typed(known.map_or(&Kind::Text, |known| &known.kind), text))
    };
    own.map(read).collect()
}

fn typed(kind: &Kind, text: &str) -> Value {
    // Some estimators write values as JSON.
    let text = serde_json::from_str::<String>(text).unwrap_or_else(|_| text.to_owned());
    let word = text.trim().to_lowercase();
    let number = word.parse::<f64>().ok().filter(|number| number.is_finite());
    let value = match kind {
        Kind::Text => None,
        _ if word == api::schema::AUTO => Some(Value::Text(word)),
        Kind::Bool => match word.as_str() {
            "true" | "1" => Some(Value::Bool(true)),
            "false" | "0" => Some(Value::Bool(false)),
            _ => None,
        },
        Kind::Integer { .. } => {
            let whole = number.filter(|it| it.fract() == 0.0 && it.abs() < 2_f64.powi(53));
            word.parse().ok().or(whole.map(|it| it as i64)).map(Value::Integer)
        }
        Kind::Float { .. } => number.map(Value::Float),
        Kind::Choice { options } => {
            options.iter().find(|it| it.to_lowercase() == word).cloned().map(Value::Text)
        }
    };
    value.unwrap_or(Value::Text(text))
}

/// The content type of a channel. `None`: the files tell it.
pub(super) fn content_type(schema: &AlgorithmSchema, channel: &Json) -> Option<String> {
    if let Some(kind) = manifest_type(channel) {
        return Some(kind);
    }
    let given = text(channel, "ContentType");
    let (essence, parameters) = given.split_at(given.find(';').unwrap_or(given.len()));
    let essence = essence.trim().to_lowercase();
    let essence = essence.trim_end_matches(".gz");
    let known = schema.channels.iter().find(|known| channel["ChannelName"] == *known.name);
    let listed = known.map_or(&[][..], |known| &known.content_types);
    // People also write `csv`, `parquet`, or `text/x-libsvm` for `text/libsvm`.
    let short = |kind: &str| kind.rsplit(['/', '-']).next().unwrap_or_default().to_owned();
    let is_like = |kind: &&String| {
        short(kind) == short(essence) || (short(kind) == "jsonlines" && short(essence) == "json")
    };
    match listed.iter().find(|kind| *kind == essence).or_else(|| listed.iter().find(is_like)) {
        Some(kind) => Some(format!("{kind}{parameters}")),
        None if VAGUE.contains(&essence) => None,
        None => Some(given.to_owned()),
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
    fn texts_get_the_types_of_the_schema() {
        let read = |name: &str, text: &str| {
            let all = json!({ name: text, "_kvstore": "auto", "sagemaker_region": "x" });
            let given = hyperparameters(&schema(), &json!({ "HyperParameters": all }));
            schema()
                .resolve(&given)
                .map_or_else(|e| e.to_string(), |all| json!(all[name]).to_string())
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
            assert_eq!(read(name, text), expected);
        }
        assert!(read("other", "1").contains("unknown hyperparameter"));
    }

    #[test]
    fn content_types_get_the_spelling_of_the_schema() {
        for (given, expected) in [
            ("Text/CSV; label_size=0", Some("text/csv; label_size=0")),
            ("csv", Some("text/csv")),
            ("json.gz", Some("application/jsonlines")),
            ("protobuf", Some("application/x-recordio-protobuf")),
            ("image/png", Some("image/png")),
            ("text/plain", None),
            ("", None),
        ] {
            let channel = json!({ "ChannelName": "train", "ContentType": given });
            assert_eq!(content_type(&schema(), &channel).as_deref(), expected);
        }
    }
}
