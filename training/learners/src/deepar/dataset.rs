//! The time series of one channel. Their values can spill to a temporary file, so they need not fit
//! in memory.

use std::collections::BTreeSet;
use std::io::{self, BufRead};
use std::ops::Range;

use api_job::data_report::ChannelReport;
use data::{Channel, ChannelFindings};
use serde_json::{Map, Value};
use tables::Spool;

use super::series::{
    IgnoredFields, TimeSeries, diagnose_unknown_key, parse_json_object, unknown_keys,
};
use crate::error::LearnError;

/// Limits how many unused fields the report lists.
const MAX_REPORTED_FIELDS: usize = 32;

pub(super) struct SeriesDataset {
    /// Each series with its `rows` left empty, and the byte offset of those rows in `spool`.
    pub series: Vec<(TimeSeries, u64)>,
    spool: Spool,
    pub report: ChannelReport,
    pub digest: String,
}

impl SeriesDataset {
    /// Reads a channel. `validate` is called for every series, and can return a reason to skip it.
    pub fn read(
        channel: &Channel<'_>,
        ignored: IgnoredFields,
        mut validate: impl FnMut(&TimeSeries) -> Result<(), String>,
    ) -> Result<Self, LearnError> {
        let source = channel.source();
        let mut findings = ChannelFindings::new(&source);
        let mut hasher = blake3::Hasher::new();

        let mut all_series = Vec::new();
        let mut spool = Spool::default();
        let mut missing_count = 0;
        let mut write_result = Ok(());
        let mut unused_fields = BTreeSet::new();
        for path in channel.list_files(&mut findings)? {
            let file = source.with_path(&path);
            let name = source.relative_name(&path);
            findings.count_used_file();
            let mut add_record = |record: Result<Map<String, Value>, String>, location: String| {
                if let Ok(record) = &record {
                    for key in unknown_keys(record) {
                        if unused_fields.len() < MAX_REPORTED_FIELDS
                            && unused_fields.insert(key.clone())
                        {
                            findings.note_file("fields that are not used", &data::excerpt(key));
                            diagnose_unknown_key(key, record)
                                .into_iter()
                                .for_each(|it| findings.warn(it));
                        }
                    }
                }

                let series = record.and_then(|record| TimeSeries::parse(&record, ignored));
                let series = match series.and_then(|series| validate(&series).map(|()| series)) {
                    Ok(series) => series,
                    Err(reason) => {
                        return findings
                            .record_unusable_sample(&reason, format!("`{name}` {location}"));
                    }
                };

                let rows: &[u8] =
                    bytemuck::cast_slice(&series.rows[..series.length * series.width]);
                let TimeSeries { start, cat, length, .. } = &series;
                hasher.update(format!("{start} {cat:?} {length}\n").as_bytes()).update(rows);
                let spool_offset = spool.len();
                if write_result.is_ok() {
                    write_result = spool.append(rows);
                }
                missing_count += length - series.observed_values().count();

                all_series.push((TimeSeries { rows: Vec::new(), ..series }, spool_offset));
            };

            if file.is_parquet() {
                let mut number = 0;
                data::for_each_parquet_record(&file, |record| {
                    number += 1;
                    add_record(Ok(record), format!("row {number}"));
                    Ok(())
                })?;
                continue;
            }

            for (number, line) in (1..).zip(file.utf8_reader()?.split(b'\n')) {
                let line = line.map_err(|error| file.unreadable(error))?;
                if !line.trim_ascii().is_empty() {
                    let hint = |error| format!("{error} (expected one series on each line)");
                    add_record(parse_json_object(&line).map_err(hint), format!("line {number}"));
                }
            }
        }
        write_result.map_err(spool_error)?;

        findings.check_skipped(
            &source,
            all_series.len() as u64,
            channel.allow_skipped && !all_series.is_empty(),
        )?;
        if all_series.is_empty() {
            return Err(source
                .malformed("has no series; expected lines with `start` and `target`")
                .into());
        }
        if missing_count > 0 {
            findings.note(format!(
                "{missing_count} values are missing; they are excluded from training and evaluation"
            ));
        }

        let value_count: usize = all_series.iter().map(|(series, _)| series.length).sum();
        let report = findings
            .into_report(all_series.len() as u64, format!("series with {value_count} values"));
        Ok(Self {
            series: all_series,
            spool,
            report,
            digest: hasher.finalize().to_hex().to_string(),
        })
    }

    /// Loads the part of series `index` that lies within `times`.
    pub fn read_range(&self, index: usize, times: Range<i64>) -> Result<TimeSeries, LearnError> {
        let (series, spool_offset) = &self.series[index];
        let [first, end] =
            [times.start, times.end].map(|it| it.clamp(0, series.length as i64) as usize);
        let mut rows = vec![0.0_f32; (end - first) * series.width];
        let spool_offset = spool_offset + (4 * first * series.width) as u64;
        self.spool.read(spool_offset, bytemuck::cast_slice_mut(&mut rows)).map_err(spool_error)?;
        Ok(TimeSeries { first_index: first, rows, ..series.clone() })
    }
}

fn spool_error(error: io::Error) -> String {
    let folder = std::env::temp_dir();
    format!(
        "cannot store the series in a temporary file in `{}`: {error}; free some space there, or set TMPDIR",
        folder.display()
    )
}
