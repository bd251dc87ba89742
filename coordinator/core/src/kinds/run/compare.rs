//! Compares runs, for `cluster compare` and the console.

use std::collections::{BTreeMap, BTreeSet};

use api::provenance::PackageLists;
use serde::Serialize;

use super::{AttributeSection, Run, RunAttribute};

/// One attribute compared across several runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ComparisonRow {
    /// The section that the attribute belongs to.
    pub section: AttributeSection,
    /// The attribute's name, unique within its section.
    pub name: String,
    /// One value per run. `None` if that run lacks the attribute.
    pub values: Vec<Option<String>>,
    /// Whether the values are not all the same.
    pub differs: bool,
}

impl ComparisonRow {
    /// Formats the values for display: metrics are rounded and digests are shortened.
    pub fn display_values(&self) -> Vec<Option<String>> {
        self.shortened_values(|value| value)
    }

    /// Formats the values and then applies `shorten`. If shortening would make different values
    /// look equal, returns the full values instead.
    pub fn shortened_values(&self, shorten: impl Fn(String) -> String) -> Vec<Option<String>> {
        let shorten_value =
            |value: &Option<String>| Some(shorten(self.section.format_value(value.as_ref()?)));
        let short_values: Vec<_> = self.values.iter().map(shorten_value).collect();
        let distinct_count = |values: &[Option<String>]| BTreeSet::from_iter(values).len();
        if distinct_count(&short_values) < distinct_count(&self.values) {
            self.values.clone()
        } else {
            short_values
        }
    }
}

/// Returns a row for every attribute that any of the runs has, sorted by section and name.
pub fn compare(runs: &[Run], package_lists: &PackageLists) -> Vec<ComparisonRow> {
    let mut table = BTreeMap::new();
    for (index, run) in runs.iter().enumerate() {
        for RunAttribute { section, name, value } in run.attributes(package_lists) {
            table.entry((section, name)).or_insert_with(|| vec![None; runs.len()])[index] =
                Some(value);
        }
    }

    let to_row = |((section, name), values): ((AttributeSection, String), Vec<Option<String>>)| {
        // Only parameters and settings are compared as numbers. Package versions such as 1.1 and
        // 1.10 must stay distinct.
        let compares_numerically =
            matches!(section, AttributeSection::Parameters | AttributeSection::Settings);
        let differs = values.windows(2).any(|pair| match pair {
            [Some(left), Some(right)] if compares_numerically => !is_same_value(left, right),
            _ => pair[0] != pair[1],
        });
        ComparisonRow { section, name, values, differs }
    };
    table.into_iter().map(to_row).collect()
}

/// Returns whether two parameter values are equivalent, like `1e-3` and `0.001`, or `True` and
/// `true`.
pub fn is_same_value(left: &str, right: &str) -> bool {
    let both_equal = |word| [left, right].iter().all(|text| text.eq_ignore_ascii_case(word));
    left == right
        || both_equal("true")
        || both_equal("false")
        || parse_decimal(left).is_some_and(|left| Some(left) == parse_decimal(right))
}

/// Parses a number into `(is_negative, digits, exponent)`. Parsing as a float would make different
/// large seeds compare equal.
fn parse_decimal(text: &str) -> Option<(bool, String, i64)> {
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    let (digits, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let digits = format!("{whole}{fraction}");
    let exponent = exponent.parse::<i32>().ok()?;
    if digits.is_empty() || !digits.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }

    let trailing_zeros = digits.len() - digits.trim_end_matches('0').len();
    let exponent = i64::from(exponent) + trailing_zeros as i64 - fraction.len() as i64;
    Some(match digits.trim_matches('0') {
        "" => (false, String::new(), 0),
        digits => (text.starts_with('-'), digits.to_owned(), exponent),
    })
}

#[cfg(test)]
mod tests {
    use api::spec::command::KIND_COMMAND;
    use api::tracking::Dataset;
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn numbers_are_compared_by_their_values() {
        let equal_pairs =
            [("1e-3", "0.001"), ("100", "1E+2"), ("-0", "0.0"), (".5", "+0.50"), ("True", "true")];
        for (left, right) in equal_pairs {
            assert!(is_same_value(left, right), "{left} {right}");
        }

        let large = ("123456789012345678904", "123456789012345678905");
        for (left, right) in
            [large, ("1", "-1"), ("10", "1"), ("", "0"), ("e", "."), ("Adam", "adam")]
        {
            assert!(!is_same_value(left, right), "{left} {right}");
        }

        for step in 1..2_000_u32 {
            let value = f64::from(step).powi(3) * 10_f64.powi(step as i32 % 41 - 25);
            assert!(is_same_value(&format!("{value:e}"), &value.to_string()), "{value}");
            assert!(
                !is_same_value(&format!("{:e}", value.next_up()), &value.to_string()),
                "{value}"
            );
        }
    }

    fn command(id: &str, command_line: &str, status: &Value) -> Run {
        let spec = json!({
            "name": id, "argv": Vec::from_iter(command_line.split(' ')), "ranks": 1,
            "secrets": { "PASS": format!("sealed-{id}") }, "environment": { "HF_TOKEN": format!("hf-{id}") },
        });
        let record = json!({ "id": id, "name": id, "spec": spec, "status": status });
        Run::from_json(KIND_COMMAND, record.to_string().as_bytes()).expect("a record")
    }

    #[test]
    fn only_real_differences_are_marked() {
        let status = |digest: &str, loss: f64| {
            json!({
                "metrics": { "loss": loss },
                "provenance": { "packages": { "digest": digest, "count": 2 } },
                "tracking": { "datasets": [Dataset::from_channel("train", "s3://a/b", None)] },
            })
        };
        let runs = [
            command(
                "a",
                "python t.py --lr 1e-3 --depth=2 --my-token sealed-a -v",
                &status("1", 0.500_001),
            ),
            command(
                "b",
                "python t.py --fast --lr 0.001 --depth 3 --my-token=sealed-b -v",
                &status("2", 0.500_002),
            ),
        ];
        let package_list =
            |version: &str| [("six".into(), "1".into()), ("numpy".into(), version.into())];
        let package_lists = PackageLists::from([
            ("1".into(), package_list("1.1").into()),
            ("2".into(), package_list("1.10").into()),
        ]);

        let rows = compare(&runs, &package_lists);
        let differences =
            rows.iter().filter(|row| row.differs).map(|row| (&row.name, row.display_values()));
        let expected = json!([
            ["depth", ["2", "3"]],
            ["fast", [null, "true"]],
            ["train digest", ["not known for a", "not known for b"]],
            ["numpy", ["1.1", "1.10"]],
            ["loss", ["0.500001", "0.500002"]],
        ]);
        assert_eq!(json!(Vec::from_iter(differences)), expected);

        let json_text = json!(rows).to_string();
        assert!(
            json_text.contains("python t.py -v") && json_text.contains("secrets.PASS"),
            "{json_text}"
        );
        assert!(!json_text.contains("sealed-") && !json_text.contains("hf-"), "{json_text}");
    }
}
