//! Finds metrics in the output of a program.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use regex::Regex;

use super::recorder::{MetricsRecorder, PointSource, quote_excerpt};

/// Matches the ways in which programs print non-finite values.
pub(super) const NON_FINITE_PATTERN: &str = r"[-+]?(?-u:\b)(?i-u:nan|inf(?:inity)?)(?-u:\b)";
static NON_FINITE_WORD: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(NON_FINITE_PATTERN).expect("it is valid"));
static EXPONENT: LazyLock<Regex> =
    LazyLock::new(|| Regex::new("^[eE][-+]?[0-9]+").expect("it is valid"));
/// Placeholders that replace a `nan` or `inf` to test whether a pattern expects a number there.
const SAMPLE_NUMBERS: [&str; 3] = ["0.0000", "0", "0.0000e-00"];
/// The limit on `nan` and `inf` words tried per line.
const MAX_NON_FINITE_WORDS: usize = 64;

/// The patterns of one process, by name. The first group of a pattern is the value.
pub(crate) struct MetricPatterns {
    patterns: Vec<(String, Regex)>,
    step: Option<u64>,
}

impl MetricPatterns {
    /// Compiles the patterns. Invalid ones are ignored, since the client has already validated
    /// them.
    pub(crate) fn new(patterns: &BTreeMap<String, String>) -> Self {
        let compiled = patterns
            .iter()
            .filter_map(|(name, pattern)| Some((name.clone(), Regex::new(pattern).ok()?)));
        Self { patterns: compiled.collect(), step: None }
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.patterns.iter().map(|(name, _)| name.as_str())
    }

    /// Records the values in a line of output.
    pub(crate) fn scan_line(&mut self, recorder: &MetricsRecorder, line: &str) {
        let extract_metric = |(name, pattern): &(String, Regex)| {
            let value = match_number(pattern, line).or_else(|| match_non_finite(pattern, line));
            if value.is_none() && pattern.captures_len() == 1 && pattern.is_match(line) {
                recorder.warn_once("group", || {
                    format!(
                        "the pattern of the metric {} has no capture group, and its match is not \
                         a number; put the number in parentheses, as in `loss: ([0-9.]+)`",
                        quote_excerpt(name)
                    )
                });
            }
            Some((name.clone(), value?))
        };

        let values: BTreeMap<_, _> = self.patterns.iter().filter_map(extract_metric).collect();
        if !values.is_empty() {
            recorder.record_line(PointSource::Output, &mut self.step, values);
        }
    }
}

/// Returns the number that `pattern` captures in `line`.
fn match_number(pattern: &Regex, line: &str) -> Option<f64> {
    let captures = pattern.captures(line)?;
    let value = captures.get(1).or(captures.get(0))?;
    // Most patterns accept only digits, and would read 3.2e-05 as 3.2.
    let exponent_length =
        EXPONENT.find(&line[value.end()..]).map_or(0, |exponent_length| exponent_length.end());
    let parse = |text: &str| text.trim().parse().ok();
    parse(&line[value.start()..value.end() + exponent_length]).or_else(|| parse(value.as_str()))
}

/// Returns a `nan` or `inf` that stands where the pattern expects a number. Most patterns accept
/// only digits, so the metric would otherwise keep its last finite value.
fn match_non_finite(pattern: &Regex, line: &str) -> Option<f64> {
    let word = NON_FINITE_WORD.find_iter(line).take(MAX_NON_FINITE_WORDS).find(|word| {
        SAMPLE_NUMBERS.iter().any(|sample| {
            let substituted = [&line[..word.start()], sample, &line[word.end()..]].concat();
            let capture = pattern.captures(&substituted).and_then(|capture| capture.get(1));
            capture.is_some_and(|capture| capture.start() == word.start())
        })
    });
    word?.as_str().parse().ok()
}
