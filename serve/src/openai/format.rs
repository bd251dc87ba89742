//! `response_format`, and TGI's `grammar`: the JSON that an answer must be.

use algorithms::json_mistake;
use grammar::{Grammar, Shape};

use crate::settings::Settings;

/// Reads the setting `key`; none: any text.
pub(crate) fn read(settings: &mut Settings, key: &str) -> Result<Option<Shape>, String> {
    let Some(raw) = settings.raw(key) else { return Ok(None) };
    let mut format = Settings::read(&format!("`{key}`"), &raw)?;
    let kind: String = format.take("type").ok().flatten().unwrap_or_default();
    let inner = |name| match kind.as_str() {
        "json_schema" => format.flatten(name),
        _ => Ok(()),
    };
    // `value` is TGI's name.
    ["json_schema", "value"].into_iter().try_for_each(inner)?;
    let place = ["schema", "value"].into_iter().find(|place| format.has(place));
    let schema = place.map(|place| format.raw(place).unwrap_or_else(|| "{}".into()));
    let is_known = ["text", "json_object", "json", "json_schema"].contains(&kind.as_str());
    if let Some(other) = format.unread(&["name", "description", "strict"]).filter(|_| is_known) {
        return Err(format!(
            "`{key}` has `{other:.80}`, which the type `{kind}` does not take: a schema is written \
             as `{{\"type\": \"json_schema\", \"json_schema\": {{\"schema\": …}}}}`"
        ));
    }
    match (kind.as_str(), schema) {
        ("text", None) => Ok(None),
        ("json_object" | "json", None) => Ok(Some(Shape::Object)),
        ("json_object" | "json" | "json_schema", Some(schema)) if schema.starts_with('"') => {
            let inside = serde_json::from_str(&schema).map_err(|error| json_mistake(&error))?;
            Ok(Some(Shape::Schema(inside)))
        }
        ("json_object" | "json" | "json_schema", Some(schema)) => Ok(Some(Shape::Schema(schema))),
        ("json_schema", None) => Err(format!("`{key}` has no `json_schema.schema`")),
        _ => Err(format!(
            "`{key}` has the type `{kind:.80}`, expected `json_schema`, `json_object`, or `text` \
             without a schema"
        )),
    }
}

/// The grammar of the setting `key`.
pub(crate) fn compile(key: &str, shape: &Shape) -> Result<Grammar, String> {
    Grammar::new(shape).map_err(|error| format!("`{key}` cannot be used: {error}"))
}
