//! Fuzzes JSON paths and the pipeline parsers (definitions, expressions, placeholders, conditions).

#![no_main]

#[path = "../../frontends/cli/src/commands/pipeline/placeholders.rs"]
mod placeholders;

use api::json_path::JsonPath;
use coordinator_core::kinds::pipeline::{PipelineSpec, RunContext, StepScope, check, references};
use serde_json::{Value, json};

cohort_fuzz::fuzz!(fuzz_input);

/// The input's first line is the text to parse. The rest is JSON, which serves as both
/// the document that a path selects from and every parameter's value.
fn fuzz_input(bytes: &[u8]) {
    let Some((text, json)) = cohort_fuzz::split_first_line(bytes) else { return };
    let document: Value = serde_json::from_str(json).unwrap_or_default();
    if let Ok(path) = text.parse::<JsonPath>()
        && let (Ok(value), Ok(selected)) = (path.get(&document), path.select(json))
        && !document.is_null()
    {
        assert_eq!(*value, serde_json::from_str::<Value>(&selected).unwrap());
    }
    let expression = serde_json::from_str(text).unwrap_or_else(|_| {
        if let Ok(unescaped) =
            placeholders::to_json_expression(&placeholders::escape_placeholders(text).into())
        {
            assert_eq!(unescaped, text);
        }
        json!([
            placeholders::parse_conditions(text).ok(),
            placeholders::to_json_expression(&text.into()).ok()
        ])
    });
    if let Ok(mut spec) = serde_json::from_str::<PipelineSpec>(text) {
        let _ = check(&mut spec);
    }
    let names =
        references(&expression).unwrap_or_default().into_iter().map(|reference| reference.name);
    let parameters = names.map(|name| (name, document.clone())).collect();
    let context = RunContext { parameters, ..RunContext::default() };
    let read_file_value = |_: &_| Some(Ok(document.clone()));
    let _ =
        StepScope { item: Some(&document), read_file_value: &read_file_value, ..context.scope() }
            .resolve(&expression);
}
