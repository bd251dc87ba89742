//! Summarizes a data channel (a job's named input, such as `train`): which data is used, which is
//! skipped, and why.
//!
//! The report is printed before training and stored in the job's record. All lists are capped to
//! keep the record small.

use std::fmt;

use crate::units::format_count;
use serde::{Deserialize, Serialize};

/// Maximum number of classes stored in a report.
pub const MAX_LISTED_CLASSES: usize = 1000;
/// Maximum number of example names stored per skip reason.
pub const MAX_LISTED_NAMES: usize = 5;
/// Maximum number of classes printed when a report is displayed.
const MAX_CLASSES_SHOWN: usize = 12;

/// A summary of the data in one channel.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ChannelReport {
    /// The name of the channel. When text is packed into a token file, the name of that file.
    pub channel: String,
    /// Number of files that are used.
    pub files: u64,
    /// Number of samples: images, or windows of tokens.
    pub samples: u64,
    /// Image height x width x channels. `None` for text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shape: Option<String>,
    /// Number of tokens. `None` for images.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tokens: Option<u64>,
    /// A description of the samples for other kinds of data, such as `rows of 108 features`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "described")]
    pub sample_description: Option<String>,
    /// Whether the data are read while training, instead of being held in memory.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub streamed: bool,
    /// Number of classes.
    pub classes: u64,
    /// Sample counts in class order, for at most [`MAX_LISTED_CLASSES`] classes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub class_samples: Vec<ClassSamples>,
    /// How the data was changed, for example to a common size.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The skipped data, grouped by reason.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub left_out: Vec<SkippedItems>,
    /// Possible mistakes in the data.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The sample count of one class.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClassSamples {
    /// The class label.
    pub label: String,
    /// Number of samples.
    pub samples: u64,
}

/// Files or lines that were skipped for the same reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedItems {
    /// Why the items were skipped.
    pub reason: String,
    /// Number of skipped items.
    pub count: u64,
    /// The names of the first skipped files or lines, at most [`MAX_LISTED_NAMES`].
    pub names: Vec<String>,
}

impl SkippedItems {
    /// Joins the names with commas, and appends how many more there are.
    pub fn format_names(&self) -> String {
        let names = self.names.join(", ");
        match self.count.saturating_sub(self.names.len() as u64) {
            0 => names,
            remaining => format!("{names} and {remaining} more"),
        }
    }
}

impl fmt::Display for SkippedItems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({}): {}", self.count, self.reason, self.format_names())
    }
}

/// Writes several lines, without a trailing newline.
impl fmt::Display for ChannelReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.channel)?;
        match (&self.shape, self.tokens) {
            (Some(shape), _) => {
                write!(f, "{} images of {shape} in {} classes", self.samples, self.classes)?;
            }
            (None, Some(tokens)) => write!(f, "{tokens} tokens")?,
            (None, None) => {}
        }
        if let Some(sample_description) = &self.sample_description {
            write!(f, "{} {sample_description}", self.samples)?;
        } else if self.shape.is_none() && self.samples > 0 {
            write!(f, " in {} samples", self.samples)?;
        }
        let origin = if self.streamed { "streamed from" } else { "from" };
        write!(f, ", {origin} {}", format_count(self.files, "file"))?;

        if !self.class_samples.is_empty() {
            let shown_classes = self.class_samples.iter().take(MAX_CLASSES_SHOWN);
            // Replace control characters, because a label may contain terminal escape sequences.
            let label = |class: &ClassSamples| class.label.replace(char::is_control, "\u{fffd}");
            let shown_classes: Vec<String> = shown_classes
                .map(|class| format!("{} ({})", label(class), class.samples))
                .collect();
            write!(f, "\n  classes: {}", shown_classes.join(", "))?;
            match self.classes.saturating_sub(shown_classes.len() as u64) {
                0 => {}
                remaining => write!(f, " and {remaining} more")?,
            }
        }

        for note in &self.notes {
            write!(f, "\n  note: {note}")?;
        }
        for left_out in &self.left_out {
            write!(f, "\n  left out: {left_out}")?;
        }
        for warning in &self.warnings {
            write!(f, "\n  warning: {warning}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_is_formatted_as_text() {
        let class = |label: &str, samples| ClassSamples { label: label.into(), samples };
        let report = ChannelReport {
            channel: "train".into(),
            files: 49,
            samples: 48,
            shape: Some("8x8x1".into()),
            classes: 2,
            class_samples: vec![class("cat", 30), class("dog", 18)],
            notes: vec!["transparent pixels are shown on white".into()],
            left_out: vec![SkippedItems {
                reason: "not an image".into(),
                count: 3,
                names: vec!["a.txt".into(), "b.txt".into()],
            }],
            warnings: vec!["all images are identical".into()],
            ..ChannelReport::default()
        };

        assert_eq!(
            report.to_string(),
            "train: 48 images of 8x8x1 in 2 classes, from 49 files\n  classes: cat (30), dog \
             (18)\n  note: transparent pixels are shown on white\n  left out: 3 (not an image): \
             a.txt, b.txt and 1 more\n  warning: all images are identical"
        );
    }
}
