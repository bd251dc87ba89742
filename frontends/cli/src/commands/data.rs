//! Commands for training data: `cluster data check` and `cluster data pack`. `cluster submit` also
//! uses this module to check a job's channels (its named inputs).

use std::path::Path;
use std::time::Duration;

use api::JobSpec;
use api::data_report::ChannelReport;
use api::spec::buckets::Gathered;
use data::{
    Channel, DataError, LocalChannels, PackOptions, crate_sources, pack as make_pack,
    read_crate_names,
};
use indicatif::{ProgressBar, ProgressStyle};

use super::job_file::{pack_progress, read_job};
use super::library;
use crate::args::{Check, Global, JobFile, Pack};
use crate::context::{Access, load_config};
use crate::error::{CliError, Result};
use crate::output;

/// Reads and checks a job's data as its ranks will. Returns `None` if any data is not on this host,
/// exceeds `limit` bytes, or is read by a Python library.
pub fn read(spec: &JobSpec, limit: Option<u64>) -> Result<Option<Vec<ChannelReport>>> {
    // The files that a manifest lists can be anywhere.
    if library::of(spec).is_some() || !spec.selections().is_empty() {
        return Ok(None);
    }

    let mut local = LocalChannels::new();
    for (name, channel) in &spec.channels {
        let Some(path) = channel.uri.strip_prefix("file://") else { return Ok(None) };
        local.insert(name.clone(), path.into());
    }

    let mut left = limit.unwrap_or(u64::MAX);
    if limit.is_some() && !local.values().all(|path| fits(path, &mut left)) {
        return Ok(None);
    }
    open(spec, &local).map(Some)
}

/// Subtracts the size of a file or folder from `remaining_bytes`. Returns `false` if it does not
/// fit.
fn fits(path: &Path, left: &mut u64) -> bool {
    /// Every file counts as at least this large, because reading a small file takes time too.
    const FILE_BYTES: u64 = 4 << 10;
    // Do not follow symlinks, because they may form a loop.
    let Ok(metadata) = std::fs::symlink_metadata(path) else { return true };
    if let (true, Ok(entries)) = (metadata.is_dir(), std::fs::read_dir(path)) {
        return entries.flatten().all(|entry| fits(&entry.path(), left));
    }

    let rest = left.checked_sub(metadata.len().max(FILE_BYTES));
    *left = rest.unwrap_or_default();
    rest.is_some()
}

fn open(spec: &JobSpec, local: &LocalChannels) -> Result<Vec<ChannelReport>> {
    let bar = reading();
    let problem = algorithms::algorithm(&spec.algorithm)?.open(spec, local);
    bar.finish_and_clear();
    Ok(problem?.reports())
}

/// Starts a "reading data" spinner on the terminal.
fn reading() -> ProgressBar {
    let bar = ProgressBar::new_spinner().with_message("reading data");
    if let Ok(style) = ProgressStyle::with_template("  {spinner} {msg} ({elapsed})") {
        bar.set_style(style);
    }
    bar.enable_steady_tick(Duration::from_millis(200));
    bar
}

/// Runs `cluster data check`.
pub async fn check(global: &Global, args: &Check) -> Result<()> {
    // No cluster is needed. If there is one, URIs are resolved as they are for its jobs.
    let configured = load_config(global)?.store;
    let store = Access::find(global).map_or(configured, |(_, store)| store);
    let localize = |spec: &JobSpec| {
        trainer::localize_selected(&spec.channel_uris(), &spec.selections(), &store)
    };

    let reports = match args.channels.as_slice() {
        [job] if job.ends_with(".toml") => {
            let file = JobFile { path: job.into(), overrides: Vec::new() };
            let mut spec = read_job(&global.local(), &file).await?;
            spec.allow_skipped |= args.allow_skipped;
            match library::of(&spec).map(|it| &it.schema.hyperparameters) {
                None => open(&spec, &localize(&spec)?)?,
                Some(all) if all.iter().any(|it| it.name == "ignored_columns") => {
                    check_for_trees(&spec, &localize(&spec)?)?
                }
                Some(_) => {
                    let text =
                        format!("`{}` checks its data itself, when it starts", spec.algorithm);
                    let hint = "`cluster data check FILE` reads one file";
                    return Err(CliError::usage(text).with_hint(hint));
                }
            }
        }
        channels => {
            let mut found = Vec::new();
            for (at, text) in channels.iter().enumerate() {
                let (name, uri) = match text.split_once('=') {
                    // A path may contain `=`, too.
                    Some((name, uri)) if !Path::new(text).exists() => (name, uri),
                    _ => (if at == 0 { "train" } else { "validation" }, text.as_str()),
                };
                let spec = JobSpec::of_channel(name, uri)?;
                found.extend(localize(&spec)?);
            }

            let channels: Vec<Channel<'_>> = found
                .iter()
                .map(|(name, path)| Channel {
                    allow_skipped: args.allow_skipped,
                    ..Channel::new(name, path)
                })
                .collect();

            let bar = reading();
            let reports = check_files(&channels, args.rows);
            bar.finish_and_clear();
            reports?
        }
    };

    for report in &reports {
        output::result(global, report, &report.to_string());
    }
    Ok(())
}

/// Reads the columns that a boosted-trees job uses.
fn check_for_trees(spec: &JobSpec, local: &LocalChannels) -> Result<Vec<ChannelReport>> {
    let given = serde_json::json!(spec.hyperparameters);
    let text = |name: &str| given[name].as_str().unwrap_or_default().to_owned();
    let options = tables::Options {
        label: Some(text("label")).filter(|it| !it.is_empty()),
        ignored_columns: text("ignored_columns"),
        categorical_columns: text("categorical_columns"),
        feature_dim: None,
    };
    let channels = ["train", "validation", "test"].into_iter().filter_map(|name| {
        Some(Channel { allow_skipped: spec.allow_skipped, ..Channel::new(name, local.get(name)?) })
    });

    eprintln!(
        "note: features are counted as for the built-in learners; `{}` checks the labels when it starts",
        spec.algorithm
    );
    Ok(tables::check(&Vec::from_iter(channels), &options)?)
}

/// Reads images or text, or else rows of features.
fn check_files(channels: &[Channel<'_>], are_rows: bool) -> Result<Vec<ChannelReport>> {
    let as_rows = || Ok(tables::check(channels, &tables::Options::default())?);
    if are_rows || channels.iter().all(tables::holds_records) {
        return as_rows();
    }

    let lacks_images = |(channel, report): (&Channel<'_>, &ChannelReport)| {
        channel.path.join(Gathered::FILE).is_file() && report.tokens.is_some()
    };
    match data::check(channels) {
        Ok(reports) if channels.iter().zip(&reports).any(lacks_images) => {
            Err(CliError::usage("the manifest names no image that exists")
                .with_hint("`cluster data check JOB.toml` reads it as the job's algorithm does"))
        }
        Err(DataError::Malformed { has_other_rows: true, .. }) => as_rows(),
        Err(error @ DataError::Malformed { .. }) => {
            Err(CliError::from(error).with_hint("if the data are rows of features, add --rows"))
        }
        reports => Ok(reports?),
    }
}

/// Packs text files into one file of tokens.
pub fn pack(global: &Global, args: &Pack) -> Result<()> {
    let mut inputs = args.inputs.clone();
    if let (Some(list), Some(lock)) = (&args.crates, &args.lock) {
        let names = read_crate_names(list)?;
        inputs.extend(crate_sources(lock, None, &names)?);
    }
    if inputs.is_empty() {
        return Err(CliError::usage("nothing to pack: give files, folders or --crates"));
    }

    let report = make_pack(PackOptions {
        inputs,
        output: args.output.clone(),
        tokenizer: args.tokenizer.clone(),
        extensions: args.extensions.clone(),
        allow_skipped: args.allow_skipped,
        progress: &mut pack_progress(),
    })?;

    let text = format!(
        "{}\n{} of text, vocabulary of {} tokens, digest {}\nunigram entropy: {:.4} nats per token",
        report.found,
        output::bytes(report.bytes),
        report.vocabulary,
        report.digest,
        report.unigram_entropy
    );
    let mut document = serde_json::json!(report);
    document["skipped"] = report.found.left_out.iter().map(|one| one.count).sum::<u64>().into();
    output::result(global, &document, &text);
    Ok(())
}
