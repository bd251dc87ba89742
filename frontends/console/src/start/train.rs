//! The form that trains a model on a table of the page Data, and deploys it.

use api::Name;
use api::caller::Role;
use api::protocol::command::Expected;
use api::records::{KIND_ENDPOINT, place};
use api::units::Span;
use axum::body::Bytes;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::model_group::ModelGroup;
use coordinator_core::kinds::monitor::Monitor;
use coordinator_core::kinds::pipeline::{KIND_PIPELINE_RUN, Pipeline, PipelineRun, RunSpec};
use coordinator_core::rights::{Action, project_of};
use maud::{Markup, html};
use python::automl::{METRICS, PROBLEMS, SECONDS_DEFAULT, Training};
use requests::training::TrainingPipeline;

use super::inputs::Input;
use crate::data::address::{Address, PATH};
use crate::data::table;
use crate::page::{Page, Problem, Result, field};
use crate::parts::{clipped, path_of};
use crate::visit::{Fields, Visit};

/// Starting and ending alone take several seconds.
const SECONDS_MIN: u64 = 10;
/// Runs, steps and monitors add to the name.
const NAME_CHARS_MAX: usize = 40;
/// What gets the name.
const KINDS: [&str; 4] = [Pipeline::NAME, ModelGroup::NAME, KIND_ENDPOINT, Monitor::NAME];
/// The tag of a pipeline that says which form has saved it.
const FORM_TAG: &str = "form";
/// The fields with ticks for columns, and their titles.
const TICKS: [(&str, &str); 3] = [
    ("ignore", "Leave out"),
    ("keep", "Keep, even if they look like ids or leaks"),
    ("series", "Series: for a forecast, the columns that tell them apart"),
];

struct Draft {
    /// In the project that can read the file.
    visit: Visit,
    file: Address,
    /// Empty if the file is too large for a preview.
    columns: Vec<String>,
}

impl Draft {
    async fn open(visit: Visit) -> Result<Self> {
        let file = Address::file(&visit, Role::Viewer).await?;
        let visit = visit.in_project(&file.project(&visit));
        visit.pass.allow(Action::In(Role::Member, &visit.client.caller().project)).await?;
        if file.name().starts_with(['.', '_']) {
            return Err(Problem::invalid(
                "jobs skip a file whose name begins with a period or `_`: upload it under another name",
            ));
        }
        let (bytes, content) = file.open(&visit).await?;
        let columns = match table::read(&visit, &file, bytes, content).await {
            Ok(table) => table.columns.into_iter().map(|(name, _)| name).collect(),
            Err(none) if none.is_too_large => Vec::new(),
            Err(none) => return Err(Problem::invalid(none.why)),
        };
        Ok(Self { visit, file, columns })
    }

    /// The kinds of the records that have this name, with their projects.
    fn holders(&self, name: &str) -> Vec<(&'static str, String)> {
        let records = self.visit.pass.records();
        KINDS
            .into_iter()
            .filter_map(|kind| Some((kind, project_of(&records, kind, name)?)))
            .collect()
    }

    fn free_name(&self) -> String {
        let usual = self.file.suggested_name();
        let numbered = (2..100).map(|number| format!("{usual}-{number}"));
        let mut all = [usual.clone()].into_iter().chain(numbered);
        all.find(|name| self.holders(name).is_empty()).unwrap_or_default()
    }

    /// `asks`: whether it offers to replace what has the name.
    fn page(&self, form: &Fields, mistake: Option<&str>, asks: bool) -> Page {
        let column = |key: &str, title: &str, about: &str| {
            Input::new(key, title, about).among(&self.columns)
        };
        let usual = [
            column("target", "Target", "The column to predict: classes or a number.").required(),
            Input::new("time", "Time", "How long it searches, such as `30s`, `5m` or `1h`.")
                .or(Span::seconds(SECONDS_DEFAULT)),
            Input::new("name", "Name", "Of the model, its pipeline and its endpoint.").required(),
        ];
        let rare = [
            column(
                "split-time",
                "Split by time",
                "The latest rows by this column are kept for the test.",
            ),
            column(
                "split-group",
                "Split by group",
                "Rows with the same value are all in the training, or all in the test.",
            ),
            Input::new("problem", "Problem", "").or("auto").among(PROBLEMS),
            Input::new("metric", "Metric", "By default AUC, accuracy or R².")
                .or("auto")
                .among(METRICS),
            Input::new(
                "horizon",
                "Horizon",
                "Makes it a forecast of so many steps. A forecast gets no monitor.",
            ),
            column("time-column", "Time column", "For a forecast, if several columns have dates."),
            Input::new(
                "frequency",
                "Frequency",
                "For a forecast: the time between two steps, such as `1h` or `1D`.",
            ),
        ];
        let mut keys = rare.iter().map(|it| it.key.as_str()).chain(TICKS.map(|(key, _)| key));
        let is_open = keys.any(|key| form.get(key).is_some());
        let tick = |key: &str, text: &str| {
            html! { label.tick { input type="checkbox" name=(key) value="1" checked[form.get(key).is_some()]; (text) } }
        };
        let fields = html! {
            .fields { @for input in &usual { (input.draw(form)) } }
            (tick("deploy", "Deploy it as an endpoint, with a monitor for drift"))
            @if asks || form.get("replace").is_some() {
                (tick("replace", "Replace the pipeline and the monitor with this name. The model becomes the next version, which the endpoint then serves."))
            }
            details open[is_open] {
                summary { "More options" }
                .fields { @for input in &rare { (input.draw(form)) } }
                @for (key, title) in TICKS { (self.ticks(form, key, title)) }
            }
        };
        let body = html! {
            p.lead { "It prepares " code { (self.file.uri()) } ", tries linear models and trees, and tests the best on rows that it has kept apart." }
            (super::form(fields, mistake, "Train", &self.file.at(PATH)))
        };
        let mut words = vec!["train".to_owned(), self.file.uri().to_owned()];
        words.extend(["--target".to_owned(), form.get("target").unwrap_or("COLUMN").to_owned()]);
        let keys = usual[1..].iter().chain(&rare).map(|it| it.key.as_str());
        for key in keys.chain(TICKS.map(|(key, _)| key)) {
            words.extend(form.all(key).map(|value| format!("--{key}={value}")));
        }
        words.extend(form.get("deploy").map(|_| "--deploy".to_owned()));
        let title = format!("Train on {}", api::shown::clip(self.file.name(), 100));
        Page { assets: vec!["data.css"], ..Page::new(title, body).placed(PATH, words) }
    }

    fn ticks(&self, form: &Fields, key: &str, title: &str) -> Markup {
        let ticked = self.named(form, key);
        html! {
            @if !self.columns.is_empty() {
                fieldset.choices id=(key) {
                    legend { (title) }
                    div { @for name in &self.columns {
                        label.tick { input type="checkbox" name=(key) value=(name) checked[ticked.contains(name)]; (clipped(name, 40)) }
                    } }
                }
            }
        }
    }

    /// The columns in a field. A browser changes the line breaks in their names.
    fn named(&self, form: &Fields, key: &str) -> Vec<String> {
        let plain = |name: &str| name.replace("\r\n", "\n").replace('\r', "\n");
        let exact = |sent: &str| {
            let sent = plain(sent);
            self.columns.iter().find(|name| plain(name) == sent).cloned().unwrap_or(sent)
        };
        form.all(key).map(exact).collect()
    }

    fn training(&self, form: &Fields) -> Result<Training> {
        let time: Option<Span> = field(form, "time")?;
        if let Some(time) = time.filter(|it| it.0.as_secs() < SECONDS_MIN) {
            return Err(Problem::invalid(format!(
                "time: found {time}, expected at least {SECONDS_MIN}s"
            )));
        }
        let column = |key: &str| self.named(form, key).pop();
        let target = column("target")
            .ok_or_else(|| Problem::invalid("target: choose the column to predict"))?;
        let horizon = field::<std::num::NonZeroU32>(form, "horizon");
        let horizon = horizon
            .map_err(|_| Problem::invalid("horizon: expected a number of steps, such as 14"))?;
        Ok(Training {
            data: Some(self.file.uri().to_owned()),
            source: Some(self.file.uri().to_owned()),
            target: Some(target),
            seconds: time.map(|it| it.0.as_secs()),
            problem: field(form, "problem")?,
            metric: field(form, "metric")?,
            split_time: column("split-time"),
            split_group: column("split-group"),
            ignore: self.named(form, "ignore"),
            keep: self.named(form, "keep"),
            horizon: horizon.map(u32::from),
            time_column: column("time-column"),
            frequency: field(form, "frequency")?,
            series: self.named(form, "series"),
            ..Training::default()
        })
    }

    /// A conflict means that the user can choose to replace what has the name.
    fn check_name(&self, name: &Name, form: &Fields) -> Result<()> {
        if name.as_str().len() > NAME_CHARS_MAX {
            return Err(Problem::invalid(format!(
                "name: expected at most {NAME_CHARS_MAX} characters"
            )));
        }
        let holders = self.holders(name.as_str());
        if holders.iter().any(|(_, project)| *project != self.visit.client.caller().project) {
            return Err(Problem::invalid(format!(
                "another project uses the name `{name}`: choose another one"
            )));
        }
        if holders.is_empty() || form.get("replace").is_some() {
            return Ok(());
        }
        let kinds =
            Vec::from_iter(holders.iter().map(|(kind, _)| kind.replace('-', " "))).join(", ");
        let message =
            format!("the name `{name}` is in use ({kinds}): choose another one, or tick Replace");
        Err(Problem { status: StatusCode::CONFLICT, message })
    }

    async fn start(&self, form: &Fields) -> Result<String> {
        let (visit, name, training) =
            (&self.visit, super::name(form, "name")?, self.training(form)?);
        let files = place(&visit.client.caller().project, "");
        let files = store::buckets::default_uri(&visit.options.section.uri, &files);
        let workers = visit.client.workers().await?;
        let deploys = form.get("deploy").is_some();
        let pipeline = TrainingPipeline { name: &name, training: &training, deploys };
        let mut spec = pipeline.to_spec(&files, &workers)?;
        coordinator_core::kinds::pipeline::check(&mut spec).map_err(Problem::invalid)?;
        // A second click finds the pipeline of the first.
        let mark = form.get(crate::visit::ONCE).map(|it| (FORM_TAG.to_owned(), it.to_owned()));
        let saved = visit.client.probing().record::<Pipeline>(name.as_str()).await.ok();
        // Another user may take the name meanwhile.
        let expected = if saved.is_some() { Expected::Any } else { Expected::Absent };
        if mark.as_ref().zip(saved).is_none_or(|((tag, own), it)| it.tags.get(tag) != Some(own)) {
            self.check_name(&name, form)?;
        }
        let (client, tags) = (visit.once(form, "pipeline"), mark.into_iter().collect());
        client.apply::<Pipeline>(name.clone(), &spec, tags, expected).await?;
        let run = RunSpec { is_fresh: true, ..RunSpec::new(name) };
        let run = visit.once(form, "run").applied::<PipelineRun>(run.start()).await?;
        Ok(path_of(KIND_PIPELINE_RUN, &run.id))
    }
}

/// The address can have the values of fields.
pub(crate) async fn ask(visit: Visit) -> Result<Response> {
    if visit.query.get("uri").is_none() {
        return Ok(Redirect::to(PATH).into_response());
    }
    let draft = Draft::open(visit).await?;
    let form = match draft.visit.query.get("name") {
        Some(_) => draft.visit.query.clone(),
        None => Fields::default().with("name", Some(&draft.free_name())).with("deploy", Some("1")),
    };
    let is_taken = form.get("name").is_some_and(|name| !draft.holders(name).is_empty());
    Ok(draft.page(&form, None, is_taken).into_response())
}

pub(crate) async fn start(visit: Visit, form: Bytes) -> Result<Response> {
    let (draft, form) = (Draft::open(visit).await?, Fields::parse(&form));
    let started = draft.start(&form).await;
    let asks = started.as_ref().is_err_and(|it| it.status == StatusCode::CONFLICT);
    Ok(super::answer(started, |mistake| draft.page(&form, Some(mistake), asks)))
}
