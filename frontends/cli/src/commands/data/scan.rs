//! `cluster data scan`: runs a job's data loader without its model.

use std::time::Duration;

use api::schema::Engine;
use indicatif::ProgressBar;
use trainer::{ScanOptions, ScanReport};

use super::store_settings;
use crate::args::{DataScanArgs, GlobalArgs};
use crate::commands::job_file::read_job;
use crate::commands::library;
use crate::error::{CliError, Result};
use crate::output;

/// Runs the command.
pub async fn run(global: &GlobalArgs, args: &DataScanArgs) -> Result<()> {
    let store = store_settings(global)?;
    let spec = read_job(&global.for_local_run(), &args.job).await?;
    if library::for_job(&spec).is_some()
        || algorithms::find_algorithm(&spec.algorithm)?.schema().engine != Engine::Network
    {
        let message = "only `transformer`, and `image-classification` without pretrained weights, \
            can be scanned";
        return Err(CliError::usage(message).with_hint("use `cluster data check`"));
    }

    let DataScanArgs { rank, ranks, start_step, steps, rate, .. } = *args;
    let options = ScanOptions { rank, ranks, start_step, steps, rate };
    let progress_bar = ProgressBar::no_length();
    let result = trainer::scan_data(&spec, &store, options, &|finished_steps, total_steps| {
        progress_bar.set_length(total_steps);
        progress_bar.set_position(finished_steps);
    });
    progress_bar.finish_and_clear();

    print_report(global, &result?);
    Ok(())
}

fn print_report(global: &GlobalArgs, report: &ScanReport) {
    let ScanReport { steps, samples, tokens, training_samples, .. } = *report;
    let startup_seconds = report.startup.as_secs_f64();
    let elapsed = report.elapsed.max(Duration::from_nanos(1));
    // The first step belongs to the startup.
    let samples_per_second = (samples - samples / steps) as f64 / elapsed.as_secs_f64();
    let waiting_fraction = report.waiting.div_duration_f64(elapsed);

    let document = serde_json::json!({
        "data": report.channels,
        "training_samples": training_samples,
        "steps": steps,
        "samples": samples,
        "tokens": tokens,
        "startup_seconds": startup_seconds,
        "seconds": elapsed.as_secs_f64(),
        "samples_per_second": samples_per_second,
        "waiting_fraction": waiting_fraction,
        "batching_fraction": report.batching.div_duration_f64(elapsed),
    });

    let mut lines = Vec::from_iter(report.channels.iter().map(ToString::to_string));
    lines.push(format!(
        "read {samples} samples; the first step was ready after {startup_seconds:.1} s"
    ));
    if steps > 1 {
        lines.push(format!(
            "then {samples_per_second:.0} samples/s, waiting for data {:.1} % of the time",
            100.0 * waiting_fraction
        ));
    }
    if let Some(reason) = report.repeat_reason {
        lines.push(format!(
            "note: some of the {training_samples} training samples repeat, because {reason}"
        ));
    }
    output::print_result(global, &document, &lines.join("\n"));
}
