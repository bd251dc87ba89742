//! Commands for training data: `cluster data check` and `cluster data pack`. `cluster submit` also
//! uses this module to check a job's channels (its named inputs).

pub mod scan;

use std::path::Path;
use std::time::Duration;

use api::JobSpec;
use api::config::StoreSection;
use api::data_report::ChannelReport;
use api::spec::buckets::ManifestIndex;
use data::{
    Channel, DataError, LocalChannels, PackOptions, find_crate_sources, pack as make_pack,
    read_crate_names,
};
use indicatif::{ProgressBar, ProgressStyle};

use super::job_file::{pack_progress, read_job};
use super::library;
use crate::args::{DataCheckArgs, DataPackArgs, GlobalArgs, JobFileArgs};
use crate::context::{ClusterAccess, load_config};
use crate::error::{CliError, Result};
use crate::output;

/// Reads and checks a job's data as its ranks will. Returns `None` if any data is not on this host,
/// exceeds `max_bytes`, or is read by a Python library.
pub fn check_local_data(
    spec: &JobSpec,
    max_bytes: Option<u64>,
) -> Result<Option<Vec<ChannelReport>>> {
    // A selection picks a channel's files with a manifest, and those files may not be on this host.
    if library::for_job(spec).is_some() || !spec.selections().is_empty() {
        return Ok(None);
    }

    let mut local_channels = LocalChannels::default();
    for (name, channel) in &spec.channels {
        let Some(path) = channel.uri.strip_prefix("file://") else { return Ok(None) };
        local_channels.paths.insert(name.clone(), path.into());
    }

    let mut remaining_bytes = max_bytes.unwrap_or(u64::MAX);
    if max_bytes.is_some()
        && !local_channels.paths.values().all(|path| fits_in_budget(path, &mut remaining_bytes))
    {
        return Ok(None);
    }

    for (name, path) in &local_channels.paths {
        path.metadata().map_err(|error| Channel::new(name, path).source().unreadable(error))?;
    }
    open_channels(spec, &StoreSection::default()).map(Some)
}

/// Subtracts the size of a file or folder from `remaining_bytes`. Returns `false` if it does not
/// fit.
fn fits_in_budget(path: &Path, remaining_bytes: &mut u64) -> bool {
    /// Every file counts as at least this large, because reading a small file takes time too.
    const MIN_FILE_BYTES: u64 = 4 << 10;
    // Do not follow symlinks, because they may form a loop.
    let Ok(metadata) = std::fs::symlink_metadata(path) else { return true };
    if let (true, Ok(entries)) = (metadata.is_dir(), std::fs::read_dir(path)) {
        return entries.flatten().all(|entry| fits_in_budget(&entry.path(), remaining_bytes));
    }

    let new_remaining = remaining_bytes.checked_sub(metadata.len().max(MIN_FILE_BYTES));
    *remaining_bytes = new_remaining.unwrap_or_default();
    new_remaining.is_some()
}

fn open_channels(spec: &JobSpec, store: &StoreSection) -> Result<Vec<ChannelReport>> {
    let spinner = start_spinner();
    let training_problem = trainer::open_task(spec, store);
    spinner.finish_and_clear();
    Ok(training_problem?.reports())
}

/// Starts a "reading data" spinner on the terminal.
fn start_spinner() -> ProgressBar {
    let spinner = ProgressBar::new_spinner().with_message("reading data");
    if let Ok(style) = ProgressStyle::with_template("  {spinner} {msg} ({elapsed})") {
        spinner.set_style(style);
    }
    spinner.enable_steady_tick(Duration::from_millis(200));
    spinner
}

/// Returns the settings for resolving URIs. They are those of the cluster, if there is one.
fn store_settings(global: &GlobalArgs) -> Result<StoreSection> {
    let configured_store = load_config(global)?.store;
    Ok(ClusterAccess::find(global).map_or(configured_store, |(_, store)| store))
}

/// Runs `cluster data check`.
pub async fn check(global: &GlobalArgs, args: &DataCheckArgs) -> Result<()> {
    let store = store_settings(global)?;
    let resolve_local_paths = |spec: &JobSpec| trainer::localize_channels(spec, &store, &|| ());

    let reports = match args.channels.as_slice() {
        [job] if job.ends_with(".toml") => {
            if args.encoding.is_some() {
                return Err(CliError::usage("--encoding does not apply to a job file")
                    .with_hint("add `charset=NAME` to the channel's content_type"));
            }
            if args.sheet.is_some() {
                return Err(CliError::usage("--sheet does not apply to a job file")
                    .with_hint("add `sheet=NAME` to the channel's content_type"));
            }
            let file = JobFileArgs { path: job.into(), overrides: Vec::new() };
            let mut spec = read_job(&global.for_local_run(), &file).await?;
            spec.allow_skipped |= args.allow_skipped;
            match library::for_job(&spec).map(|it| &it.schema.hyperparameters) {
                None => open_channels(&spec, &store)?,
                // This hyperparameter identifies the boosted-trees libraries.
                Some(hyperparameters)
                    if hyperparameters.iter().any(|it| it.name == "ignored_columns") =>
                {
                    check_tree_columns(&spec, &resolve_local_paths(&spec)?)?
                }
                Some(_) => {
                    let message =
                        format!("`{}` checks its data itself, when it starts", spec.algorithm);
                    let hint = "`cluster data check FILE` reads one file";
                    return Err(CliError::usage(message).with_hint(hint));
                }
            }
        }
        channels => {
            let mut local_paths = Vec::new();
            for (index, argument) in channels.iter().enumerate() {
                let (name, uri) = match argument.split_once('=') {
                    // A path may contain `=`, too.
                    Some((name, uri)) if !Path::new(argument).exists() => (name, uri),
                    _ => (if index == 0 { "train" } else { "validation" }, argument.as_str()),
                };
                let spec = JobSpec::from_channel(name, uri)?;
                let LocalChannels { paths, mut streams, .. } = resolve_local_paths(&spec)?;
                for (name, path) in paths {
                    let stream = streams.remove(&name);
                    local_paths.push((name, path, stream));
                }
            }

            // Without a media type, the format is still detected.
            let charset = args.encoding.iter().map(|name| format!("; charset={name}"));
            let sheet = args.sheet.iter().map(|name| format!("; sheet={name}"));
            let parameters: String = charset.chain(sheet).collect();
            let content_type = Some(parameters).filter(|it| !it.is_empty());
            let channels: Vec<Channel<'_>> = local_paths
                .iter()
                .map(|(name, path, stream)| Channel {
                    stream: stream.as_ref(),
                    content_type: content_type.as_deref(),
                    allow_skipped: args.allow_skipped,
                    has_job_file: false,
                    ..Channel::new(name, path)
                })
                .collect();

            let spinner = start_spinner();
            let reports = check_files(&channels, args.rows);
            spinner.finish_and_clear();
            reports?
        }
    };

    for report in &reports {
        output::print_result(global, report, &report.to_string());
    }
    Ok(())
}

/// Reads the columns that a boosted-trees job uses.
fn check_tree_columns(
    spec: &JobSpec,
    local_channels: &LocalChannels,
) -> Result<Vec<ChannelReport>> {
    let hyperparameters = serde_json::json!(spec.hyperparameters);
    let string_value = |name: &str| hyperparameters[name].as_str().unwrap_or_default().to_owned();
    let options = tables::TableOptions {
        label: Some(string_value("label")).filter(|it| !it.is_empty()),
        ignored_columns: string_value("ignored_columns"),
        categorical_columns: string_value("categorical_columns"),
        feature_dim: None,
    };
    let channels = ["train", "validation", "test"].into_iter().filter_map(|name| {
        let content_type = spec.channels.get(name)?.content_type.as_deref();
        Some(Channel {
            content_type: content_type
                .filter(|it| it.contains("charset=") || it.contains("sheet=")),
            allow_skipped: spec.allow_skipped,
            ..Channel::new(name, local_channels.paths.get(name)?)
        })
    });

    eprintln!(
        "note: features are counted as for the built-in learners; `{}` checks the labels when it starts",
        spec.algorithm
    );
    Ok(tables::check_channels(&Vec::from_iter(channels), &options)?)
}

/// Checks the channels as images or text, falling back to tabular rows. `force_rows` always checks
/// them as rows.
fn check_files(channels: &[Channel<'_>], force_rows: bool) -> Result<Vec<ChannelReport>> {
    if channels.iter().any(|channel| channel.stream.is_some()) {
        return Ok(data::check_channels(channels)?);
    }

    let check_as_rows = || Ok(tables::check_channels(channels, &tables::TableOptions::default())?);
    if force_rows || channels.iter().all(tables::has_table_only_format) {
        return check_as_rows();
    }

    let lacks_images = |channel: &Channel<'_>| {
        channel.path.join(ManifestIndex::FILE).is_file()
            && matches!(data::holds_images(channel), Ok(false))
    };
    if channels.iter().any(lacks_images) {
        return Err(CliError::usage("the manifest lists no image that exists")
            .with_hint("`cluster data check JOB.toml` reads it as the job's algorithm does"));
    }

    // The image reader needs a media type, and reads text only from tables.
    let charset = channels.first().and_then(|channel| channel.content_type);
    let table_type = charset.map(|charset| format!("text/csv{charset}"));
    let typed_channels = Vec::from_iter(
        channels.iter().map(|channel| Channel { content_type: table_type.as_deref(), ..*channel }),
    );
    match data::check_channels(&typed_channels) {
        Err(DataError::Malformed { is_non_image_table: true, .. }) => check_as_rows(),
        Err(error @ DataError::TooLarge { .. }) => Err(CliError::from(error)
            .with_hint("a job streams such data: check them with `cluster data check JOB.toml`")),
        // The hint would mislead if the data cannot be read as rows either.
        Err(error @ DataError::Malformed { .. }) if check_as_rows().is_ok() => {
            Err(CliError::from(error).with_hint("if the data are rows of features, add --rows"))
        }
        reports => Ok(reports?),
    }
}

/// Packs text files into one file of tokens.
pub fn pack(global: &GlobalArgs, args: &DataPackArgs) -> Result<()> {
    let mut inputs = args.inputs.clone();
    if let (Some(crate_list_path), Some(lockfile_path)) = (&args.crates, &args.lock) {
        let names = read_crate_names(crate_list_path)?;
        inputs.extend(find_crate_sources(lockfile_path, None, &names)?);
    }
    if inputs.is_empty() {
        return Err(CliError::usage("nothing to pack: pass files, folders or --crates"));
    }

    let write_pack = if args.crates.is_some() { data::pack_sources } else { make_pack };
    let report = write_pack(PackOptions {
        inputs,
        output: args.output.clone(),
        tokenizer: args.tokenizer.clone(),
        extensions: args.extensions.clone(),
        encoding: args.encoding.as_deref(),
        text_column: args.text_column.as_deref(),
        end_token: args.end_token.as_deref(),
        allow_skipped: args.allow_skipped,
        progress: &mut pack_progress(),
    })?;

    let message = format!(
        "{}\n{} of text, vocabulary of {} tokens, digest {}\nunigram entropy: {:.4} nats per token",
        report.channel_report,
        output::format_bytes(report.bytes),
        report.vocabulary,
        report.digest,
        report.unigram_entropy
    );
    let mut document = serde_json::json!(report);
    document["skipped"] =
        report.channel_report.left_out.iter().map(|group| group.count).sum::<u64>().into();
    output::print_result(global, &document, &message);
    Ok(())
}
