//! Reads the metrics file of a program: a JSON object in each line, such as `{"step": 10, "loss": 0.5}`.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Instant;

use nix::fcntl::OFlag;
use regex::{Captures, Regex};
use serde_json::Deserializer;
use serde_json::value::RawValue;

use super::patterns::NON_FINITE_PATTERN;
use super::recorder::{MetricsRecorder, PointSource, quote_excerpt};

const MAX_LINE_BYTES: usize = 1 << 20;
/// Bytes that are read at a time.
const READ_BYTES: usize = 64 << 10;
/// How many bytes are reread to detect that the file was replaced.
const TAIL_BYTES: usize = 1 << 10;

static STRING_OR_NON_FINITE: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(&format!(r#""(?:[^"\\]|\\.)*"|({NON_FINITE_PATTERN})"#)).expect("it is valid")
});

#[derive(Default)]
pub(super) struct MetricsFile {
    path: PathBuf,
    /// The number of bytes read so far.
    offset: u64,
    /// The bytes just before `offset`, used to detect that the file was rewritten.
    last_bytes: Vec<u8>,
    /// The incomplete line, capped at one byte over the limit.
    partial_line: Vec<u8>,
    /// Number of complete lines.
    line_count: u64,
    step: Option<u64>,
}

impl MetricsFile {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, ..Self::default() }
    }

    /// Records the new lines, including an incomplete last line if `is_final`. Returns false if the
    /// deadline passed.
    pub(super) fn read(
        &mut self,
        recorder: &MetricsRecorder,
        deadline: Instant,
        is_final: bool,
    ) -> bool {
        let Some(file) = open_regular(&self.path) else { return true };
        let mut buffer = vec![0; READ_BYTES];
        let current_tail = &mut buffer[..self.last_bytes.len()];
        let tail_offset = self.offset - current_tail.len() as u64;
        if file.read_exact_at(current_tail, tail_offset).is_err()
            || *current_tail != self.last_bytes
        {
            // The file was rewritten, so start over.
            self.finish_line(recorder);
            self.offset = 0;
            self.line_count = 0;
            self.last_bytes.clear();
        }

        while let Ok(count @ 1..) = file.read_at(&mut buffer, self.offset) {
            if Instant::now() > deadline {
                return false;
            }

            let bytes = &buffer[..count];
            self.offset += count as u64;
            self.last_bytes.extend_from_slice(bytes);
            self.last_bytes.drain(..self.last_bytes.len().saturating_sub(TAIL_BYTES));

            for part in bytes.split_inclusive(|byte| *byte == b'\n') {
                let capacity_left = MAX_LINE_BYTES + 1 - self.partial_line.len();
                self.partial_line.extend_from_slice(&part[..part.len().min(capacity_left)]);
                if part.ends_with(b"\n") {
                    self.finish_line(recorder);
                }
            }
        }

        if is_final {
            self.finish_line(recorder);
        }
        true
    }

    fn finish_line(&mut self, recorder: &MetricsRecorder) {
        self.line_count += 1;
        let bytes = std::mem::take(&mut self.partial_line);
        let line_number = self.line_count;
        if bytes.len() > MAX_LINE_BYTES {
            return recorder.warn_once("long line", || {
                format!("line {line_number} of the metrics file is skipped: it has more than 1 MiB; write fewer metrics per line")
            });
        }

        let text = String::from_utf8_lossy(&bytes);
        let text = text.trim_start_matches('\u{feff}').trim();
        // Python writes NaN and Infinity, which are not valid JSON.
        let quote = |captures: &Captures<'_>| match captures.get(1) {
            Some(word) => format!("\"{}\"", word.as_str()),
            None => captures[0].to_owned(),
        };

        let quoted;
        let mut parsed = parse_objects(text);
        if parsed.is_none() {
            quoted = STRING_OR_NON_FINITE.replace_all(text, quote);
            parsed = parse_objects(&quoted);
        }
        let Some(parsed) = parsed else {
            return recorder.note_once("line", || {
                format!(
                    r#"line {line_number} of the metrics file is skipped, as are others like it: expected one JSON object such as {{"step": 10, "loss": 0.5}}, found {}"#,
                    quote_excerpt(text)
                )
            });
        };

        for object in parsed {
            let parse_metric = |(name, value): (String, &RawValue)| {
                let text = value.get();
                let value = text.trim_matches('"').trim().parse::<f64>().ok();
                // Accept a quoted number only if it is non-finite, since JSON has no other way to
                // write such values.
                let accepted_value =
                    value.filter(|value| !text.starts_with('"') || !value.is_finite());
                if accepted_value.is_none() && (value.is_some() || text.starts_with(['{', '['])) {
                    recorder.note_once("value", || {
                        format!(
                            "{} in line {line_number} of the metrics file is not kept: expected a number without quotes or \
                             brackets, found {}",
                            quote_excerpt(&name),
                            quote_excerpt(text)
                        )
                    });
                }
                Some((name, accepted_value?))
            };
            let values = object.into_iter().filter_map(parse_metric).collect();
            recorder.record_line(PointSource::File, &mut self.step, values);
        }
    }
}

/// Parses the JSON objects in a line. There can be several if the program omitted newlines.
fn parse_objects(line: &str) -> Option<Vec<BTreeMap<String, &RawValue>>> {
    Deserializer::from_str(line).into_iter().collect::<Result<_, _>>().ok()
}

/// Opens a user's file unless it is a pipe or a device, which could block forever.
pub(crate) fn open_regular(path: &Path) -> Option<File> {
    let file = File::options().read(true).custom_flags(OFlag::O_NONBLOCK.bits()).open(path).ok()?;
    Some(file).filter(|file| file.metadata().is_ok_and(|metadata| metadata.is_file()))
}
