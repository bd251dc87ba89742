//! The steps that whole and partitioned tables share: choosing the files, and collecting their rows.

use std::path::PathBuf;

use data::{Channel, ChannelFindings, DataError, has_extension};

use crate::collector::RowCollector;
use crate::plan::ParsePlan;

/// If a directory has files with these extensions, files with other extensions are skipped.
const TABLE_EXTENSIONS: &[&str] = &[
    "csv", "tsv", "parquet", "pq", "jsonl", "ndjson", "libsvm", "svm", "pbr", "rec", "recordio",
    "xlsx",
];

pub(crate) fn list_table_files(
    channel: &Channel<'_>,
) -> Result<(Vec<PathBuf>, ChannelFindings), DataError> {
    let mut findings = ChannelFindings::new(&channel.source());
    let files = channel.list_files(&mut findings)?;
    if !files.iter().any(|path| has_extension(path, TABLE_EXTENSIONS)) {
        return Ok((files, findings));
    }

    let is_table =
        |path: &PathBuf| has_extension(path, TABLE_EXTENSIONS) || path.extension().is_none();
    let (tables, other_files): (Vec<_>, Vec<_>) = files.into_iter().partition(is_table);
    other_files.iter().for_each(|path| {
        findings.record_skipped_file("not a table", channel.source().relative_name(path))
    });
    Ok((tables, findings))
}

/// Has `read` fill a new collector, which starts with `findings`.
pub(crate) fn collect_rows<'a>(
    plan: &mut ParsePlan<'a>,
    findings: &ChannelFindings,
    read: impl Fn(&mut ParsePlan<'a>, &mut RowCollector) -> Result<(), String>,
) -> Result<RowCollector, String> {
    let initial_plan = plan.clone();
    loop {
        let mut collector = RowCollector { findings: findings.clone(), ..RowCollector::default() };
        match read(plan, &mut collector) {
            Ok(()) => return Ok(collector),
            // The layout inferred from the first rows may be wrong. Retry with a full scan.
            Err(_) if collector.is_layout_tentative && !plan.needs_full_scan => {
                *plan = ParsePlan { needs_full_scan: true, ..initial_plan.clone() };
            }
            Err(message) => return Err(message),
        }
    }
}
