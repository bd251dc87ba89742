//! The metrics of a program that knows nothing of this cluster: numbers in its output, and in a file.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::{Duration, Instant};

use api::Step;
use api::protocol::events::Evaluation;
use nix::fcntl::OFlag;
use regex::{Captures, Regex};
use serde_json::Value;

use crate::output::lines::LineSplitter;

/// The name of the metric that is the number of completed steps.
const STEP: &str = "step";
/// Bytes that are read at a time.
const READ_BYTES: u64 = 1 << 20;
/// How often the last values go to the coordinators, which keep them.
const RECORD_INTERVAL: Duration = Duration::from_secs(10);

/// How programs print values that are not finite.
const NOT_FINITE: &str = r"[-+]?(?-u:\b)(?i-u:nan|inf(?:inity)?)(?-u:\b)";
static WORD: LazyLock<Regex> = LazyLock::new(|| Regex::new(NOT_FINITE).expect("it is valid"));
static STRING_OR_WORD: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(&format!(r#""(?:[^"\\]|\\.)*"|({NOT_FINITE})"#)).expect("it is valid")
});
static EXPONENT: LazyLock<Regex> =
    LazyLock::new(|| Regex::new("^[eE][-+]?[0-9]+").expect("it is valid"));
/// Numbers of the forms that patterns expect.
const SAMPLES: [&str; 3] = ["0.0000", "0", "0.0000e-00"];
/// So many such words of a line are tried.
const WORDS_MAX: usize = 64;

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
            Some((name.clone(), number(pattern, line).or_else(|| not_finite(pattern, line))?))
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
        if let Some(step) = found.remove(STEP).filter(|step| step.is_finite()) {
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

/// The number that a pattern finds in a line.
fn number(pattern: &Regex, line: &str) -> Option<f64> {
    let found = pattern.captures(line)?;
    let value = found.get(1).or(found.get(0))?;
    // Most patterns accept only digits, and would read 3.2e-05 as 3.2.
    let exponent = EXPONENT.find(&line[value.end()..]).map_or(0, |exponent| exponent.end());
    let parse = |text: &str| text.trim().parse().ok();
    parse(&line[value.start()..value.end() + exponent]).or_else(|| parse(value.as_str()))
}

/// The `nan` or `inf` in whose place the pattern would find a number. Most patterns accept only digits, and the last
/// finite value would remain.
fn not_finite(pattern: &Regex, line: &str) -> Option<f64> {
    let word = WORD.find_iter(line).take(WORDS_MAX).find(|word| {
        SAMPLES.iter().any(|sample| {
            let changed = [&line[..word.start()], sample, &line[word.end()..]].concat();
            let found = pattern.captures(&changed).and_then(|found| found.get(1));
            found.is_some_and(|found| found.start() == word.start())
        })
    });
    word?.as_str().parse().ok()
}

/// The numbers of a JSON object.
fn numbers(line: &str) -> BTreeMap<String, f64> {
    // Python writes NaN and Infinity, which are no JSON. Others write them as strings.
    let quoted = |found: &Captures<'_>| match found.get(1) {
        Some(word) => format!("\"{}\"", word.as_str()),
        None => found[0].to_owned(),
    };
    let parsed = serde_json::from_str(line)
        .or_else(|_| serde_json::from_str(&STRING_OR_WORD.replace_all(line, quoted)));
    let Ok(Value::Object(object)) = parsed else { return BTreeMap::new() };
    let number = |value: Value| match value {
        Value::String(text) => text.parse().ok().filter(|value: &f64| !value.is_finite()),
        value => value.as_f64(),
    };
    object.into_iter().filter_map(|(name, value)| Some((name, number(value)?))).collect()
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
        assert_eq!(
            told(metrics.of_file(false)),
            ["10 {\"loss\": 0.25}", "10 {\"acc\": 1.0, \"loss\": NaN}"]
        );
        std::fs::write(&file, format!("{lines}ss\": 3}}")).expect("written");
        assert_eq!(told(metrics.of_file(false)), Vec::<String>::new());
        assert_eq!(told(metrics.of_file(true)), ["10 {\"loss\": 3.0}"]);
        let last = metrics.last();
        let last: Vec<f64> = last.lock().expect("held by nobody").values().copied().collect();
        assert_eq!(last, [1.0, 3.0]);
    }

    #[test]
    fn exponents_and_values_that_are_not_finite_are_found() {
        for (pattern, line, expected) in [
            (r"loss=([0-9.]+)", "loss=2.5e-01", Some("0.25")),
            (r"loss=([0-9.]+)", "loss=2.5epoch", Some("2.5")),
            (r"loss=(\S+)", "loss=nan", Some("NaN")),
            (r"loss: ([0-9.]+),", "acc: inf, loss: NaN, step 3", Some("NaN")),
            (r"loss=([0-9.eE+-]+)", "loss=-inf", Some("-inf")),
            (r"loss (\d+\.\d+e[-+]\d+)", "loss Infinity", Some("inf")),
            (r"loss=([0-9.]+)", "best loss=inf, loss=0.5", Some("0.5")),
            (r"loss=([0-9.]+)", "acc=nan loss=info", None),
        ] {
            let patterns = [("loss".to_owned(), pattern.to_owned())].into();
            let found = Metrics::new(&patterns, PathBuf::new()).of_output(line);
            let found = found.map(|found| found.metrics["loss"].to_string());
            assert_eq!(found.as_deref(), expected, "{pattern} in {line}");
        }
        let found = numbers(r#"{"NaN \" inf": 1, "a": -Infinity, "b": nan, "c": "NaN", "d": "1"}"#);
        assert_eq!(format!("{found:?}"), r#"{"NaN \" inf": 1.0, "a": -inf, "b": NaN, "c": NaN}"#);
    }
}
