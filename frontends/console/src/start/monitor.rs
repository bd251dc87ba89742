//! The form for a monitor of an endpoint. It also lets the endpoint capture its requests.

use api::Spec;
use api::caller::Role;
use api::protocol::command::{Apply, Expected};
use api::records::{KIND_ENDPOINT, place};
use axum::body::Bytes;
use axum::extract::Path;
use axum::response::Response;
use client::Optional;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::child::Child;
use coordinator_core::kinds::endpoint::{Endpoint, EndpointRecord};
use coordinator_core::kinds::model::Model;
use coordinator_core::kinds::monitor::Monitor;
use coordinator_core::kinds::pipeline::{Pipeline, RunSpec};
use coordinator_core::rights::Action;
use maud::html;
use requests::monitor::{Columns, Create, MIN_ROWS};

use super::inputs::{ADDRESS_HINT, Input, grid};
use crate::page::{Page, Problem, Result, field};
use crate::parts::{self, path_of};
use crate::visit::{Fields, Visit};

/// The options of `cluster monitor create` that messages name, and their fields.
const TITLES: [(&str, &str); 5] = [
    ("--watch", "Watch"),
    ("--label", "Label column"),
    ("--facet", "Groups"),
    ("--positive", "Positive label"),
    ("--every", "Time between checks"),
];

struct Draft {
    /// In the project of the endpoint.
    visit: Visit,
    endpoint: EndpointRecord,
    pipelines: Vec<String>,
}

impl Draft {
    async fn open(visit: Visit, name: &str) -> Result<Self> {
        visit.pass.allow(Action::Record(Role::Member, KIND_ENDPOINT, name)).await?;
        let endpoint = visit.client.record::<Endpoint>(name).await?;
        let visit = visit.in_project(endpoint.project());
        let pipelines = visit.client.all::<Pipeline>().await?.into_iter().map(|it| it.id).collect();
        Ok(Self { visit, endpoint, pipelines })
    }

    fn captures(&self) -> bool {
        self.endpoint.status.newest_variants().iter().any(|it| it.spec.serving.capture.is_some())
    }

    /// The data and the label with which its model was trained, as far as they are known.
    async fn training(&self) -> Option<Fields> {
        let (client, variant) =
            (&self.visit.client, self.endpoint.status.newest_variants().first()?);
        let job = client.record::<Model>(&variant.spec.model.to_string()).await.ok()?.spec.job?;
        let run = client.run(&format!("@{job}")).await.ok()?;
        let channels = match &run.workload.as_ref()?.0 {
            Spec::Job(job) => job.channel_uris(),
            Spec::Command(command) => command.channels.clone(),
            Spec::Replicas(_) => return None,
        };
        let label = ["label", "target"].into_iter().find_map(|name| run.parameters.get(name));
        // Jobs count columns from 1, and monitors from 0.
        let label = label.filter(|it| !["", "auto"].contains(&it.as_str())).map(|it| {
            it.parse::<u32>()
                .map_or_else(|_| it.clone(), |number| number.saturating_sub(1).to_string())
        });
        let form = Fields::default().with("baseline", channels.get("train").map(String::as_str));
        Some(form.with("label", label.as_deref()))
    }

    fn page(&self, form: &Fields, mistake: Option<&str>) -> Page {
        let id = &self.endpoint.id;
        let rare = |input: Input| Input { is_rare: true, ..input };
        let baseline = "A table like the one on which the model was trained. For quality: one that it has not seen.";
        let mut inputs = vec![
            Input {
                hint: ADDRESS_HINT.into(),
                ..Input::new("baseline", "Baseline", baseline).required()
            },
            Input::new(
                "label",
                "Label column",
                "The column of the baseline that requests lack: its name, or its number from 0.",
            ),
            Input::new(
                "watch",
                "Watch",
                "Quality and bias need the true answers, which `cluster monitor labels` sends.",
            )
            .or("data")
            .among(["quality", "bias", "attributions"]),
            Input::new("every", "Time between checks", "").or("1h"),
            rare(Input {
                hint: format!("{id}, or such as {id}-quality"),
                ..Input::new("name", "Name", "")
            }),
            rare(
                Input::new(
                    "min_rows",
                    "Fewest rows",
                    "A check with fewer rows leaves them to the next one.",
                )
                .or(MIN_ROWS),
            ),
            rare(Input::new(
                "facet",
                "Groups",
                "For bias: a column such as `sex`, `sex=female` or `age=60.5`.",
            )),
            rare(Input::new(
                "positive",
                "Positive label",
                "For bias: the good outcome. For quality: the positive class.",
            )),
        ];
        if !self.pipelines.is_empty() {
            let input =
                Input::new("pipeline", "Pipeline to start at an alarm", "").among(&self.pipelines);
            inputs.push(Input { hint: "none".into(), ..input });
        }
        if !self.captures() {
            inputs.push(
                Input::new("capture", "Percent of the requests to capture", "From 1 to 100.")
                    .or(100),
            );
        }
        let fields = html! {
            @if !self.captures() {
                p.notice #captures {
                    "This endpoint does not capture its requests yet. It will keep them and their answers in the store, for which new replicas replace the present ones."
                    @if self.endpoint.status.newest_variants().len() > 1 { " Only its first variant will capture." }
                }
            }
            (grid(&inputs, form, "More settings"))
        };
        let body = html! {
            p.lead { "A monitor compares the requests and answers of an endpoint with a baseline, and raises an alarm when they drift." }
            (super::form(fields, mistake, "Create", &path_of(KIND_ENDPOINT, id)))
        };
        let words =
            ["monitor", "create", id, "--baseline", form.get("baseline").unwrap_or("train.csv")];
        Page::new(format!("New monitor of {id}"), body).placed("/records/monitor", words)
    }

    async fn create(&self, form: &Fields) -> Result<String> {
        let (visit, project) = (&self.visit, self.endpoint.project());
        let files = store::buckets::default_uri(&visit.options.section.uri, &place(project, ""));
        let baseline = field::<String>(form, "baseline")?;
        let baseline = baseline
            .ok_or_else(|| Problem::invalid("baseline: expected the address of a table"))?;
        super::check_exists(
            visit,
            "baseline",
            &requests::options::address("baseline", &baseline)?,
        )?;
        let mut columns = Columns::default();
        (columns.label, columns.positive) = (field(form, "label")?, field(form, "positive")?);
        columns.facet.extend(field::<String>(form, "facet")?);
        let options = Create {
            endpoint: self.endpoint.id.clone(),
            baseline,
            watch: super::choice(form, "watch")?.unwrap_or_default(),
            columns,
            name: field(form, "name")?,
            every: field(form, "every")?,
            min_rows: field(form, "min_rows")?.unwrap_or(MIN_ROWS),
            ..Create::default()
        };
        let run = field(form, "pipeline")?.map(|name| Child::Record(RunSpec::new(name).start()));
        let wanted = requests::monitor::apply(&options, &files, run).map_err(|error| {
            let retitle = |text: String, (option, title): &(&str, &str)| {
                text.replace(option, &format!("`{title}`"))
            };
            Problem::invalid(TITLES.iter().fold(error.message, retitle))
        })?;
        let expected = requests::monitor::replaceable(&visit.client, &wanted.name).await;
        if !self.captures() {
            // Before the endpoint changes.
            let former =
                visit.client.probing().record::<Monitor>(wanted.name.as_str()).await.optional()?;
            if former.is_some() && expected == Expected::Absent {
                return Err(Problem::invalid(format!(
                    "monitor `{}` already exists: choose another name",
                    wanted.name
                )));
            }
            self.capture(form, &files).await?;
        }
        let monitor =
            visit.once(form, "monitor").applied::<Monitor>(Apply { expected, ..wanted }).await?;
        Ok(path_of(Monitor::NAME, &monitor.id))
    }

    async fn capture(&self, form: &Fields, files: &str) -> Result<()> {
        let (percent, status) = (field(form, "capture")?.unwrap_or(100), &self.endpoint.status);
        if !(1..=100).contains(&percent) {
            return Err(Problem::invalid(format!("capture: found {percent}, expected 1 to 100")));
        }
        // Another deployment would end a rollout.
        let Some(first) = status.newest_variants().first().filter(|_| status.rollout().is_none())
        else {
            return Err(Problem::invalid(
                "the endpoint is changing to another model: wait until that has ended",
            ));
        };
        let capture = requests::monitor::capture(percent, files);
        let edit =
            requests::endpoint::deployment(first.spec.model.to_string(), None, Some(capture));
        self.visit
            .once(form, "capture")
            .applied::<Endpoint>(edit.of(self.endpoint.name.clone()))
            .await?;
        Ok(())
    }
}

/// The address of the form.
pub(crate) fn path(endpoint: &str) -> String {
    format!("/new/monitor/{}", parts::segment(endpoint))
}

pub(crate) async fn ask(visit: Visit, Path(name): Path<String>) -> Result<Page> {
    let draft = Draft::open(visit, &name).await?;
    Ok(draft.page(&draft.training().await.unwrap_or_default(), None))
}

pub(crate) async fn create(
    visit: Visit,
    Path(name): Path<String>,
    form: Bytes,
) -> Result<Response> {
    let (draft, form) = (Draft::open(visit, &name).await?, Fields::parse(&form));
    Ok(super::answer(draft.create(&form).await, |mistake| draft.page(&form, Some(mistake))))
}
