//! What a reader finds in a channel, collected while it reads, and whether too much of it was left
//! out.
//!
//! Nothing is left out without being named here. Files that are not data (a README beside pictures)
//! are only listed; unusable data are an error if there are too many.

use api_job::data_report::{CLASSES_LISTED, ChannelReport, ClassSamples, LeftOut, NAMES_LISTED};

use crate::error::DataError;
use crate::files::source::Source;

/// More than one in this many samples left out is an error unless the job allows it.
const SKIPPED_ONE_IN: u64 = 100;

/// Collects a [`ChannelReport`].
#[derive(Clone, Debug, Default)]
pub struct Findings {
    report: ChannelReport,
    /// Files that were converted, grouped by how.
    changed: Vec<LeftOut>,
    /// Samples that look like mistakes, grouped by why.
    doubted: Vec<LeftOut>,
    /// Unusable samples, such as lines of a table.
    unusable_samples: u64,
    /// Unusable files and classes, and the first unusable thing with its reason.
    unusable_files: u64,
    first_unusable: Option<String>,
}

impl Findings {
    /// The findings of a channel, which are empty.
    pub fn new(source: &Source<'_>) -> Self {
        let channel = match source.channel {
            Some(channel) => channel.to_owned(),
            None => source.path.display().to_string(),
        };
        Self { report: ChannelReport { channel, ..ChannelReport::default() }, ..Self::default() }
    }

    /// A file whose content is used.
    pub fn used_file(&mut self) {
        self.report.files += 1;
    }

    /// A decision that changes the data for the model.
    pub fn note(&mut self, text: impl Into<String>) {
        self.report.notes.push(text.into());
    }

    /// A decision that changes the data of one file.
    pub fn note_file(&mut self, text: &str, name: &str) {
        add(&mut self.changed, text, name.to_owned());
    }

    /// Something that looks like a mistake.
    pub fn warn(&mut self, text: impl Into<String>) {
        self.report.warnings.push(text.into());
    }

    /// The same for one sample, which is used; `place` is a file and a line.
    pub(crate) fn warn_at(&mut self, text: &str, place: String) {
        add(&mut self.doubted, text, place);
    }

    /// A file that is not data.
    pub fn not_data(&mut self, reason: &str, name: impl Into<String>) {
        add(&mut self.report.left_out, reason, name.into());
    }

    /// A file that was meant as data and cannot be used, or a class without samples.
    pub(crate) fn unusable_file(&mut self, reason: &str, name: impl Into<String>) {
        self.unusable_files += 1;
        self.unusable(format!("`{}`: {reason}", name.into()));
    }

    /// One sample that cannot be used; `place` is a file and a line.
    pub fn unusable_sample(&mut self, reason: &str, place: impl Into<String>) {
        self.unusable_samples += 1;
        self.unusable(format!("{}: {reason}", place.into()));
    }

    /// An example with more than `most` tokens.
    pub(crate) fn long_sample(&mut self, what: String, most: usize, advice: &str) {
        self.unusable_samples += 1;
        let reason = format!("more than {most} tokens: {advice}");
        self.first_unusable.get_or_insert_with(|| format!("{what}, {reason}"));
        self.not_data(&reason, what);
    }

    /// Warns of a character that the tokenizer has left out, if there is one.
    pub(crate) fn unknown_character(&mut self, letter: Option<char>) {
        if let Some(letter) = letter {
            self.warn(format!(
                "characters for which the tokenizer has no token are left out, such as {letter:?}"
            ));
        }
    }

    /// Whether a sample could not be used.
    pub(crate) fn lacks_samples(&self) -> bool {
        self.unusable_samples > 0
    }

    /// Reasons may differ from sample to sample, so they are listed with the names.
    fn unusable(&mut self, what: String) {
        self.first_unusable.get_or_insert_with(|| what.clone());
        self.not_data("cannot be used", what);
    }

    /// What was left out, for an error that says that no data were found.
    pub fn describe_left_out(&self) -> String {
        let groups = self.report.left_out.iter().map(|group| format!("; left out: {group}"));
        groups.collect()
    }

    fn finish(mut self) -> ChannelReport {
        let line = |group: &LeftOut| format!("{}: {}", group.reason, group.listed());
        self.report.notes.extend(self.changed.iter().map(line));
        self.report.warnings.extend(self.doubted.iter().map(line));
        self.report
    }

    /// The report of a channel of images: `classes` holds the class of every image.
    pub(crate) fn of_images(
        mut self,
        shape: String,
        classes: &[u32],
        labels: &[String],
    ) -> ChannelReport {
        let mut counts = vec![0u64; labels.len()];
        for class in classes {
            counts[*class as usize] += 1;
        }
        let listed = labels.iter().zip(counts).take(CLASSES_LISTED);
        let class_samples =
            listed.map(|(label, samples)| ClassSamples { label: label.clone(), samples });
        self.report.class_samples = class_samples.collect();
        self.report.shape = Some(shape);
        self.report.samples = classes.len() as u64;
        self.report.classes = labels.len() as u64;
        self.finish()
    }

    /// The report of a channel of text.
    pub(crate) fn of_text(mut self, tokens: u64, samples: u64) -> ChannelReport {
        self.report.tokens = Some(tokens);
        self.report.samples = samples;
        self.finish()
    }

    /// The report of a channel of other samples; `what` they are follows their number.
    pub fn described(mut self, samples: u64, what: impl Into<String>) -> ChannelReport {
        self.report.described = Some(what.into());
        self.report.samples = samples;
        self.finish()
    }

    /// An error if too much was unusable: a file, a class, or more than 1 % of the samples.
    /// `samples` is the number of usable ones.
    pub fn check(
        &self,
        source: &Source<'_>,
        samples: u64,
        allow_skipped: bool,
    ) -> Result<(), DataError> {
        let too_many = self.unusable_samples * SKIPPED_ONE_IN > self.unusable_samples + samples;
        let Some(first) = self.first_unusable.as_ref().filter(|_| !allow_skipped) else {
            return Ok(());
        };
        if self.unusable_files == 0 && !too_many {
            return Ok(());
        }
        let mut what = Vec::new();
        match self.unusable_files {
            0 => {}
            1 => what.push("1 file or class".to_owned()),
            files => what.push(format!("{files} files or classes")),
        }
        if self.unusable_samples > 0 {
            let all = self.unusable_samples + samples;
            what.push(format!("{} of {all} samples", self.unusable_samples));
        }
        let what = what.join(" and ");
        let allow = match source.channel {
            Some(_) => "set `allow_skipped = true` at the top of the job file, before any [table],",
            None => "use --allow-skipped",
        };
        Err(source.malformed(format!(
            "{what} cannot be used, the first: {first}; repair or remove them, or {allow} to go on \
             without them"
        )))
    }
}

/// Adds a name to the group of this reason.
fn add(groups: &mut Vec<LeftOut>, reason: &str, name: String) {
    let known = groups.iter().position(|group| group.reason == reason);
    let at = known.unwrap_or_else(|| {
        groups.push(LeftOut { reason: reason.to_owned(), ..LeftOut::default() });
        groups.len() - 1
    });
    let group = &mut groups[at];
    group.count += 1;
    if group.names.len() < NAMES_LISTED {
        group.names.push(name);
    }
}
