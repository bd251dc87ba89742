//! One-off drift, bias and explainability analyses: `cluster monitor compare`, `cluster clarify`
//! and the matching pipeline steps. Also prints their reports.

use std::path::{Path, PathBuf};

use api::protocol::command::{ApplyRequest, Precondition};
use api::records::Phase;
use api::{ExitClass, Name};
use clap::Args;
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::analysis::{
    ANALYZER_MODULE, Analysis, AnalysisOutcome, AnalysisSpec, BIAS_MODULE, CLARIFY_MODULE, Findings,
};
use coordinator_core::kinds::child::ChildSpec;
use coordinator_core::kinds::monitor::{BASELINE_CHANNEL, Monitor};
use coordinator_core::kinds::{Kind, RecordOf};
use requests::monitor::{AnalysisCommand, ColumnArgs};
use serde_json::json;
use store::{FileTree, Store};

use crate::args::GlobalArgs;
use crate::commands::transform::absolute_uri;
use crate::commands::{console, models, table};
use crate::context::{ClusterAccess, connect};
use crate::error::{CliError, ErrorContext, Result};
use crate::reader::RecordReader;
use crate::{follow, output};

/// The maximum number of metrics to print without `--json`.
const MAX_SHOWN_METRICS: usize = 40;

/// The flags that all analyses share.
#[derive(Clone, Debug, Args)]
pub struct AnalysisFlags {
    /// The name of the analysis [default: a random one].
    #[arg(long)]
    name: Option<Name>,
    /// The folder to write the result files to, as a path or as s3://bucket/key.
    #[arg(long, value_name = "URI")]
    output: Option<String>,
    /// Succeed even if there are violations.
    #[arg(long)]
    allow_violations: bool,
    /// Print the name of the analysis and return at once.
    #[arg(long, short)]
    detach: bool,
}

/// Arguments of `cluster monitor compare`.
#[derive(Clone, Debug, Args)]
pub struct CompareTablesArgs {
    /// The reference table: a file or a folder, as a path or as s3://bucket/key.
    baseline: String,
    /// The table to check against the baseline.
    data: String,
    /// The label column, which is excluded from the comparison.
    #[arg(long, value_name = "COLUMN")]
    label: Option<String>,
    #[command(flatten)]
    common: AnalysisFlags,
}

/// Arguments of `cluster clarify`.
#[derive(Clone, Debug, Args)]
pub struct ClarifyArgs {
    /// The model: NAME, NAME:VERSION or NAME@ALIAS. Without one, only the bias of the data is measured.
    model: Option<String>,
    /// A table with the model's input columns, as a path or as s3://bucket/key.
    #[arg(long, value_name = "URI")]
    data: String,
    #[command(flatten)]
    columns: ColumnArgs,
    /// Compute how much each column contributes to the predictions (SHAP) [default: only without
    /// --facet].
    #[arg(long, requires = "model")]
    explain: bool,
    /// Explain at most this many rows, chosen at random.
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    max_rows: u64,
    /// The analysis.json of an earlier analysis, or its folder. Any result that has become worse is
    /// a violation.
    #[arg(long, value_name = "URI")]
    baseline: Option<String>,
    #[command(flatten)]
    common: AnalysisFlags,
}

/// Arguments of `cluster monitor report`.
#[derive(Debug, Args)]
pub struct ReportArgs {
    /// A monitor or an analysis.
    name: String,
    /// Write the report with its charts to this file.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Show the report with its charts in a browser.
    #[arg(long)]
    open: bool,
}

impl AnalysisFlags {
    fn analysis_name(&self, prefix: &str) -> Result<Name> {
        let suffix =
            api::random::random_hex::<4>().map_err(|it| CliError::internal(it.to_string()))?;
        self.name.clone().map_or_else(|| Ok(format!("{prefix}-{suffix}").parse()?), Ok)
    }

    fn to_request(
        &self,
        analysis_command: AnalysisCommand,
        model: Option<String>,
    ) -> Result<ApplyRequest> {
        let command = analysis_command.into_spec();
        let name = command.name.clone();
        let must_pass = !self.allow_violations;
        let output = self.output.as_deref().map(|uri| absolute_uri("output", uri)).transpose()?;
        let spec = AnalysisSpec { output, model, must_pass, ..AnalysisSpec::from_command(command) };
        Ok(ApplyRequest {
            expected: Precondition::Absent,
            ..ApplyRequest::new(Analysis::NAME, name, json!(spec))
        })
    }
}

impl CompareTablesArgs {
    fn to_request(&self) -> Result<ApplyRequest> {
        let analysis_command = AnalysisCommand::new(
            ANALYZER_MODULE,
            &self.common.analysis_name("compare")?,
            Some(&self.data),
        )?;
        let analysis_command = analysis_command.with_channel(
            "baseline_dataset",
            BASELINE_CHANNEL,
            Some(&self.baseline),
        )?;
        self.common.to_request(
            analysis_command.with_env("ground_truth_attribute", self.label.as_ref()),
            None,
        )
    }
}

impl ClarifyArgs {
    fn to_request(&self) -> Result<ApplyRequest> {
        let has_model = self.model.is_some();
        // A facet is a column that defines the groups to compare for bias.
        let has_facet = !self.columns.facet.is_empty();
        if !has_model && !has_facet {
            return Err(CliError::usage(
                "specify a model to explain, or groups to compare with --facet",
            ));
        }
        if !has_facet && self.columns.positive.is_some() {
            return Err(CliError::usage("--positive is only for bias: add --facet"));
        }

        let should_explain = self.explain || !has_facet;
        let methods = [
            ("pre_training_bias", has_facet),
            ("post_training_bias", has_facet && has_model),
            ("shap", should_explain),
        ];
        let methods = Vec::from_iter(methods.into_iter().filter(|it| it.1).map(|it| it.0));

        let module = if should_explain { CLARIFY_MODULE } else { BIAS_MODULE };
        let name = self.common.analysis_name("clarify")?;
        let mut analysis_command = AnalysisCommand::new(module, &name, Some(&self.data))?
            .with_response_fields(&self.columns)
            .with_env("analysis_config", Some(self.columns.clarify_config(&methods)?))
            .with_env("max_rows", Some(self.max_rows));
        if let Some(uri) = &self.baseline {
            analysis_command = analysis_command.with_channel(
                "baseline_constraints",
                BASELINE_CHANNEL,
                Some(uri),
            )?;
        }
        self.common.to_request(analysis_command, self.model.clone())
    }
}

/// Parses the `compare` or `clarify` table of a pipeline step.
pub fn parse_step(origin: &str, kind: &str, mut table: toml::Table) -> Result<ChildSpec> {
    let mut take_string =
        |key: &str| table.remove(key).and_then(|it| Some(it.as_str()?.to_owned()));
    let request = match kind {
        "compare" => {
            let usage_error = || CliError::usage("expected URIs for `baseline` and `data`");
            let positional_args = [
                take_string("baseline").ok_or_else(usage_error)?,
                take_string("data").ok_or_else(usage_error)?,
            ];
            table::parse_options::<CompareTablesArgs>(
                origin,
                "monitor compare",
                &table,
                positional_args.into(),
            )?
            .to_request()
        }
        _ => {
            let positional_args = Vec::from_iter(take_string("model"));
            table::parse_options::<ClarifyArgs>(origin, "clarify", &table, positional_args)?
                .to_request()
        }
    };
    request.map(ChildSpec::Record)
}

/// Rejects a local path that does not exist, before time is spent on creating a Python environment.
pub fn check_path_exists(uri: &str) -> Result<()> {
    let path = Some(uri.trim_start_matches("file://")).filter(|path| !path.contains("://"));
    path.map_or(Ok(()), |path| {
        Path::new(path).metadata().map(drop).or_usage(format!("cannot read `{path}`"))
    })
}

pub(super) async fn compare(global: &GlobalArgs, args: &CompareTablesArgs) -> Result<()> {
    [&args.baseline, &args.data].into_iter().try_for_each(|uri| check_path_exists(uri))?;
    run_analysis(global, &connect(global).await?, args.to_request()?, args.common.detach).await
}

/// Runs `cluster clarify`.
pub async fn clarify(global: &GlobalArgs, args: &ClarifyArgs) -> Result<()> {
    args.baseline.iter().chain([&args.data]).try_for_each(|uri| check_path_exists(uri))?;
    let mut request = args.to_request()?;
    let client = connect(global).await?;
    if let Some(model) = &args.model {
        // Resolve the version now. For a model from the SageMaker API, this picks up changes to its
        // data in S3.
        request.spec["model"] = json!(models::resolve_deployable_id(global, &client, model).await?);
    }
    run_analysis(global, &client, request, args.common.detach).await
}

async fn run_analysis(
    global: &GlobalArgs,
    client: &ClusterClient,
    request: ApplyRequest,
    detach: bool,
) -> Result<()> {
    let record = client.apply_request::<Analysis>(request).await?;
    let id = &record.id;
    if detach {
        let message =
            format!("started analysis `{id}`; `cluster monitor report {id}` shows its result");
        output::print_result(global, &record, &message);
        return Ok(());
    }

    follow::follow_record(client, Analysis::NAME, id, global.json).await?;
    report_outcome(global, &client.record::<Analysis>(id).await?)
}

/// Prints an analysis's findings. Returns an error unless the analysis succeeded.
pub(super) fn report_outcome(global: &GlobalArgs, analysis: &RecordOf<Analysis>) -> Result<()> {
    let id = &analysis.id;
    let status = &analysis.status;
    if status.findings.is_some() {
        print_analysis(global, analysis);
    }

    let message =
        format!("analysis `{id}` {}", follow::format_status(status.phase, &status.reason));
    let error = match status.phase {
        Phase::Succeeded => return Ok(()),
        Phase::Stopped => CliError::new(ExitClass::JobStopped, message),
        _ => CliError::new(ExitClass::JobFailed, message),
    };
    Err(match (&status.findings, &status.command) {
        (Some(_), _) => error.mark_reported_in_result(),
        (None, Some(command)) => {
            error.with_hint(format!("`cluster logs {command}` shows its output"))
        }
        (None, None) => error,
    })
}

fn print_analysis(global: &GlobalArgs, analysis: &RecordOf<Analysis>) {
    let id = &analysis.id;
    let status = &analysis.status;
    output::print_result(
        global,
        analysis,
        &format!("analysis `{id}`: {}", output::sanitize(&status.reason)),
    );
    let Some(findings) = status.findings.as_ref().filter(|_| !global.json) else { return };

    if !findings.violations.is_empty() {
        let rows = findings.violations.iter().map(|it| [&it.name, &it.check, &it.description]);
        output::print_table(
            &["of", "check", "violation"],
            rows.map(|it| it.map(String::clone).into()).collect(),
            "",
        );
    } else if findings.outcome != AnalysisOutcome::NoData {
        // Per-column statistics appear only in the full report.
        let metrics = findings.metrics.iter().filter(|(name, _)| {
            !name.starts_with("feature_") || analysis.spec.command.module() != Some(ANALYZER_MODULE)
        });
        let rows = metrics
            .take(MAX_SHOWN_METRICS)
            .map(|(name, value)| vec![name.clone(), api::display::format_metric(*value)]);
        output::print_rows(rows.collect());
    }

    print_caveats(findings);
    if findings.report.is_some() {
        output::print_line(&format!(
            "`cluster monitor report {id} --open` shows the whole report, with charts"
        ));
    }
}

/// Prints the warnings, skipped checks and assumptions, which do not affect whether the analysis
/// passes.
pub(super) fn print_caveats(findings: &Findings) {
    for warning in &findings.warnings {
        output::print_line(&output::sanitize(&format!(
            "warning: {}: {}",
            warning.name, warning.description
        )));
    }
    for skipped_check in &findings.untested {
        output::print_line(&output::sanitize(&format!(
            "not tested: {}: {}",
            skipped_check.name, skipped_check.reason
        )));
    }
    findings
        .notes
        .iter()
        .for_each(|note| output::print_line(&format!("note: {}", output::sanitize(note))));
}

/// Returns the analysis from a monitor's last run, or its baseline analysis if it has not run yet.
pub(super) async fn latest_analysis(
    client: &ClusterClient,
    monitor: &RecordOf<Monitor>,
) -> Result<RecordOf<Analysis>> {
    let name = &monitor.name;
    let status = &monitor.status;
    let id = match &status.last_run {
        Some(last_run) => last_run.analysis.as_ref().ok_or_else(|| {
            CliError::new(ExitClass::JobFailed, format!("monitor `{name}`: {}", last_run.reason))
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

pub(super) async fn show_report(global: &GlobalArgs, args: &ReportArgs) -> Result<()> {
    let reader = RecordReader::find(global).await?;
    let analysis = match reader.record::<Monitor>(&args.name).await {
        Err(ClientError::NotFound(not_found)) => {
            match reader.record::<Analysis>(&args.name).await {
                Err(ClientError::NotFound(_)) => {
                    return Err(ClientError::NotFound(not_found).into());
                }
                result => result?,
            }
        }
        monitor => latest_analysis(&reader, &monitor?).await?,
    };

    print_analysis(global, &analysis);
    if args.html.is_none() && !args.open {
        return Ok(());
    }

    let id = &analysis.id;
    let status = &analysis.status;
    let not_found = || CliError::new(ExitClass::NotFound, format!("analysis `{id}` has no report"));
    let location =
        status.findings.as_ref().and_then(|it| it.report.as_ref()).zip(status.command.as_ref());
    let (path, command) = location.ok_or_else(not_found)?;

    let (_, store_config) = ClusterAccess::find(global)?;
    let store = Store::open(&store_config, &store_config.uri).or_usage("cannot open the store")?;
    let saved_files = FileTree::load_saved(&store, command).await?;
    let (_, file) =
        saved_files.files().find(|(saved_path, _)| *saved_path == path).ok_or_else(not_found)?;
    let page = store.get(&file.key).await?;

    if let Some(file) = &args.html {
        std::fs::write(file, &page).or_usage(format!("cannot write `{}`", file.display()))?;
    }
    if args.open && !console::open_in_browser(global, "report.html", &page)? {
        return Err(CliError::usage("this machine has no browser")
            .with_hint("--html FILE writes the report, and the console shows it"));
    }
    Ok(())
}
