//! The form that runs a saved pipeline.

use api::caller::Role;
use axum::body::Bytes;
use axum::extract::Path;
use axum::response::Response;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::pipeline::{
    KIND_PIPELINE, KIND_PIPELINE_RUN, Parameter, Pipeline, PipelineRun, RunSpec, Type, text,
};
use coordinator_core::rights::Action;
use maud::html;

use super::inputs::{self, Input};
use crate::page::{Page, Problem, Result};
use crate::parts::{path_of, segment};
use crate::visit::{Fields, Visit};

const PARAMETER: &str = "parameter.";

/// The address of the form. `run`: the id of one whose parameters it begins with.
pub(crate) fn path(pipeline: &str, run: Option<&str>) -> String {
    Fields::default().with("run", run).at(&format!("/new/pipeline-run/{}", segment(pipeline)))
}

async fn open(visit: &Visit, name: &str) -> Result<RecordOf<Pipeline>> {
    visit.pass.allow(Action::Record(Role::Member, KIND_PIPELINE, name)).await?;
    Ok(visit.client.record::<Pipeline>(name).await?)
}

fn input(parameter: &Parameter) -> Input {
    let about = match parameter.of {
        Type::String | Type::Boolean => "",
        Type::Integer => "A whole number.",
        Type::Float => "A number.",
        Type::List => "A list, such as `[\"a\", \"b\"]`.",
    };
    let input = Input::new(&format!("{PARAMETER}{}", parameter.name), &parameter.name, about);
    let input = match parameter.of {
        Type::Boolean => input.among([true, false]),
        _ => input.among(parameter.choices.iter().map(text)),
    };
    match &parameter.default {
        Some(default) => input.or(text(default)),
        None => input.required(),
    }
}

fn page(pipeline: &RecordOf<Pipeline>, form: &Fields, mistake: Option<&str>) -> Page {
    let (id, spec) = (&pipeline.id, &pipeline.spec);
    let all = Vec::from_iter(spec.definition.parameters.iter().map(input));
    let fields = html! {
        @if all.is_empty() { p { "This pipeline has no parameters." } } @else { (inputs::grid(&all, form, "")) }
        label.tick { input type="checkbox" name="fresh" value="1" checked[form.get("fresh").is_some()]; "Run every step, even if the cache has its result" }
    };
    let body = html! {
        @if !spec.description.is_empty() { p.lead { (spec.description) } }
        (super::form(fields, mistake, "Run", &path_of(KIND_PIPELINE, id)))
    };
    Page::new(format!("Run {id}"), body).placed("/records/pipeline", ["pipeline", "run", id])
}

pub(crate) async fn ask(visit: Visit, Path(name): Path<String>) -> Result<Page> {
    let (pipeline, mut form) = (open(&visit, &name).await?, Fields::default());
    if let Some(run) = visit.query.get("run") {
        let values = visit.client.record::<PipelineRun>(run).await?.spec.parameters;
        form.0.extend(values.iter().map(|(name, it)| (format!("{PARAMETER}{name}"), text(it))));
    }
    Ok(page(&pipeline, &form, None))
}

pub(crate) async fn run(visit: Visit, Path(name): Path<String>, form: Bytes) -> Result<Response> {
    let (pipeline, form) = (open(&visit, &name).await?, Fields::parse(&form));
    let given = form.0.iter().filter_map(|(key, value)| {
        Some((key.strip_prefix(PARAMETER)?.to_owned(), value.as_str().into()))
    });
    let spec = RunSpec {
        parameters: given.collect(),
        is_fresh: form.get("fresh").is_some(),
        ..RunSpec::new(pipeline.name.clone())
    };
    let client = visit.in_project(pipeline.project()).once(&form, "run");
    let started = client.applied::<PipelineRun>(spec.start()).await.map_err(Problem::from);
    let started = started.map(|run| path_of(KIND_PIPELINE_RUN, &run.id));
    Ok(super::answer(started, |mistake| page(&pipeline, &form, Some(mistake))))
}
