//! The form that trains a model on a table from the Data page and deploys it.

use api::Name;
use api::caller::Role;
use api::protocol::command::Precondition;
use api::records::{KIND_ENDPOINT, project_folder};
use api::units::TimeSpan;
use axum::body::Bytes;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::model_group::ModelGroup;
use coordinator_core::kinds::monitor::Monitor;
use coordinator_core::kinds::pipeline::{
    KIND_PIPELINE_RUN, Pipeline, PipelineRun, PipelineRunSpec,
};
use coordinator_core::permissions::{AccessRequest, project_of};
use maud::{Html, html};
use python::automl::{AutoMlRequest, DEFAULT_TIME_LIMIT_SECONDS, METRICS, PROBLEM_TYPES};
use requests::training::TrainingPipeline;

use super::inputs::FormInput;
use crate::context::{FormFields, RequestContext};
use crate::data::address::{DATA_PATH, DataUri};
use crate::data::table;
use crate::page::{Page, PageError, Result, parse_field};
use crate::parts::{record_path, render_truncated};

/// The shortest allowed time limit. The job's startup and shutdown alone take several seconds.
const MIN_SEARCH_SECONDS: u64 = 10;
/// Leaves room for the suffixes that runs, steps and monitors add to the name.
const MAX_NAME_CHARS: usize = 40;
/// The kinds of records that are created under the chosen name.
const CREATED_KINDS: [&str; 4] = [Pipeline::NAME, ModelGroup::NAME, KIND_ENDPOINT, Monitor::NAME];
/// The pipeline tag that identifies the form submission that saved it.
const FORM_TAG: &str = "form";
/// The fields with one checkbox per column, and their labels.
const COLUMN_CHECKBOX_FIELDS: [(&str, &str); 4] = [
    ("ignore", "Exclude"),
    ("keep", "Keep, even if they look like ids or leaks"),
    ("series", "Series: for a forecast, the columns that identify each series"),
    ("known", "Known: for a forecast, the columns whose future values you know, such as prices"),
];

struct TrainForm {
    /// The request context, scoped to a project that can read the file.
    context: RequestContext,
    file: DataUri,
    /// Empty if the file is too large for a preview.
    columns: Vec<String>,
}

impl TrainForm {
    async fn open(context: RequestContext) -> Result<Self> {
        let file = DataUri::authorized_file(&context, Role::Viewer).await?;
        let context = context.in_project(&file.project(&context));
        context
            .authorization
            .authorize(AccessRequest::InProject(Role::Member, &context.client.caller().project))
            .await?;
        if file.name().starts_with(['.', '_']) {
            return Err(PageError::invalid(
                "jobs skip a file whose name begins with a period or `_`: upload it under another name",
            ));
        }

        let (bytes, content) = file.open(&context).await?;
        let columns = match table::read_preview(&context, &file, bytes, content).await {
            Ok(table) => table.columns.into_iter().map(|(name, _)| name).collect(),
            Err(error) if error.is_too_large => Vec::new(),
            Err(error) => return Err(PageError::invalid(error.reason)),
        };
        Ok(Self { context, file, columns })
    }

    /// Returns the kind and project of each existing record with this name.
    fn records_named(&self, name: &str) -> Vec<(&'static str, String)> {
        let records = self.context.authorization.records();
        CREATED_KINDS
            .into_iter()
            .filter_map(|kind| Some((kind, project_of(&records, kind, name)?)))
            .collect()
    }

    fn find_unused_name(&self) -> String {
        let base_name = self.file.suggested_name();
        let numbered_names = (2..100).map(|number| format!("{base_name}-{number}"));
        let mut candidates = [base_name.clone()].into_iter().chain(numbered_names);
        candidates.find(|name| self.records_named(name).is_empty()).unwrap_or_default()
    }

    /// Renders the form. `offer_replace` adds a checkbox for replacing records with the same name.
    fn render_page(&self, form: &FormFields, error: Option<&str>, offer_replace: bool) -> Page {
        let column = |key: &str, title: &str, help: &str| {
            FormInput::new(key, title, help).with_options(&self.columns)
        };
        let basic_inputs = [
            column("target", "Target", "The column to predict: classes or a number.").required(),
            FormInput::new("time", "Time", "How long to search, such as `30s`, `5m` or `1h`.")
                .with_default(TimeSpan::seconds(DEFAULT_TIME_LIMIT_SECONDS)),
            FormInput::new("name", "Name", "Used for the model, its pipeline and its endpoint.")
                .required(),
        ];
        let advanced_inputs = [
            column(
                "split-time",
                "Split by time",
                "The latest rows by this column are held out for testing.",
            ),
            column(
                "split-group",
                "Split by group",
                "Rows with the same value all go to either the training set or the test set. With a split by time too, the test set has the latest rows of unseen groups.",
            ),
            FormInput::new(
                "positive",
                "Positive class",
                "With two classes: the one that precision, recall and F1 describe. By default the rarer one.",
            ),
            column("weight", "Weight", "A column that says how much each row counts."),
            FormInput::new("problem", "Problem", "")
                .with_default("auto")
                .with_options(PROBLEM_TYPES),
            FormInput::new("metric", "Metric", "By default AUC, accuracy or R².")
                .with_default("auto")
                .with_options(METRICS),
            FormInput::new(
                "horizon",
                "Horizon",
                "Set this to forecast that many steps ahead. A forecast gets no monitor.",
            ),
            column("time-column", "Time column", "For a forecast, if several columns have dates."),
            FormInput::new(
                "frequency",
                "Frequency",
                "For a forecast: the time between two steps, such as `1h` or `1D`.",
            ),
        ];

        let mut keys = advanced_inputs
            .iter()
            .map(|it| it.key.as_str())
            .chain(COLUMN_CHECKBOX_FIELDS.map(|(key, _)| key));
        let is_open = keys.any(|key| form.get(key).is_some());
        let checkbox = |key: &str, text: &str| {
            html! { label.tick { input type="checkbox" name=(key) value="1" checked[form.get(key).is_some()]; (text) } }
        };

        let fields = html! {
            .fields { @for input in &basic_inputs { (input.render(form)) } }
            (checkbox("deploy", "Deploy it as an endpoint, with a monitor for drift"))
            @if offer_replace || form.get("replace").is_some() {
                (checkbox("replace", "Replace the pipeline and the monitor with this name. The model becomes the next version, which the endpoint then serves."))
            }
            details open[is_open] {
                summary { "More options" }
                .fields { @for input in &advanced_inputs { (input.render(form)) } }
                @for (key, title) in COLUMN_CHECKBOX_FIELDS { (self.render_column_checkboxes(form, key, title)) }
            }
        };
        let body = html! {
            p.lead { "It prepares " code { (self.file.uri()) } ", tries linear models and trees, and tests the best on held-out rows." }
            (super::render_form(fields, error, "Train", &self.file.link_to(DATA_PATH)))
        };

        let mut command_args = vec!["train".to_owned(), self.file.uri().to_owned()];
        command_args
            .extend(["--target".to_owned(), form.get("target").unwrap_or("COLUMN").to_owned()]);
        let keys = basic_inputs[1..].iter().chain(&advanced_inputs).map(|it| it.key.as_str());
        for key in keys.chain(COLUMN_CHECKBOX_FIELDS.map(|(key, _)| key)) {
            command_args.extend(form.get_all(key).map(|value| format!("--{key}={value}")));
        }
        command_args.extend(form.get("deploy").map(|_| "--deploy".to_owned()));

        let title = format!("Train on {}", api::display::truncate(self.file.name(), 100));
        Page {
            assets: vec!["data.css"],
            ..Page::new(title, body).with_section_and_command(DATA_PATH, command_args)
        }
    }

    fn render_column_checkboxes(&self, form: &FormFields, key: &str, title: &str) -> Html {
        let checked_columns = self.selected_columns(form, key);
        html! {
            @if !self.columns.is_empty() {
                fieldset.choices id=(key) {
                    legend { (title) }
                    div { @for name in &self.columns {
                        label.tick { input type="checkbox" name=(key) value=(name) checked[checked_columns.contains(name)]; (render_truncated(name, 40)) }
                    } }
                }
            }
        }
    }

    /// Returns the columns selected in a field, undoing the browser's changes to line breaks in
    /// their names.
    fn selected_columns(&self, form: &FormFields, key: &str) -> Vec<String> {
        let normalize_newlines = |name: &str| name.replace("\r\n", "\n").replace('\r', "\n");
        let original_name = |submitted_name: &str| {
            let submitted_name = normalize_newlines(submitted_name);
            self.columns
                .iter()
                .find(|name| normalize_newlines(name) == submitted_name)
                .cloned()
                .unwrap_or(submitted_name)
        };
        form.get_all(key).map(original_name).collect()
    }

    fn parse_training_options(&self, form: &FormFields) -> Result<AutoMlRequest> {
        let time: Option<TimeSpan> = parse_field(form, "time")?;
        if let Some(time) = time.filter(|it| it.0.as_secs() < MIN_SEARCH_SECONDS) {
            return Err(PageError::invalid(format!(
                "time: found {time}, expected at least {MIN_SEARCH_SECONDS}s"
            )));
        }

        let column = |key: &str| self.selected_columns(form, key).pop();
        let target = column("target")
            .ok_or_else(|| PageError::invalid("target: choose the column to predict"))?;
        let horizon = parse_field::<std::num::NonZeroU32>(form, "horizon");
        let horizon = horizon
            .map_err(|_| PageError::invalid("horizon: expected a number of steps, such as 14"))?;

        Ok(AutoMlRequest {
            data_uri: Some(self.file.uri().to_owned()),
            source_uri: Some(self.file.uri().to_owned()),
            target: Some(target),
            time_limit_seconds: time.map(|it| it.0.as_secs()),
            problem: parse_field(form, "problem")?,
            metric: parse_field(form, "metric")?,
            split_time: column("split-time"),
            split_group: column("split-group"),
            positive_class: parse_field(form, "positive")?,
            weight_column: column("weight"),
            known_columns: self.selected_columns(form, "known"),
            ignore_columns: self.selected_columns(form, "ignore"),
            keep_columns: self.selected_columns(form, "keep"),
            horizon: horizon.map(u32::from),
            time_column: column("time-column"),
            frequency: parse_field(form, "frequency")?,
            series_columns: self.selected_columns(form, "series"),
            ..AutoMlRequest::default()
        })
    }

    /// Checks that the name is usable. A conflict status means that the user may choose to replace
    /// the existing records.
    fn check_name(&self, name: &Name, form: &FormFields) -> Result<()> {
        if name.as_str().len() > MAX_NAME_CHARS {
            return Err(PageError::invalid(format!(
                "name: expected at most {MAX_NAME_CHARS} characters"
            )));
        }

        let existing_records = self.records_named(name.as_str());
        if existing_records
            .iter()
            .any(|(_, project)| *project != self.context.client.caller().project)
        {
            return Err(PageError::invalid(format!(
                "another project uses the name `{name}`: choose another one"
            )));
        }
        if existing_records.is_empty() || form.get("replace").is_some() {
            return Ok(());
        }

        let kinds = Vec::from_iter(existing_records.iter().map(|(kind, _)| kind.replace('-', " ")))
            .join(", ");
        let message =
            format!("the name `{name}` is in use ({kinds}): choose another one, or tick Replace");
        Err(PageError { status: StatusCode::CONFLICT, message })
    }

    async fn start(&self, form: &FormFields) -> Result<String> {
        let context = &self.context;
        let name = super::required_name(form, "name")?;
        let training = self.parse_training_options(form)?;
        let project_prefix = project_folder(&context.client.caller().project, "");
        let default_bucket_uri =
            store::buckets::default_uri(&context.options.store_config.uri, &project_prefix);
        let workers = context.client.workers().await?;

        let deploys = form.get("deploy").is_some();
        let pipeline = TrainingPipeline { name: &name, training: &training, deploys };
        let mut spec = pipeline.to_spec(&default_bucket_uri, &workers)?;
        coordinator_core::kinds::pipeline::check(&mut spec).map_err(PageError::invalid)?;

        // The tag lets a repeated submission recognize the pipeline that the first one saved.
        let form_tag = form
            .get(crate::context::IDEMPOTENCY_FIELD)
            .map(|it| (FORM_TAG.to_owned(), it.to_owned()));
        let existing_pipeline =
            context.client.for_name_check().record::<Pipeline>(name.as_str()).await.ok();
        // If the name is free now, require it to stay free, because another user may take it
        // meanwhile.
        let expected =
            if existing_pipeline.is_some() { Precondition::Any } else { Precondition::Absent };
        if form_tag
            .as_ref()
            .zip(existing_pipeline)
            .is_none_or(|((tag, token), record)| record.tags.get(tag) != Some(token))
        {
            self.check_name(&name, form)?;
        }

        let client = context.idempotent_client(form, "pipeline");
        let tags = form_tag.into_iter().collect();
        client.apply::<Pipeline>(name.clone(), &spec, tags, expected).await?;

        let run = PipelineRunSpec { bypass_cache: true, ..PipelineRunSpec::new(name) };
        let run = context
            .idempotent_client(form, "run")
            .apply_request::<PipelineRun>(run.start_request())
            .await?;
        Ok(record_path(KIND_PIPELINE_RUN, &run.id))
    }
}

/// Shows the form. URL parameters can prefill its fields.
pub(crate) async fn show_form(context: RequestContext) -> Result<Response> {
    if context.query.get("uri").is_none() {
        return Ok(Redirect::to(DATA_PATH).into_response());
    }

    let train_form = TrainForm::open(context).await?;
    let form = match train_form.context.query.get("name") {
        Some(_) => train_form.context.query.clone(),
        None => FormFields::default()
            .with("name", Some(&train_form.find_unused_name()))
            .with("deploy", Some("1")),
    };
    let is_taken = form.get("name").is_some_and(|name| !train_form.records_named(name).is_empty());
    Ok(train_form.render_page(&form, None, is_taken).into_response())
}

pub(crate) async fn start(context: RequestContext, form: Bytes) -> Result<Response> {
    let train_form = TrainForm::open(context).await?;
    let form = FormFields::parse(&form);
    let result = train_form.start(&form).await;
    let offer_replace = result.as_ref().is_err_and(|it| it.status == StatusCode::CONFLICT);
    Ok(super::redirect_or_show_error(result, |error| {
        train_form.render_page(&form, Some(error), offer_replace)
    }))
}
