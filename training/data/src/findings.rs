//! Collects notes, warnings and skipped data while a channel (a job's named data input) is read.
//!
//! Everything that is skipped is recorded here. Files that are not data, such as a README next to
//! images, are only listed. Too much unusable data is an error.

use api_job::data_report::{
    ChannelReport, ClassSamples, MAX_LISTED_CLASSES, MAX_LISTED_NAMES, SkippedItems,
};
use serde::{Deserialize, Serialize};

use crate::error::DataError;
use crate::files::source::DataSource;

/// Skipping more than 1 in 100 samples is an error, unless the job sets `allow_skipped`.
const MAX_SKIPPED_ONE_IN: u64 = 100;
/// Keeps the job's record small if each of many parts has a note or warning of its own.
const MAX_MERGED_LINES: usize = 100;

pub(crate) const UNKNOWN_CHARACTER_WARNING: &str =
    "characters for which the tokenizer has no token are dropped";

/// A builder for a [`ChannelReport`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ChannelFindings {
    report: ChannelReport,
    /// Files that were converted while reading, grouped by the kind of conversion.
    converted_files: Vec<SkippedItems>,
    /// Samples that look like mistakes, grouped by reason.
    suspicious_samples: Vec<SkippedItems>,
    /// Unusable samples, such as lines of a table.
    unusable_samples: u64,
    /// Counts both unusable files and classes without samples.
    unusable_files: u64,
    /// The first unusable file, class or sample, with the reason.
    first_unusable: Option<String>,
    /// Whether a file is unusable only because it is too large for memory.
    pub(crate) has_oversized_file: bool,
    /// Whether a file that is not text is named like one of Megatron's.
    pub(crate) has_skipped_bin_or_idx: bool,
}

impl ChannelFindings {
    /// Creates empty findings for `source`.
    pub fn new(source: &DataSource<'_>) -> Self {
        let channel = match source.channel {
            Some(channel) => channel.to_owned(),
            None => source.path.display().to_string(),
        };
        Self { report: ChannelReport { channel, ..ChannelReport::default() }, ..Self::default() }
    }

    /// Adds the findings about a later part of the channel. Equal notes and warnings appear once.
    pub fn merge(&mut self, other: Self) {
        self.report.files += other.report.files;
        merge_lines(&mut self.report.notes, other.report.notes);
        merge_lines(&mut self.report.warnings, other.report.warnings);
        merge_groups(&mut self.report.left_out, other.report.left_out);
        merge_groups(&mut self.converted_files, other.converted_files);
        merge_groups(&mut self.suspicious_samples, other.suspicious_samples);

        self.unusable_samples += other.unusable_samples;
        self.unusable_files += other.unusable_files;
        self.first_unusable = self.first_unusable.take().or(other.first_unusable);
        self.has_oversized_file |= other.has_oversized_file;
        self.has_skipped_bin_or_idx |= other.has_skipped_bin_or_idx;
    }

    /// Counts a file whose content is used.
    pub fn count_used_file(&mut self) {
        self.report.files += 1;
    }

    /// Records a decision that changes the data the model sees.
    pub fn note(&mut self, text: impl Into<String>) {
        self.report.notes.push(text.into());
    }

    /// Records a conversion applied to one file.
    pub fn note_file(&mut self, text: &str, name: &str) {
        add_to_group(&mut self.converted_files, text, name.to_owned());
    }

    /// Records something that looks like a mistake.
    pub fn warn(&mut self, text: impl Into<String>) {
        self.report.warnings.push(text.into());
    }

    /// Warns about one sample that is still used. `location` is a file and line.
    pub(crate) fn warn_at(&mut self, text: &str, location: String) {
        add_to_group(&mut self.suspicious_samples, text, location);
    }

    /// Records a file that is skipped because it is not data.
    pub fn record_skipped_file(&mut self, reason: &str, name: impl Into<String>) {
        add_to_group(&mut self.report.left_out, reason, name.into());
    }

    /// Records a data file that cannot be used, or a class without samples.
    pub(crate) fn record_unusable_file(&mut self, reason: &str, name: impl Into<String>) {
        self.unusable_files += 1;
        self.record_unusable(format!("`{}`: {reason}", name.into()));
    }

    /// Records a sample that cannot be used. `location` is a file and line.
    pub fn record_unusable_sample(&mut self, reason: &str, location: impl Into<String>) {
        self.unusable_samples += 1;
        self.record_unusable(format!("{}: {reason}", location.into()));
    }

    /// Records an example that is skipped for exceeding `max_tokens`.
    pub(crate) fn record_overlong_sample(
        &mut self,
        description: String,
        max_tokens: usize,
        advice: &str,
    ) {
        self.unusable_samples += 1;
        let reason = format!("more than {max_tokens} tokens: {advice}");
        self.first_unusable.get_or_insert_with(|| format!("{description}, {reason}"));
        self.record_skipped_file(&reason, description);
    }

    /// Warns about a character that the tokenizer dropped, if there is one.
    pub(crate) fn warn_unknown_character(&mut self, character: Option<char>) {
        if let Some(character) = character {
            self.warn(format!("{UNKNOWN_CHARACTER_WARNING}, such as {character:?}"));
        }
    }

    pub(crate) fn first_unusable(&self) -> Option<&str> {
        self.first_unusable.as_deref()
    }

    pub(crate) fn has_unusable_samples(&self) -> bool {
        self.unusable_samples > 0
    }

    /// Lists unusable data in one group. Each entry carries its own reason, since reasons differ
    /// between samples.
    fn record_unusable(&mut self, description: String) {
        self.first_unusable.get_or_insert_with(|| description.clone());
        self.record_skipped_file("cannot be used", description);
    }

    /// Formats the skipped files as a suffix for a "no data found" error.
    pub fn format_skipped(&self) -> String {
        let groups = self.report.left_out.iter().map(|group| format!("; skipped: {group}"));
        groups.collect()
    }

    fn finish(mut self) -> ChannelReport {
        let format_group =
            |group: &SkippedItems| format!("{}: {}", group.reason, group.format_names());
        self.report.notes.extend(self.converted_files.iter().map(format_group));
        self.report.warnings.extend(self.suspicious_samples.iter().map(format_group));
        self.report
    }

    /// Builds the report for an image channel. `class_sizes` holds the size of every class.
    pub(crate) fn into_image_report(
        mut self,
        shape: String,
        class_sizes: &[u64],
        labels: &[String],
    ) -> ChannelReport {
        let label_counts = labels.iter().zip(class_sizes.iter().copied()).take(MAX_LISTED_CLASSES);
        let class_samples =
            label_counts.map(|(label, samples)| ClassSamples { label: label.clone(), samples });

        self.report.class_samples = class_samples.collect();
        self.report.shape = Some(shape);
        self.report.samples = class_sizes.iter().sum();
        self.report.classes = labels.len() as u64;
        self.finish()
    }

    /// Builds the report for a text channel.
    pub(crate) fn into_text_report(mut self, tokens: u64, samples: u64) -> ChannelReport {
        self.report.tokens = Some(tokens);
        self.report.samples = samples;
        self.finish()
    }

    /// Builds the report for any other kind of channel. `description` is printed after the sample
    /// count.
    pub fn into_report(mut self, samples: u64, description: impl Into<String>) -> ChannelReport {
        self.report.sample_description = Some(description.into());
        self.report.samples = samples;
        self.finish()
    }

    /// Fails if a file, a class or more than 1% of the samples is unusable, unless `allow_skipped`
    /// is set. `samples` is the number of usable samples.
    pub fn check_skipped(
        &self,
        source: &DataSource<'_>,
        samples: u64,
        allow_skipped: bool,
    ) -> Result<(), DataError> {
        let too_many = self.unusable_samples * MAX_SKIPPED_ONE_IN > self.unusable_samples + samples;
        let Some(first_problem) = self.first_unusable.as_ref().filter(|_| !allow_skipped) else {
            return Ok(());
        };
        if self.unusable_files == 0 && !too_many {
            return Ok(());
        }

        let mut counts = Vec::new();
        match self.unusable_files {
            0 => {}
            1 => counts.push("1 file or class".to_owned()),
            files => counts.push(format!("{files} files or classes")),
        }
        if self.unusable_samples > 0 {
            let total = self.unusable_samples + samples;
            counts.push(format!("{} of {total} samples", self.unusable_samples));
        }

        let summary = counts.join(" and ");
        let override_hint = match source.has_job_file {
            true => "set `allow_skipped = true` at the top of the job file, before any [table],",
            false => "use --allow-skipped",
        };
        Err(source.malformed(format!(
            "{summary} cannot be used, first error: {first_problem}; fix or remove them, or \
             {override_hint} to continue without them"
        )))
    }
}

fn merge_lines(lines: &mut Vec<String>, others: Vec<String>) {
    for line in others {
        let line = if lines.len() < MAX_MERGED_LINES { line } else { "more are not shown".into() };
        if !lines.contains(&line) {
            lines.push(line);
        }
    }
}

fn merge_groups(groups: &mut Vec<SkippedItems>, others: Vec<SkippedItems>) {
    for other in others {
        let Some(group) = groups.iter_mut().find(|group| group.reason == other.reason) else {
            groups.push(other);
            continue;
        };
        group.count += other.count;
        group.names.extend(other.names);
        group.names.truncate(MAX_LISTED_NAMES);
    }
}

/// Adds `name` to the group for `reason`, creating the group if needed.
fn add_to_group(groups: &mut Vec<SkippedItems>, reason: &str, name: String) {
    let existing_index = groups.iter().position(|group| group.reason == reason);
    let index = existing_index.unwrap_or_else(|| {
        groups.push(SkippedItems { reason: reason.to_owned(), ..SkippedItems::default() });
        groups.len() - 1
    });

    let group = &mut groups[index];
    group.count += 1;
    if group.names.len() < MAX_LISTED_NAMES {
        group.names.push(name);
    }
}
