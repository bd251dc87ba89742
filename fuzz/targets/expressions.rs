//! JSON paths, and pipelines: their definitions, expressions, placeholders and conditions.

#![no_main]

#[path = "../../frontends/cli/src/commands/pipeline/placeholders.rs"]
mod placeholders;

use api::json_path::JsonPath;
use coordinator_core::kinds::pipeline::{Context, PipelineSpec, Scope, check, references};
use serde_json::{Value, json};

cohort_fuzz::fuzz!(read);

/// The second line is the document of a path, and the value of every parameter.
fn read(bytes: &[u8]) {
    let Some((text, json)) = cohort_fuzz::first_line(bytes) else { return };
    let document: Value = serde_json::from_str(json).unwrap_or_default();
    if let Ok(path) = text.parse::<JsonPath>()
        && let (Ok(value), Ok(selected)) = (path.get(&document), path.select(json))
        && !document.is_null()
    {
        assert_eq!(*value, serde_json::from_str::<Value>(&selected).unwrap());
    }
    let expression = serde_json::from_str(text).unwrap_or_else(|_| {
        if let Ok(same) = placeholders::value(&placeholders::literal(text).into()) {
            assert_eq!(same, text);
        }
        json!([placeholders::conditions(text).ok(), placeholders::value(&text.into()).ok()])
    });
    if let Ok(mut spec) = serde_json::from_str::<PipelineSpec>(text) {
        let _ = check(&mut spec);
    }
    let names = references(&expression).unwrap_or_default().into_iter().map(|it| it.name);
    let parameters = names.map(|name| (name, document.clone())).collect();
    let context = Context { parameters, ..Context::default() };
    let read = |_: &_| Some(Ok(document.clone()));
    let _ = Scope { item: Some(&document), read: &read, ..context.scope() }.resolve(&expression);
}
