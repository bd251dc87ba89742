//! Finds the shards that are missing from a series such as `part-00003-of-00010.pack`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::findings::ChannelFindings;

/// A name such as `part-00003-of-00010.pack`.
struct NumberedName {
    prefix: String,
    number: u64,
    digits: usize,
    /// Starts with `-of-`.
    suffix: String,
    total: u64,
}

impl NumberedName {
    fn parse(path: &Path) -> Option<Self> {
        let name = path.to_str()?;
        let (start, suffix) = name.split_at(name.rfind("-of-")?);
        let total =
            suffix["-of-".len()..].split(|it: char| !it.is_ascii_digit()).next()?.parse().ok()?;
        let prefix = start.trim_end_matches(|it: char| it.is_ascii_digit());
        let number = start[prefix.len()..].parse().ok()?;
        let digits = start.len() - prefix.len();
        Some(Self { prefix: prefix.into(), number, digits, suffix: suffix.into(), total })
    }
}

/// Records the first missing shard of each series as unusable. `empty_files` do not count as
/// shards, and only make the message more exact.
pub(crate) fn record_missing_shards(
    files: impl IntoIterator<Item = impl AsRef<Path>>,
    empty_files: &[&Path],
    findings: &mut ChannelFindings,
) {
    // The ending does not identify a series, because the Hub puts each shard's hash there.
    let mut all_series = BTreeMap::<(String, u64), (NumberedName, BTreeSet<u64>)>::new();
    for name in files.into_iter().filter_map(|path| NumberedName::parse(path.as_ref())) {
        let number = name.number;
        let key = (name.prefix.clone(), name.total);
        all_series.entry(key).or_insert((name, BTreeSet::new())).1.insert(number);
    }

    for (name, numbers) in all_series.into_values() {
        let NumberedName { prefix, digits, suffix, total, .. } = name;
        let empty_shard = empty_files.iter().find(|path| {
            NumberedName::parse(path).is_some_and(|it| {
                it.prefix == prefix && it.total == total && !numbers.contains(&it.number)
            })
        });

        if let Some(path) = empty_shard {
            findings.record_unusable_file("this shard is empty", path.display().to_string());
        } else if let Some(number) = first_missing_number(&numbers, total) {
            let reason = format!("this shard is missing (found {} of {total})", numbers.len());
            findings.record_unusable_file(&reason, format!("{prefix}{number:0digits$}{suffix}"));
        }
    }
}

/// Numbers start at 0 or at 1.
fn first_missing_number(numbers: &BTreeSet<u64>, total: u64) -> Option<u64> {
    let (first, last) = (*numbers.first()?, *numbers.last()?);
    let is_missing = |number: &u64| !numbers.contains(number);
    let gap = (first..last).find(is_missing);
    if gap.is_some() || numbers.len() as u64 >= total {
        return gap;
    }
    (u64::from(last >= total)..=total).find(is_missing)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(names: &[&str]) -> String {
        let mut findings = ChannelFindings::default();
        record_missing_shards(names, &[], &mut findings);
        findings.format_skipped()
    }

    #[test]
    fn a_shard_is_missed_wherever_it_is_in_its_series() {
        for (names, missing) in [
            (["p-00-of-03", "p-02-of-03"], "`p-01-of-03`"),
            (["p-00-of-03", "p-01-of-03"], "`p-02-of-03`"),
            (["p-01-of-03", "p-02-of-03"], "`p-00-of-03`"),
            (["p-02-of-03", "p-03-of-03"], "`p-01-of-03`"),
        ] {
            assert!(report(&names).contains(missing), "{names:?}");
        }
    }

    #[test]
    fn complete_series_are_accepted() {
        assert_eq!(report(&["p-0-of-2-8f3a.parquet", "p-1-of-2-77c1.parquet"]), "");
        assert_eq!(report(&["p-1-of-2.jsonl", "p-2-of-2.jsonl.gz", "out-of-stock.txt"]), "");
    }
}
