//! Single analyses: `cluster monitor compare`, `cluster clarify`, the steps of pipelines with their options, and reports.

use std::path::{Path, PathBuf};

use api::protocol::command::{Apply, Expected};
use api::records::Phase;
use api::{ExitClass, Name};
use clap::Args;
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::analysis::{
    ANALYZER, Analysis, AnalysisSpec, BIAS, CLARIFY, Findings, Outcome,
};
use coordinator_core::kinds::child::Child;
use coordinator_core::kinds::monitor::{BASELINE, Monitor};
use coordinator_core::kinds::{Kind, RecordOf};
use requests::monitor::{Columns, Program};
use serde_json::json;
use store::{Store, Tree};

use crate::args::Global;
use crate::commands::transform::address;
use crate::commands::{console, models, table};
use crate::context::{Access, connect};
use crate::error::{CliError, Context, Result};
use crate::reader::Reader;
use crate::{follow, output};

/// The numbers that are printed without `--json`.
const METRICS_SHOWN: usize = 40;

/// What all analyses can be told.
#[derive(Clone, Debug, Args)]
pub struct Common {
    /// The name of the analysis [default: a random one].
    #[arg(long)]
    name: Option<Name>,
    /// A folder that gets its files, as a path or as s3://bucket/key.
    #[arg(long, value_name = "URI")]
    output: Option<String>,
    /// Succeed even if there are violations.
    #[arg(long)]
    allow_violations: bool,
    /// Print its name and return at once.
    #[arg(long, short)]
    detach: bool,
}

/// Two tables.
#[derive(Clone, Debug, Args)]
pub struct Compare {
    /// The table that says what is usual: a file or a folder, as a path or as s3://bucket/key.
    baseline: String,
    /// The table that is checked.
    data: String,
    /// A column that is left out.
    #[arg(long, value_name = "COLUMN")]
    label: Option<String>,
    #[command(flatten)]
    common: Common,
}

/// Bias and explanations.
#[derive(Clone, Debug, Args)]
pub struct Clarify {
    /// The model: NAME, NAME:VERSION or NAME@ALIAS. Without one, only the bias of the data is measured.
    model: Option<String>,
    /// A table with the columns that the model gets, as a path or as s3://bucket/key.
    #[arg(long, value_name = "URI")]
    data: String,
    #[command(flatten)]
    columns: Columns,
    /// Compute how much each column adds to the answers (SHAP) [default: only without --facet].
    #[arg(long, requires = "model")]
    explain: bool,
    /// Explain at most so many rows, which are chosen at random.
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    max_rows: u64,
    /// The analysis.json of an earlier analysis, or its folder. What has become worse is a violation.
    #[arg(long, value_name = "URI")]
    baseline: Option<String>,
    #[command(flatten)]
    common: Common,
}

/// The result of an analysis.
#[derive(Debug, Args)]
pub struct Report {
    /// A monitor or an analysis.
    name: String,
    /// Write the report with its charts to this file.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Show the report with its charts in a browser.
    #[arg(long)]
    open: bool,
}

impl Common {
    fn name(&self, start: &str) -> Result<Name> {
        let random =
            api::random::random_hex::<4>().map_err(|it| CliError::internal(it.to_string()))?;
        self.name.clone().map_or_else(|| Ok(format!("{start}-{random}").parse()?), Ok)
    }

    fn apply(&self, program: Program, model: Option<String>) -> Result<Apply> {
        let command = program.command();
        let (name, must_pass) = (command.name.clone(), !self.allow_violations);
        let output = self.output.as_deref().map(|uri| address("output", uri)).transpose()?;
        let spec = AnalysisSpec { output, model, must_pass, ..AnalysisSpec::of(command) };
        Ok(Apply { expected: Expected::Absent, ..Apply::new(Analysis::NAME, name, json!(spec)) })
    }
}

impl Compare {
    fn apply(&self) -> Result<Apply> {
        let program = Program::new(ANALYZER, &self.common.name("compare")?, Some(&self.data))?;
        let program = program.reads("baseline_dataset", BASELINE, Some(&self.baseline))?;
        self.common.apply(program.with("ground_truth_attribute", self.label.as_ref()), None)
    }
}

impl Clarify {
    fn apply(&self) -> Result<Apply> {
        let (has_model, has_facet) = (self.model.is_some(), !self.columns.facet.is_empty());
        if !has_model && !has_facet {
            return Err(CliError::usage(
                "name a model to explain, or groups to compare with --facet",
            ));
        }
        if !has_facet && self.columns.positive.is_some() {
            return Err(CliError::usage("--positive is only for bias: add --facet"));
        }
        let explains = self.explain || !has_facet;
        let methods = [
            ("pre_training_bias", has_facet),
            ("post_training_bias", has_facet && has_model),
            ("shap", explains),
        ];
        let methods = Vec::from_iter(methods.into_iter().filter(|it| it.1).map(|it| it.0));
        let (module, name) = (if explains { CLARIFY } else { BIAS }, self.common.name("clarify")?);
        let mut program = Program::new(module, &name, Some(&self.data))?
            .finds_answers(&self.columns)
            .with("analysis_config", Some(self.columns.config(&methods)?))
            .with("max_rows", Some(self.max_rows));
        if let Some(uri) = &self.baseline {
            program = program.reads("baseline_constraints", BASELINE, Some(uri))?;
        }
        self.common.apply(program, self.model.clone())
    }
}

/// The analysis of the table `compare` or `clarify` of a pipeline's step.
pub fn step(origin: &str, kind: &str, mut table: toml::Table) -> Result<Child> {
    let mut take = |key: &str| table.remove(key).and_then(|it| Some(it.as_str()?.to_owned()));
    let apply = match kind {
        "compare" => {
            let expected = || CliError::usage("expected the addresses `baseline` and `data`");
            let words =
                [take("baseline").ok_or_else(expected)?, take("data").ok_or_else(expected)?];
            table::options::<Compare>(origin, "monitor compare", &table, words.into())?.apply()
        }
        _ => {
            let words = Vec::from_iter(take("model"));
            table::options::<Clarify>(origin, "clarify", &table, words)?.apply()
        }
    };
    apply.map(Child::Record)
}

/// Refuses a path that does not exist, before a Python environment is made for it.
pub fn check_exists(uri: &str) -> Result<()> {
    let path = Some(uri.trim_start_matches("file://")).filter(|path| !path.contains("://"));
    path.map_or(Ok(()), |path| {
        Path::new(path).metadata().map(drop).or_usage(format!("cannot read `{path}`"))
    })
}

pub(super) async fn compare(global: &Global, args: &Compare) -> Result<()> {
    [&args.baseline, &args.data].into_iter().try_for_each(|uri| check_exists(uri))?;
    run(global, &connect(global).await?, args.apply()?, args.common.detach).await
}

/// `cluster clarify`.
pub async fn clarify(global: &Global, args: &Clarify) -> Result<()> {
    args.baseline.iter().chain([&args.data]).try_for_each(|uri| check_exists(uri))?;
    let (mut apply, client) = (args.apply()?, connect(global).await?);
    if let Some(model) = &args.model {
        // The data of a model of SageMaker's API may have changed in S3.
        apply.spec["model"] = json!(models::deployable(global, &client, model).await?);
    }
    run(global, &client, apply, args.common.detach).await
}

async fn run(global: &Global, client: &ClusterClient, apply: Apply, detach: bool) -> Result<()> {
    let record = client.applied::<Analysis>(apply).await?;
    let id = &record.id;
    if detach {
        let text =
            format!("started analysis `{id}`; `cluster monitor report {id}` shows its result");
        output::result(global, &record, &text);
        return Ok(());
    }
    follow::record(client, Analysis::NAME, id, global.json).await?;
    tell(global, &client.record::<Analysis>(id).await?)
}

/// Prints what an analysis has found. An error if it has failed.
pub(super) fn tell(global: &Global, analysis: &RecordOf<Analysis>) -> Result<()> {
    let (id, status) = (&analysis.id, &analysis.status);
    if status.findings.is_some() {
        print(global, analysis);
    }
    let text = format!("analysis `{id}` {}", follow::sentence(status.phase, &status.reason));
    let error = match status.phase {
        Phase::Succeeded => return Ok(()),
        Phase::Stopped => CliError::new(ExitClass::JobStopped, text),
        _ => CliError::new(ExitClass::JobFailed, text),
    };
    Err(match (&status.findings, &status.command) {
        (Some(_), _) => error.told_by_result(),
        (None, Some(command)) => {
            error.with_hint(format!("`cluster logs {command}` shows its output"))
        }
        (None, None) => error,
    })
}

fn print(global: &Global, analysis: &RecordOf<Analysis>) {
    let (id, status) = (&analysis.id, &analysis.status);
    output::result(global, analysis, &format!("analysis `{id}`: {}", output::cell(&status.reason)));
    let Some(found) = status.findings.as_ref().filter(|_| !global.json) else { return };
    if !found.violations.is_empty() {
        let rows = found.violations.iter().map(|it| [&it.name, &it.check, &it.description]);
        output::table(
            &["of", "check", "violation"],
            rows.map(|it| it.map(String::clone).into()).collect(),
            "",
        );
    } else if found.outcome != Outcome::NoData {
        // The statistics of each column are for the report.
        let numbers = found.metrics.iter().filter(|(name, _)| {
            !name.starts_with("feature_") || analysis.spec.command.module() != Some(ANALYZER)
        });
        let rows = numbers
            .take(METRICS_SHOWN)
            .map(|(name, it)| vec![name.clone(), api::shown::metric(*it)]);
        output::rows(rows.collect());
    }
    print_reservations(found);
    if found.report.is_some() {
        output::line(&format!(
            "`cluster monitor report {id} --open` shows the whole report, with charts"
        ));
    }
}

/// Prints what the verdict leaves out, and what was guessed.
pub(super) fn print_reservations(found: &Findings) {
    for it in &found.warnings {
        output::line(&output::cell(&format!("warning: {}: {}", it.name, it.description)));
    }
    for it in &found.untested {
        output::line(&output::cell(&format!("not tested: {}: {}", it.name, it.reason)));
    }
    found.notes.iter().for_each(|note| output::line(&format!("note: {}", output::cell(note))));
}

/// The analysis of the last run of a monitor.
pub(super) async fn last_of(
    client: &ClusterClient,
    monitor: &RecordOf<Monitor>,
) -> Result<RecordOf<Analysis>> {
    let (name, status) = (&monitor.name, &monitor.status);
    let id = match &status.last {
        Some(last) => last.analysis.as_ref().ok_or_else(|| {
            CliError::new(ExitClass::JobFailed, format!("monitor `{name}`: {}", last.reason))
        })?,
        None => status.baseline.as_ref().map(|(id, _)| id).ok_or_else(|| {
            CliError::new(
                ExitClass::NotFound,
                format!("monitor `{name}` has no result yet: {}", status.reason),
            )
        })?,
    };
    Ok(client.record::<Analysis>(id).await?)
}

pub(super) async fn report(global: &Global, args: &Report) -> Result<()> {
    let reader = Reader::find(global).await?;
    let analysis = match reader.record::<Monitor>(&args.name).await {
        Err(ClientError::NotFound(missing)) => match reader.record::<Analysis>(&args.name).await {
            Err(ClientError::NotFound(_)) => return Err(ClientError::NotFound(missing).into()),
            found => found?,
        },
        monitor => last_of(&reader, &monitor?).await?,
    };
    print(global, &analysis);
    if args.html.is_none() && !args.open {
        return Ok(());
    }
    let (id, status) = (&analysis.id, &analysis.status);
    let missing = || CliError::new(ExitClass::NotFound, format!("analysis `{id}` has no report"));
    let place =
        status.findings.as_ref().and_then(|it| it.report.as_ref()).zip(status.command.as_ref());
    let (path, command) = place.ok_or_else(missing)?;
    let (_, section) = Access::find(global)?;
    let store = Store::open(&section, &section.uri).or_usage("cannot open the store")?;
    let saved = Tree::of_saved(&store, command).await?;
    let (_, file) = saved.files().find(|(known, _)| *known == path).ok_or_else(missing)?;
    let page = store.get(&file.key).await?;
    if let Some(file) = &args.html {
        std::fs::write(file, &page).or_usage(format!("cannot write `{}`", file.display()))?;
    }
    if args.open && !console::browse(global, "report.html", &page)? {
        return Err(CliError::usage("this machine has no browser")
            .with_hint("--html FILE writes the report, and the console shows it"));
    }
    Ok(())
}
