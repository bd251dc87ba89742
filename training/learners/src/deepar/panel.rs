//! The series of a channel. Their values need not fit into memory.

use std::collections::BTreeSet;
use std::io::{self, BufRead};
use std::ops::Range;

use api_job::data_report::ChannelReport;
use data::{Channel, Findings};
use serde_json::{Map, Value};
use tables::Spool;

use super::series::{Ignored, Series, mistake, object, other_keys};
use crate::error::LearnError;

/// The report names so many fields that are not read.
const OTHERS_MAX: usize = 32;

pub(super) struct Panel {
    /// Each series without its rows, and where these begin in the spool.
    pub series: Vec<(Series, u64)>,
    spool: Spool,
    pub report: ChannelReport,
    pub digest: String,
}

impl Panel {
    /// `accept` sees every series, and may name a reason to leave it out.
    pub fn read(
        channel: &Channel<'_>,
        ignored: Ignored,
        mut accept: impl FnMut(&Series) -> Result<(), String>,
    ) -> Result<Self, LearnError> {
        let source = channel.source();
        let (mut findings, mut hasher) = (Findings::new(&source), blake3::Hasher::new());

        let (mut all, mut spool, mut missing, mut written) =
            (Vec::new(), Spool::default(), 0, Ok(()));
        let mut others = BTreeSet::new();
        for path in channel.files(&mut findings)? {
            let (file, name) = (source.at(&path), source.name_of(&path));
            findings.used_file();
            let mut add = |record: Result<Map<String, Value>, String>, place: String| {
                if let Ok(record) = &record {
                    for key in other_keys(record) {
                        if others.len() < OTHERS_MAX && others.insert(key.clone()) {
                            findings.note_file("fields that are not used", &data::excerpt(key));
                            mistake(key, record).into_iter().for_each(|it| findings.warn(it));
                        }
                    }
                }
                let series = record.and_then(|record| Series::parse(&record, ignored));
                let series = match series.and_then(|series| accept(&series).map(|()| series)) {
                    Ok(series) => series,
                    Err(reason) => {
                        return findings.unusable_sample(&reason, format!("`{name}` {place}"));
                    }
                };
                let rows: &[u8] =
                    bytemuck::cast_slice(&series.rows[..series.length * series.width]);
                let Series { start, cat, length, .. } = &series;
                hasher.update(format!("{start} {cat:?} {length}\n").as_bytes()).update(rows);
                let place = spool.len();
                if written.is_ok() {
                    written = spool.append(rows);
                }
                missing += length - series.observed().count();

                all.push((Series { rows: Vec::new(), ..series }, place));
            };
            if file.is_parquet() {
                let mut number = 0;
                data::parquet_records(&file, |record| {
                    number += 1;
                    add(Ok(record), format!("row {number}"));
                    Ok(())
                })?;
                continue;
            }
            for (number, line) in (1..).zip(file.decoded()?.split(b'\n')) {
                let line = line.map_err(|error| file.unreadable(error))?;
                if !line.trim_ascii().is_empty() {
                    let hint = |error| format!("{error} (expected one series on each line)");
                    add(object(&line).map_err(hint), format!("line {number}"));
                }
            }
        }
        written.map_err(unkept)?;

        findings.check(&source, all.len() as u64, channel.allow_skipped && !all.is_empty())?;
        if all.is_empty() {
            return Err(source
                .malformed("has no series; expected lines with `start` and `target`")
                .into());
        }
        if missing > 0 {
            findings.note(format!(
                "{missing} values are missing; they are neither learned nor measured"
            ));
        }
        let values: usize = all.iter().map(|(series, _)| series.length).sum();
        let report = findings.described(all.len() as u64, format!("series with {values} values"));
        Ok(Self { series: all, spool, report, digest: hasher.finalize().to_hex().to_string() })
    }

    /// As much of a stretch as the series has.
    pub fn stretch(&self, series: usize, times: Range<i64>) -> Result<Series, LearnError> {
        let (series, place) = &self.series[series];
        let [first, end] =
            [times.start, times.end].map(|it| it.clamp(0, series.length as i64) as usize);
        let mut rows = vec![0.0_f32; (end - first) * series.width];
        let place = place + (4 * first * series.width) as u64;
        self.spool.read(place, bytemuck::cast_slice_mut(&mut rows)).map_err(unkept)?;
        Ok(Series { first, rows, ..series.clone() })
    }
}

fn unkept(error: io::Error) -> String {
    let folder = std::env::temp_dir();
    format!(
        "cannot keep the series in a temporary file in `{}`: {error}; make room there, or set TMPDIR",
        folder.display()
    )
}
