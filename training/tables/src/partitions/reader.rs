//! Plans the partitions of a streamed table, and parses any of them with the same columns.

use std::borrow::Cow;
use std::collections::HashSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use api_job::data_report::ChannelReport;
use data::{Channel, ChannelFindings, DataError, StreamedFiles};
use serde::{Deserialize, Serialize};
use table_reader::{ReadOptions, TableLayout};

use super::segment::{Framing, Segment, fetch_segments};
use super::split::FileSplitter;
use super::{read_json, write_json};
use crate::collector::RowCollector;
use crate::columns::ColumnSchema;
use crate::formats::{self, Format};
use crate::options::{TableOptions, TargetKind, parse_column_list};
use crate::plan::{ParsePlan, ReadPurpose};
use crate::preprocessor::Preprocessor;
use crate::progress::ProgressCounter;
use crate::reading::{collect_rows, list_table_files};
use crate::store::is_spool_error;

/// Part of the key of every stored plan, summary and sample. Increase it when their formats or the
/// parsing rules change.
const RESULT_VERSION: u32 = 3;
/// Uneven partitions are only reported if one has this size.
const LARGE_PARTITION_BYTES: u64 = 64 << 20;
const BYTE_ORDER_MARK_BYTES: u64 = 3;

/// What a table is used for.
#[derive(Debug, Serialize)]
pub(crate) enum TableRole {
    Training(TargetKind),
    HeldOut(Preprocessor),
}

/// The decisions that one rank makes for all.
#[derive(Debug, Default, Serialize, Deserialize)]
struct PartitionPlan {
    partitions: Vec<Vec<Segment>>,
    /// The fields of [`ParsePlan`] that were inferred from a sample of the training data.
    columns: Option<ColumnSchema>,
    layout: Option<TableLayout>,
    numeric_count: Option<usize>,
    /// The guesses made during that inference.
    notes: Vec<String>,
}

/// Everything needed to parse a partition, also long after the table was opened.
#[derive(Debug)]
pub(crate) struct PartitionReader {
    channel_name: String,
    channel_path: PathBuf,
    content_type: String,
    uses_earlier_rules: bool,
    stream: Arc<dyn StreamedFiles>,
    options: TableOptions,
    role: TableRole,
    /// Identifies the files and all settings that affect parsing.
    key: String,
    plan: PartitionPlan,
    pub(crate) progress: ProgressCounter,
}

impl PartitionReader {
    /// Divides a channel into `count` partitions. Also returns the findings about its files.
    pub(crate) fn new(
        channel: &Channel<'_>,
        stream: &Arc<dyn StreamedFiles>,
        options: &TableOptions,
        role: TableRole,
        count: u32,
    ) -> Result<(Self, ChannelFindings), DataError> {
        let (paths, findings) = list_table_files(channel)?;
        let paths = HashSet::<PathBuf>::from_iter(paths);
        let is_table = |file: &usize| paths.contains(&channel.path.join(stream.file(*file).path));
        let files = Vec::from_iter((0..stream.file_count()).filter(is_table));

        let mut hasher = blake3::Hasher::new();
        let settings = (env!("CARGO_PKG_VERSION"), channel.content_type, options, &role, count);
        hasher.update(serde_json::json!(settings).to_string().as_bytes());
        if channel.uses_earlier_rules {
            hasher.update(b"earlier rules");
        }
        for &file in &files {
            hasher.update(format!("\n{file} {}", stream.cache_key(file)).as_bytes());
        }

        let mut reader = Self {
            channel_name: channel.name.into(),
            channel_path: channel.path.into(),
            content_type: channel.content_type.unwrap_or_default().into(),
            uses_earlier_rules: channel.uses_earlier_rules,
            stream: Arc::clone(stream),
            options: options.clone(),
            role,
            key: format!("table {RESULT_VERSION} {}", hasher.finalize()),
            plan: PartitionPlan::default(),
            progress: ProgressCounter::default(),
        };

        // The first lane's rank plans, since its cache can then serve the sampled file again.
        let keys = [format!("{} plan", reader.key)];
        let results = stream.prepare_lanes("partitioning", &keys, &|_, output| {
            let plan = reader.plan_partitions(&files, count)?;
            write_json(output, &plan).map_err(|error| reader.unreadable(error))
        })?;
        reader.plan = read_json(&results, 0).map_err(|error| reader.unreadable(error))?;
        Ok((reader, findings))
    }

    fn plan_partitions(&self, files: &[usize], count: u32) -> Result<PartitionPlan, DataError> {
        let channel = self.channel();
        let mut plan = self.parse_plan()?;
        let mut header_names = plan.label_names();
        for list in [&self.options.categorical_columns, &self.options.ignored_columns] {
            header_names.extend(parse_column_list(list));
        }
        let options = ReadOptions {
            header_names,
            // The sample below refuses a first file whose header is in doubt.
            continues_table: plan.is_training(),
            model: plan.input_schema().ok().map(|schema| schema.inputs),
            ..plan.reader_options.clone()
        };
        let mut splitter = FileSplitter::new(&channel, &self.stream, options);
        let partitions = splitter.split(files, count)?;
        if !plan.is_training() {
            return Ok(PartitionPlan { partitions, ..PartitionPlan::default() });
        }

        let segments = splitter.sample(&partitions)?;
        let sources = fetch_segments(&channel, &self.stream, &segments, &self.progress)?;
        let sample = collect_rows(&mut plan, &ChannelFindings::default(), |plan, collector| {
            formats::read_sources(sources.clone(), self.declared_format(), plan, collector)
        });
        let sample = sample.map_err(|message| self.parse_error(message))?;
        if plan.columns.is_none() {
            return Err(
                self.malformed(format!("holds no rows{}", sample.findings.format_skipped()))
            );
        }

        Ok(PartitionPlan {
            partitions,
            columns: plan.columns.map(Cow::into_owned),
            layout: plan.layout.map(Cow::into_owned),
            numeric_count: plan.numeric_count,
            notes: sample.findings.into_report(0, "").notes,
        })
    }

    /// Returns the settings with which every partition is parsed.
    pub(crate) fn parse_plan(&self) -> Result<ParsePlan<'_>, DataError> {
        let mut plan = match &self.role {
            TableRole::Training(target) => ParsePlan {
                columns: self.plan.columns.as_ref().map(Cow::Borrowed),
                layout: self.plan.layout.as_ref().map(Cow::Borrowed),
                numeric_count: self.plan.numeric_count,
                ..ParsePlan::new(ReadPurpose::Training, *target, &self.options)
            },
            TableRole::HeldOut(preprocessor) => {
                preprocessor.parse_plan(ReadPurpose::HeldOut, &self.options)
            }
        };
        formats::apply_content_type(&self.content_type, &mut plan)
            .map_err(|message| self.malformed(message))?;
        plan.reader_options.keeps_doubtful_data |= self.uses_earlier_rules;
        Ok(plan)
    }

    /// Fetches and parses a partition.
    pub(super) fn parse(&self, index: usize) -> Result<RowCollector, DataError> {
        let segments = &self.plan.partitions[index];
        let sources = fetch_segments(&self.channel(), &self.stream, segments, &self.progress)?;
        let format = self.declared_format();

        let result = collect_rows(
            &mut self.parse_plan()?,
            &ChannelFindings::default(),
            |plan, collector| {
                collector.progress = Some(self.progress.clone());

                let mut sources = sources.clone();
                // A row from the middle of a file must not be mistaken for a title or a header.
                if let Some(Framing::CsvHead { bytes, has_names, separator }) =
                    segments.first().map(|it| &it.framing)
                {
                    let mut plan = plan.clone();
                    plan.reader_options.header = Some(*has_names);
                    plan.reader_options.separator = Some(char::from(*separator).to_string());
                    plan.reader_options.skip_lines = (*bytes <= BYTE_ORDER_MARK_BYTES).then_some(0);
                    formats::read_sources(vec![sources.remove(0)], format, &mut plan, collector)?;
                }
                formats::read_sources(sources, format, plan, collector)
            },
        );
        result.map_err(|message| self.parse_error(message))
    }

    /// Completes a report that was merged from those of the partitions.
    pub(crate) fn finish_report(&self, report: &mut ChannelReport) {
        let partitions = &self.plan.partitions;
        let files = HashSet::<usize>::from_iter(partitions.iter().flatten().map(|it| it.file));
        report.files = report.files.min(files.len() as u64);
        report.streamed = true;

        report.notes.splice(..0, self.plan.notes.iter().cloned());
        for messages in [&mut report.notes, &mut report.warnings] {
            let mut seen = HashSet::new();
            messages.retain(|message| seen.insert(message.clone()));
        }

        let total_bytes: u64 = partitions.iter().flatten().map(Segment::size).sum();
        let max_bytes = (2 * total_bytes / partitions.len() as u64).max(LARGE_PARTITION_BYTES);
        if let Some(segment) = partitions.iter().flatten().find(|it| it.size() > max_bytes) {
            report.warnings.push(format!(
                "one rank reads {}% of the data, because `{}` cannot be divided further: save the \
                 table as at least {} files",
                segment.size() * 100 / total_bytes,
                self.stream.file(segment.file).path.display(),
                partitions.len()
            ));
        }
    }

    /// Returns the keys under which the partitions' results of a task are shared.
    pub(super) fn task_keys(&self, task: &str) -> Vec<String> {
        (0..self.plan.partitions.len())
            .map(|index| format!("{} {task} {index}", self.key))
            .collect()
    }

    pub(super) fn stream(&self) -> &dyn StreamedFiles {
        &*self.stream
    }

    /// Distinguishes a fault of this host, after which the job is retried, from invalid data.
    fn parse_error(&self, message: String) -> DataError {
        if is_spool_error(&message) {
            DataError::Preparation(message)
        } else {
            self.malformed(message)
        }
    }

    pub(super) fn malformed(&self, message: String) -> DataError {
        self.channel().source().malformed(message)
    }

    pub(super) fn unreadable(&self, error: io::Error) -> DataError {
        self.channel().source().unreadable(error)
    }

    fn channel(&self) -> Channel<'_> {
        Channel::new(&self.channel_name, &self.channel_path)
    }

    fn declared_format(&self) -> Option<Format> {
        Format::from_content_type(&self.content_type)
    }
}
