//! The form that runs a saved pipeline.

use api::caller::Role;
use axum::body::Bytes;
use axum::extract::Path;
use axum::response::Response;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::pipeline::{
    KIND_PIPELINE, KIND_PIPELINE_RUN, ParameterType, Pipeline, PipelineParameter, PipelineRun,
    PipelineRunSpec, to_plain_string,
};
use coordinator_core::permissions::AccessRequest;
use maud::html;

use super::inputs::{self, FormInput};
use crate::context::{FormFields, RequestContext};
use crate::page::{Page, PageError, Result};
use crate::parts::{encode_segment, record_path};

const PARAMETER_PREFIX: &str = "parameter.";

/// Returns the form's URL path. `run` is the id of a run whose parameters prefill the form.
pub(crate) fn form_path(pipeline: &str, run: Option<&str>) -> String {
    FormFields::default()
        .with("run", run)
        .to_url(&format!("/new/pipeline-run/{}", encode_segment(pipeline)))
}

async fn load_pipeline(context: &RequestContext, name: &str) -> Result<RecordOf<Pipeline>> {
    context
        .authorization
        .authorize(AccessRequest::Record(Role::Member, KIND_PIPELINE, name))
        .await?;
    Ok(context.client.record::<Pipeline>(name).await?)
}

fn parameter_input(parameter: &PipelineParameter) -> FormInput {
    let help = match parameter.value_type {
        ParameterType::String | ParameterType::Boolean => "",
        ParameterType::Integer => "An integer.",
        ParameterType::Float => "A number.",
        ParameterType::List => "A list, such as `[\"a\", \"b\"]`.",
    };

    let input =
        FormInput::new(&format!("{PARAMETER_PREFIX}{}", parameter.name), &parameter.name, help);
    let input = match parameter.value_type {
        ParameterType::Boolean => input.with_options([true, false]),
        _ => input.with_options(parameter.choices.iter().map(to_plain_string)),
    };

    match &parameter.default {
        Some(default) => input.with_default(to_plain_string(default)),
        None => input.required(),
    }
}

fn render_page(pipeline: &RecordOf<Pipeline>, form: &FormFields, error: Option<&str>) -> Page {
    let id = &pipeline.id;
    let spec = &pipeline.spec;
    let parameter_inputs = Vec::from_iter(spec.definition.parameters.iter().map(parameter_input));
    let fields = html! {
        @if parameter_inputs.is_empty() { p { "This pipeline has no parameters." } } @else { (inputs::render_grid(&parameter_inputs, form, "")) }
        label.tick { input type="checkbox" name="fresh" value="1" checked[form.get("fresh").is_some()]; "Run every step, even if the cache has its result" }
    };

    let body = html! {
        @if !spec.description.is_empty() { p.lead { (spec.description) } }
        (super::render_form(fields, error, "Run", &record_path(KIND_PIPELINE, id)))
    };
    Page::new(format!("Run {id}"), body)
        .with_section_and_command("/records/pipeline", ["pipeline", "run", id])
}

pub(crate) async fn show_form(context: RequestContext, Path(name): Path<String>) -> Result<Page> {
    let pipeline = load_pipeline(&context, &name).await?;
    let mut form = FormFields::default();
    if let Some(run) = context.query.get("run") {
        let values = context.client.record::<PipelineRun>(run).await?.spec.parameters;
        form.0.extend(
            values
                .iter()
                .map(|(name, it)| (format!("{PARAMETER_PREFIX}{name}"), to_plain_string(it))),
        );
    }
    Ok(render_page(&pipeline, &form, None))
}

pub(crate) async fn start_run(
    context: RequestContext,
    Path(name): Path<String>,
    form: Bytes,
) -> Result<Response> {
    let pipeline = load_pipeline(&context, &name).await?;
    let form = FormFields::parse(&form);
    let parameters = form.0.iter().filter_map(|(key, value)| {
        Some((key.strip_prefix(PARAMETER_PREFIX)?.to_owned(), value.as_str().into()))
    });
    let spec = PipelineRunSpec {
        parameters: parameters.collect(),
        bypass_cache: form.get("fresh").is_some(),
        ..PipelineRunSpec::new(pipeline.name.clone())
    };

    let client = context.in_project(pipeline.project()).idempotent_client(&form, "run");
    let result =
        client.apply_request::<PipelineRun>(spec.start_request()).await.map_err(PageError::from);
    let result = result.map(|run| record_path(KIND_PIPELINE_RUN, &run.id));
    Ok(super::redirect_or_show_error(result, |error| render_page(&pipeline, &form, Some(error))))
}
