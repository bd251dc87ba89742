//! Writes profiles in Chrome's trace event format, which Perfetto opens. Each rank is a process,
//! and each of its tracks a thread.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use api::diagnosis::profile::{ProfileSpan, RankProfile, Track};
use serde_json::{Value, json};

/// More than there are tracks. Thread ids must be unique across processes.
const THREAD_IDS_PER_RANK: u64 = 10;

/// Writes the trace, one event per line.
pub(super) fn write(path: &Path, profiles: &[RankProfile]) -> io::Result<()> {
    let origin_us = profiles.iter().map(|it| it.started_us).min().unwrap_or_default();
    let mut file = BufWriter::new(File::create(path)?);
    write!(file, r#"{{"displayTimeUnit":"ms","traceEvents":["#)?;
    for (index, event) in profiles.iter().flat_map(|it| rank_events(it, origin_us)).enumerate() {
        write!(file, "{}\n{event}", if index == 0 { "" } else { "," })?;
    }
    writeln!(file, "\n]}}")?;
    file.flush()
}

fn rank_events(profile: &RankProfile, origin_us: u64) -> impl Iterator<Item = Value> {
    let rank = profile.rank.0;
    // Perfetto reserves the id 0 for the kernel's idle task.
    let pid = (u64::from(rank) + 1) * THREAD_IDS_PER_RANK;
    let tid = move |track: Track| pid + track as u64;

    let name = format!("rank {rank} ({})", profile.gpu.as_deref().unwrap_or("CPU"));
    let process = json!({"ph": "M", "name": "process_name", "pid": pid, "args": {"name": name}});
    let tracks: BTreeSet<Track> = profile.spans.iter().map(|span| span.track).collect();
    let threads = tracks.into_iter().map(move |track| {
        let args = json!({"name": track});
        json!({"ph": "M", "name": "thread_name", "pid": pid, "tid": tid(track), "args": args})
    });

    let offset_us = (profile.started_us - origin_us) as f64;
    let spans = profile.spans.iter().map(move |span| {
        let ProfileSpan { name, track, start_ns, duration_ns, bytes, flops } = span;
        let mut event = json!({
            "ph": "X",
            "name": name,
            "cat": track,
            "pid": pid,
            "tid": tid(*track),
            "ts": offset_us + *start_ns as f64 / 1e3,
            "dur": *duration_ns as f64 / 1e3,
        });
        for (key, value) in [("bytes", *bytes), ("flops", *flops)] {
            if value > 0 {
                event["args"][key] = value.into();
            }
        }
        event
    });
    std::iter::once(process).chain(threads).chain(spans)
}

#[cfg(test)]
mod tests {
    use api::Rank;

    use super::*;

    #[test]
    fn ranks_share_one_time_axis_in_microseconds() {
        let profile = |rank, started_us| {
            let span = ProfileSpan {
                name: "add".into(),
                track: Track::Compute,
                start_ns: 1_500,
                duration_ns: 250,
                bytes: 64,
                flops: 0,
            };
            RankProfile { rank: Rank(rank), started_us, spans: vec![span], ..Default::default() }
        };
        let file = tempfile::NamedTempFile::new().expect("a file");
        write(file.path(), &[profile(0, 1_100), profile(1, 1_000)]).expect("written");

        let trace: Value = serde_json::from_reader(file).expect("JSON");
        let events = &trace["traceEvents"];
        assert_eq!(events[0]["args"]["name"], "rank 0 (CPU)");
        assert_eq!(events[1]["args"]["name"], "compute");
        let expected = json!({
            "ph": "X", "name": "add", "cat": "compute", "pid": 10, "tid": 12,
            "ts": 101.5, "dur": 0.25, "args": {"bytes": 64},
        });
        assert_eq!(events[2], expected);
        assert_eq!((&events[5]["pid"], &events[5]["ts"]), (&json!(20), &json!(1.5)));
    }
}
