//! The metrics of a program that knows nothing of this cluster: numbers in its output, and in a file.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use api::Step;
use api::protocol::events::Evaluation;
use nix::fcntl::OFlag;
use regex::Regex;
use serde_json::Value;

use crate::output::lines::LineSplitter;

/// The name of the metric that is the number of completed steps.
const STEP: &str = "step";
/// Bytes that are read at a time.
const READ_BYTES: u64 = 1 << 20;
/// How often the last values go to the coordinators, which keep them.
const RECORD_INTERVAL: Duration = Duration::from_secs(10);

/// The last value of each metric.
pub(crate) type LastMetrics = Arc<Mutex<BTreeMap<String, f64>>>;

/// Finds the metrics of one process.
pub(crate) struct Metrics {
    /// The first group of a pattern is the value.
    patterns: Vec<(String, Regex)>,
    /// A file with a JSON object in each line, such as `{"step": 10, "loss": 0.5}`.
    file: PathBuf,
    /// Number of its bytes that have been read.
    read: u64,
    lines: LineSplitter,
    /// The last step that the program has told. Without one, its measurements are counted.
    step: Option<u64>,
    count: u64,
    last: LastMetrics,
    /// How many measurements there were when the last values were recorded, and when that was.
    recorded: (u64, Instant),
}

impl Metrics {
    /// Patterns that are invalid are ignored: the client has checked them.
    pub(crate) fn new(patterns: &BTreeMap<String, String>, file: PathBuf) -> Self {
        let compiled = patterns
            .iter()
            .filter_map(|(name, pattern)| Some((name.clone(), Regex::new(pattern).ok()?)));
        let (patterns, lines) = (compiled.collect(), LineSplitter::default());
        let last = LastMetrics::default();
        let recorded = (0, Instant::now());
        Self { patterns, file, read: 0, lines, step: None, count: 0, last, recorded }
    }

    /// The last values, also those that are found later.
    pub(crate) fn last(&self) -> LastMetrics {
        self.last.clone()
    }

    /// The last values, when it is time to record them again.
    pub(crate) fn due(&mut self, now: Instant) -> Option<BTreeMap<String, f64>> {
        let (count, since) = self.recorded;
        if count == self.count || (count > 0 && now.duration_since(since) < RECORD_INTERVAL) {
            return None;
        }
        self.recorded = (self.count, now);
        Some(self.last.lock().unwrap_or_else(PoisonError::into_inner).clone())
    }

    /// What a line of output tells.
    pub(crate) fn of_output(&mut self, line: &str) -> Option<Evaluation> {
        let value = |(name, pattern): &(String, Regex)| {
            let found = pattern.captures(line)?;
            let value = found.get(1).or(found.get(0))?.as_str().trim().parse().ok()?;
            Some((name.clone(), value))
        };
        let found = self.patterns.iter().filter_map(value).collect();
        self.measured(found)
    }

    /// What is new in the file. With `is_last` also an incomplete last line.
    pub(crate) fn of_file(&mut self, is_last: bool) -> Vec<Evaluation> {
        let mut lines = Vec::new();
        while let Some(bytes) = self.read_more() {
            self.lines.push(&bytes, |line| lines.push(line));
        }
        if is_last {
            lines.extend(self.lines.finish());
        }
        lines.iter().filter_map(|line| self.measured(numbers(line))).collect()
    }

    fn read_more(&mut self) -> Option<Vec<u8>> {
        let mut file = open_regular(&self.file)?;
        // A shorter file was begun again.
        if file.metadata().is_ok_and(|found| found.len() < self.read) {
            self.read = 0;
        }
        file.seek(SeekFrom::Start(self.read)).ok()?;
        let mut bytes = Vec::new();
        file.take(READ_BYTES).read_to_end(&mut bytes).ok()?;
        self.read += bytes.len() as u64;
        (!bytes.is_empty()).then_some(bytes)
    }

    fn measured(&mut self, mut found: BTreeMap<String, f64>) -> Option<Evaluation> {
        found.retain(|_, value| value.is_finite());
        if let Some(step) = found.remove(STEP) {
            self.step = Some(step as u64);
        }
        if found.is_empty() {
            return None;
        }
        self.count += 1;
        self.last.lock().unwrap_or_else(PoisonError::into_inner).extend(found.clone());
        Some(Evaluation { step: Step(self.step.unwrap_or(self.count)), metrics: found })
    }
}

/// Opens a file of a user's program, unless it is a pipe or a device, from which nothing may ever come.
pub(crate) fn open_regular(path: &Path) -> Option<File> {
    let file = File::options().read(true).custom_flags(OFlag::O_NONBLOCK.bits()).open(path).ok()?;
    Some(file).filter(|file| file.metadata().is_ok_and(|found| found.is_file()))
}

/// The numbers of a JSON object.
fn numbers(line: &str) -> BTreeMap<String, f64> {
    // Python writes NaN and Infinity, which are no JSON.
    let parsed = serde_json::from_str(line).or_else(|_| {
        serde_json::from_str(
            &line.replace("NaN", "null").replace("-Infinity", "null").replace("Infinity", "null"),
        )
    });
    let Ok(Value::Object(object)) = parsed else { return BTreeMap::new() };
    object.into_iter().filter_map(|(name, value)| Some((name, value.as_f64()?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(found: impl IntoIterator<Item = Evaluation>) -> Vec<String> {
        found.into_iter().map(|one| format!("{} {:?}", one.step.0, one.metrics)).collect()
    }

    #[test]
    fn metrics_are_found_in_output_and_in_a_file() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("metrics.jsonl");
        let patterns = [("loss", r"loss: ([0-9.]+)"), ("acc", r"acc=(\S+)"), ("bad", "(")];
        let patterns = patterns.map(|(name, pattern)| (name.to_owned(), pattern.to_owned())).into();
        let mut metrics = Metrics::new(&patterns, file.clone());
        assert_eq!(
            told(metrics.of_output("epoch 1 loss: 0.5, acc=0.9")),
            ["1 {\"acc\": 0.9, \"loss\": 0.5}"]
        );
        assert_eq!(told(metrics.of_output("loss: none")), Vec::<String>::new());
        assert_eq!(told(metrics.of_file(false)), Vec::<String>::new());
        let lines = "{\"step\": 10, \"loss\": 0.25, \"note\": \"x\"}\nno JSON\n{\"loss\": NaN, \"acc\": 1}\n{\"lo";
        std::fs::write(&file, lines).expect("written");
        assert_eq!(told(metrics.of_file(false)), ["10 {\"loss\": 0.25}", "10 {\"acc\": 1.0}"]);
        std::fs::write(&file, format!("{lines}ss\": 3}}")).expect("written");
        assert_eq!(told(metrics.of_file(false)), Vec::<String>::new());
        assert_eq!(told(metrics.of_file(true)), ["10 {\"loss\": 3.0}"]);
        let last = metrics.last();
        let last: Vec<f64> = last.lock().expect("held by nobody").values().copied().collect();
        assert_eq!(last, [1.0, 3.0]);
    }
}
