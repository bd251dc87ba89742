//! The form that creates a monitor for an endpoint, enabling request capture on the endpoint if
//! necessary.

use api::WorkloadSpec;
use api::caller::Role;
use api::protocol::command::{ApplyRequest, Precondition};
use api::records::{KIND_ENDPOINT, project_folder};
use axum::body::Bytes;
use axum::extract::Path;
use axum::response::Response;
use client::Optional;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::child::ChildSpec;
use coordinator_core::kinds::endpoint::{Endpoint, EndpointRecord};
use coordinator_core::kinds::model::Model;
use coordinator_core::kinds::monitor::Monitor;
use coordinator_core::kinds::pipeline::{Pipeline, PipelineRunSpec};
use coordinator_core::permissions::AccessRequest;
use maud::html;
use requests::monitor::{ColumnArgs, CreateMonitorArgs, DEFAULT_MIN_ROWS};

use super::inputs::{FormInput, URI_PLACEHOLDER, render_grid};
use crate::context::{FormFields, RequestContext};
use crate::page::{Page, PageError, Result, parse_field};
use crate::parts::{self, record_path};

/// Maps the `cluster monitor create` flags that appear in errors to the form's labels.
const FIELD_LABELS: [(&str, &str); 5] = [
    ("--watch", "Watch"),
    ("--label", "Label column"),
    ("--facet", "Groups"),
    ("--positive", "Positive label"),
    ("--every", "Time between checks"),
];

struct MonitorForm {
    /// The request context, scoped to the endpoint's project.
    context: RequestContext,
    endpoint: EndpointRecord,
    pipelines: Vec<String>,
}

impl MonitorForm {
    async fn open(context: RequestContext, name: &str) -> Result<Self> {
        context
            .authorization
            .authorize(AccessRequest::Record(Role::Member, KIND_ENDPOINT, name))
            .await?;
        let endpoint = context.client.record::<Endpoint>(name).await?;
        let context = context.in_project(endpoint.project());
        let pipelines =
            context.client.all_records::<Pipeline>().await?.into_iter().map(|it| it.id).collect();
        Ok(Self { context, endpoint, pipelines })
    }

    fn is_capturing(&self) -> bool {
        self.endpoint.status.newest_variants().iter().any(|it| it.spec.serving.capture.is_some())
    }

    /// Prefills the baseline and label from the model's training run, where known.
    async fn values_from_training(&self) -> Option<FormFields> {
        let client = &self.context.client;
        let variant = self.endpoint.status.newest_variants().first()?;
        let job = client.record::<Model>(&variant.spec.model.to_string()).await.ok()?.spec.job?;
        let run = client.run(&format!("@{job}")).await.ok()?;
        let channels = match &run.workload.as_ref()?.0 {
            WorkloadSpec::Job(job) => job.channel_uris(),
            WorkloadSpec::Command(command) => command.channels.clone(),
            WorkloadSpec::Replicas(_) => return None,
        };

        let label = ["label", "target"].into_iter().find_map(|name| run.parameters.get(name));
        // Jobs count columns from 1, and monitors from 0.
        let label = label.filter(|column| !["", "auto"].contains(&column.as_str())).map(|column| {
            column
                .parse::<u32>()
                .map_or_else(|_| column.clone(), |number| number.saturating_sub(1).to_string())
        });

        let form =
            FormFields::default().with("baseline", channels.get("train").map(String::as_str));
        Some(form.with("label", label.as_deref()))
    }

    fn render_page(&self, form: &FormFields, error: Option<&str>) -> Page {
        let id = &self.endpoint.id;
        let advanced = |input: FormInput| FormInput { is_advanced: true, ..input };
        let baseline_help =
            "A table like the model's training data. For quality, use held-out data.";
        let mut inputs = vec![
            FormInput {
                placeholder: URI_PLACEHOLDER.into(),
                ..FormInput::new("baseline", "Baseline", baseline_help).required()
            },
            FormInput::new(
                "label",
                "Label column",
                "The baseline column that requests do not include: its name or zero-based index.",
            ),
            FormInput::new(
                "watch",
                "Watch",
                "Quality and bias need ground truth labels, which `cluster monitor labels` sends.",
            )
            .with_default("data")
            .with_options(["quality", "bias", "attributions"]),
            FormInput::new("every", "Time between checks", "").with_default("1h"),
            advanced(FormInput {
                placeholder: format!("{id}, or e.g. {id}-quality"),
                ..FormInput::new("name", "Name", "")
            }),
            advanced(
                FormInput::new(
                    "min_rows",
                    "Minimum rows",
                    "If there are fewer rows, they carry over to the next check.",
                )
                .with_default(DEFAULT_MIN_ROWS),
            ),
            advanced(FormInput::new(
                "facet",
                "Groups",
                "For bias: a column such as `sex`, `sex=female` or `age=60.5`.",
            )),
            advanced(FormInput::new(
                "positive",
                "Positive label",
                "For bias: the favorable outcome. For quality: the positive class.",
            )),
        ];

        if !self.pipelines.is_empty() {
            let input = FormInput::new("pipeline", "Pipeline to start on alarm", "")
                .with_options(&self.pipelines);
            inputs.push(FormInput { placeholder: "none".into(), ..input });
        }
        if !self.is_capturing() {
            inputs.push(
                FormInput::new("capture", "Percent of the requests to capture", "From 1 to 100.")
                    .with_default(100),
            );
        }

        let fields = html! {
            @if !self.is_capturing() {
                p.notice #captures {
                    "This endpoint does not capture its requests yet. Its replicas will be replaced so that it can save requests and responses to the store."
                    @if self.endpoint.status.newest_variants().len() > 1 { " Only its first variant will capture." }
                }
            }
            (render_grid(&inputs, form, "More settings"))
        };
        let body = html! {
            p.lead { "A monitor compares an endpoint's requests and responses with a baseline, and raises an alarm when they drift." }
            (super::render_form(fields, error, "Create", &record_path(KIND_ENDPOINT, id)))
        };

        let command_args =
            ["monitor", "create", id, "--baseline", form.get("baseline").unwrap_or("train.csv")];
        Page::new(format!("New monitor for {id}"), body)
            .with_section_and_command("/records/monitor", command_args)
    }

    async fn create(&self, form: &FormFields) -> Result<String> {
        let context = &self.context;
        let project = self.endpoint.project();
        let default_bucket_uri = store::buckets::default_uri(
            &context.options.store_config.uri,
            &project_folder(project, ""),
        );
        let baseline = parse_field::<String>(form, "baseline")?;
        let baseline =
            baseline.ok_or_else(|| PageError::invalid("baseline: expected the URI of a table"))?;
        super::check_path_exists(
            context,
            "baseline",
            &requests::options::absolute_uri("baseline", &baseline)?,
        )?;

        let mut columns = ColumnArgs::default();
        (columns.label, columns.positive) =
            (parse_field(form, "label")?, parse_field(form, "positive")?);
        columns.facet.extend(parse_field::<String>(form, "facet")?);
        let options = CreateMonitorArgs {
            endpoint: self.endpoint.id.clone(),
            baseline,
            watch: super::parse_choice(form, "watch")?.unwrap_or_default(),
            columns,
            name: parse_field(form, "name")?,
            every: parse_field(form, "every")?,
            min_rows: parse_field(form, "min_rows")?.unwrap_or(DEFAULT_MIN_ROWS),
            ..CreateMonitorArgs::default()
        };

        let run_on_alarm = parse_field(form, "pipeline")?
            .map(|name| ChildSpec::Record(PipelineRunSpec::new(name).start_request()));
        let request = requests::monitor::build_request(&options, &default_bucket_uri, run_on_alarm)
            .map_err(|error| {
                let replace_flag = |text: String, (flag, label): &(&str, &str)| {
                    text.replace(flag, &format!("`{label}`"))
                };
                PageError::invalid(FIELD_LABELS.iter().fold(error.message, replace_flag))
            })?;

        let expected =
            requests::monitor::creation_precondition(&context.client, &request.name).await;
        if !self.is_capturing() {
            // Check for a name conflict before changing the endpoint.
            let existing_monitor = context
                .client
                .for_name_check()
                .record::<Monitor>(request.name.as_str())
                .await
                .optional()?;
            if existing_monitor.is_some() && expected == Precondition::Absent {
                return Err(PageError::invalid(format!(
                    "monitor `{}` already exists: choose another name",
                    request.name
                )));
            }
            self.enable_capture(form, &default_bucket_uri).await?;
        }

        let monitor = context
            .idempotent_client(form, "monitor")
            .apply_request::<Monitor>(ApplyRequest { expected, ..request })
            .await?;
        Ok(record_path(Monitor::NAME, &monitor.id))
    }

    async fn enable_capture(&self, form: &FormFields, default_bucket_uri: &str) -> Result<()> {
        let percent = parse_field(form, "capture")?.unwrap_or(100);
        let status = &self.endpoint.status;
        if !(1..=100).contains(&percent) {
            return Err(PageError::invalid(format!("capture: found {percent}, expected 1 to 100")));
        }

        // Enabling capture redeploys the endpoint, which would abort a rollout in progress.
        let Some(first_variant) =
            status.newest_variants().first().filter(|_| status.rollout().is_none())
        else {
            return Err(PageError::invalid(
                "the endpoint is switching to another model: wait until the update has finished",
            ));
        };

        let capture = requests::monitor::capture_setting(percent, default_bucket_uri);
        let edit = requests::endpoint::deploy_edit(
            first_variant.spec.model.to_string(),
            None,
            Some(capture),
        );
        self.context
            .idempotent_client(form, "capture")
            .apply_request::<Endpoint>(edit.into_request(self.endpoint.name.clone()))
            .await?;
        Ok(())
    }
}

/// Returns the form's URL path.
pub(crate) fn form_path(endpoint: &str) -> String {
    format!("/new/monitor/{}", parts::encode_segment(endpoint))
}

pub(crate) async fn show_form(context: RequestContext, Path(name): Path<String>) -> Result<Page> {
    let monitor_form = MonitorForm::open(context, &name).await?;
    Ok(monitor_form
        .render_page(&monitor_form.values_from_training().await.unwrap_or_default(), None))
}

pub(crate) async fn create(
    context: RequestContext,
    Path(name): Path<String>,
    form: Bytes,
) -> Result<Response> {
    let monitor_form = MonitorForm::open(context, &name).await?;
    let form = FormFields::parse(&form);
    Ok(super::redirect_or_show_error(monitor_form.create(&form).await, |error| {
        monitor_form.render_page(&form, Some(error))
    }))
}
