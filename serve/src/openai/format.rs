//! Parses `response_format` and TGI's `grammar`, which constrain the output to JSON.

use algorithms::json_error_message;
use grammar::{Grammar, OutputShape};

use crate::request_fields::RequestFields;

/// Parses the request field `key`. `None` means unconstrained text.
pub(crate) fn parse_constraint(
    fields: &mut RequestFields,
    key: &str,
) -> Result<Option<OutputShape>, String> {
    let Some(raw) = fields.take_raw(key) else { return Ok(None) };
    let mut format = RequestFields::parse(&format!("`{key}`"), &raw)?;
    let kind: String = format.take("type").ok().flatten().unwrap_or_default();

    let flatten_wrapper = |name| match kind.as_str() {
        "json_schema" => format.flatten(name),
        _ => Ok(()),
    };
    // OpenAI nests the schema under `json_schema`, and TGI under `value`.
    ["json_schema", "value"].into_iter().try_for_each(flatten_wrapper)?;

    let schema_key = ["schema", "value"].into_iter().find(|schema_key| format.contains(schema_key));
    let schema =
        schema_key.map(|schema_key| format.take_raw(schema_key).unwrap_or_else(|| "{}".into()));

    let is_known = ["text", "json_object", "json", "json_schema"].contains(&kind.as_str());
    if let Some(unknown_key) =
        format.first_unread(&["name", "description", "strict"]).filter(|_| is_known)
    {
        return Err(format!(
            "`{key}` has `{unknown_key:.80}`, which the type `{kind}` does not take: a schema is written \
             as `{{\"type\": \"json_schema\", \"json_schema\": {{\"schema\": …}}}}`"
        ));
    }

    match (kind.as_str(), schema) {
        ("text", None) => Ok(None),
        ("json_object" | "json", None) => Ok(Some(OutputShape::Object)),
        ("json_object" | "json" | "json_schema", Some(schema)) if schema.starts_with('"') => {
            let schema_text =
                serde_json::from_str(&schema).map_err(|error| json_error_message(&error))?;
            Ok(Some(OutputShape::Schema(schema_text)))
        }
        ("json_object" | "json" | "json_schema", Some(schema)) => {
            Ok(Some(OutputShape::Schema(schema)))
        }
        ("json_schema", None) => Err(format!("`{key}` has no `json_schema.schema`")),
        _ => Err(format!(
            "`{key}` has the type `{kind:.80}`, expected `json_schema`, `json_object`, or `text` \
             without a schema"
        )),
    }
}

/// Compiles a constraint. `key` names the request field in errors.
pub(crate) fn compile(key: &str, shape: &OutputShape) -> Result<Grammar, String> {
    Grammar::new(shape).map_err(|error| format!("`{key}` cannot be used: {error}"))
}
