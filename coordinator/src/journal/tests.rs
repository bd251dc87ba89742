use std::collections::{BTreeMap, BTreeSet};

use api::tracking::MAX_METRICS;
use api::{Name, pb};
use serde_json::{Value, json};

use super::pending::{IDLE_FLUSH_MS, MAX_BUFFER_MS, PendingPoints, update_latest};
use super::runs::{PointValidator, merge_latest_metrics};
use super::*;

/// A run, a metric, a step, a time, and the bits of a value.
type FlatPoint = (String, String, i64, i64, u64);

/// A linear congruential generator, so that each seed gives a repeatable test.
struct TestRng(u64);

impl TestRng {
    fn next_below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) % end
    }

    fn random_request(&mut self) -> pb::LogPointsRequest {
        let values = [0.0, -0.0, 1.5, f64::NAN, f64::INFINITY, f64::NEG_INFINITY];
        let run = format!("r{}", self.next_below(3));
        let point = |_| pb::LoggedPoint {
            metric: format!("m{}", self.next_below(3)),
            step: self.next_below(20) as i64 - 5,
            time_ms: self.next_below(3) as i64,
            value_bits: values[self.next_below(6) as usize].to_bits(),
        };
        pb::LogPointsRequest {
            runs: vec![pb::RunPoints { run, points: (0..2).map(point).collect() }],
        }
    }
}

fn flatten_points(run: &str, points: PointsByMetric) -> impl Iterator<Item = FlatPoint> {
    points.into_iter().flat_map(move |(metric, points)| {
        let flatten = move |it: Measurement| {
            (run.to_owned(), metric.clone(), it.step, it.time_ms, it.value.0.to_bits())
        };
        points.into_iter().map(flatten)
    })
}

/// The state that survives a crash.
#[derive(Default)]
struct DurableState {
    /// The logged requests that have not been flushed yet, by object key.
    journal: BTreeMap<String, Vec<u8>>,
    /// The points that have been flushed to the runs' metric files.
    segments: BTreeSet<FlatPoint>,
    records: BTreeMap<String, LatestMetrics>,
}

struct JournalSimulation {
    rng: TestRng,
    durable: DurableState,
    pending: PendingPoints,
    acknowledged_points: BTreeSet<FlatPoint>,
}

impl JournalSimulation {
    /// Simulates the events that can occur between two flush steps. Returns `None` if the leader
    /// crashed.
    fn inject_appends_and_crashes(&mut self) -> Option<()> {
        for _ in 0..self.rng.next_below(3) {
            let request = self.rng.random_request();
            let key = self.rng.0.to_string();
            let run = &request.runs[0];
            self.acknowledged_points.extend(run.points.iter().map(|it| {
                (run.run.clone(), it.metric.clone(), it.step, it.time_ms, it.value_bits)
            }));
            let object = objects::encode(&request);
            self.pending.add_object(key.clone(), object.len(), request.runs);
            self.durable.journal.insert(key, object);
        }

        let has_crashed = self.rng.next_below(25) == 0;
        if has_crashed {
            self.pending = PendingPoints::default();
            for (key, object) in &self.durable.journal {
                let runs = objects::decode(object).expect("whole").runs;
                self.pending.add_object(key.clone(), object.len(), runs);
            }
        }

        self.assert_reads_match();
        (!has_crashed).then_some(())
    }

    /// Performs the steps of a flush, and calls `between_steps` after each. Returns `None` if a
    /// crash interrupted the flush.
    fn flush(&mut self, between_steps: fn(&mut Self) -> Option<()>) -> Option<()> {
        let (objects, runs) = self.pending.due_for_flush();
        for run in runs {
            let points = self.pending.points_of(run.as_str());
            let counts = points.iter().map(|(name, it)| (name.clone(), it.len())).collect();
            between_steps(self)?;
            self.durable.segments.extend(flatten_points(run.as_str(), points));
            between_steps(self)?;
            self.pending.mark_written(&run, &counts);
        }

        let latest = self.pending.all_latest();
        between_steps(self)?;
        for (run, latest) in &latest {
            let record = self.durable.records.entry(run.to_string()).or_default();
            latest.iter().for_each(|(metric, point)| update_latest(record, metric, *point));
        }
        between_steps(self)?;
        self.pending.mark_committed(&latest);

        for key in objects {
            self.durable.journal.remove(&key);
            self.pending.mark_deleted(&key);
        }
        between_steps(self)
    }

    /// Asserts that reads return exactly the acknowledged points.
    fn assert_reads_match(&self) {
        let mut visible_points = self.durable.segments.clone();
        for run in ["r0", "r1", "r2"] {
            visible_points.extend(flatten_points(run, self.pending.points_of(run)));
            let metrics = self.durable.records.get(run).cloned().unwrap_or_default();
            let record = json!({"id": run, "status": {"tracking": {"metrics": metrics}}});
            let merged_record =
                merge_latest_metrics(record.to_string().as_bytes(), self.pending.latest_of(run));
            let merged_record: Value =
                serde_json::from_slice(&merged_record.expect("a record")).expect("JSON");

            let mut expected = LatestMetrics::new();
            for (_, metric, step, time_ms, bits) in
                self.acknowledged_points.iter().filter(|it| it.0 == run)
            {
                let value = api::tracking::Number(f64::from_bits(*bits));
                update_latest(
                    &mut expected,
                    metric,
                    Measurement { step: *step, time_ms: *time_ms, value },
                );
            }
            assert_eq!(
                merged_record,
                json!({"id": run, "status": {"tracking": {"metrics": expected}}})
            );
        }
        assert_eq!(visible_points, self.acknowledged_points);
    }
}

#[test]
fn reads_see_every_acknowledged_point_through_flushes_and_crashes() {
    for seed in 0..25 {
        let (durable, pending, acknowledged_points) = Default::default();
        let mut simulation =
            JournalSimulation { rng: TestRng(seed), durable, pending, acknowledged_points };
        for _ in 0..6 {
            simulation.flush(JournalSimulation::inject_appends_and_crashes);
        }

        simulation.flush(|_| Some(()));
        simulation.assert_reads_match();
        assert!(
            simulation.durable.journal.is_empty() && simulation.pending.all_latest().is_empty()
        );
        assert_eq!(
            (simulation.pending.bytes(), simulation.pending.due_for_flush().1),
            (0, Vec::<Name>::new())
        );
    }
}

#[test]
fn corrupted_or_truncated_objects_are_detected() {
    let object = objects::encode(&TestRng(1).random_request());
    for offset in 0..object.len() {
        let mut corrupted = object.clone();
        corrupted[offset] ^= 1;
        assert_eq!((objects::decode(&corrupted), objects::decode(&object[..offset])), (None, None));
    }
}

#[test]
fn points_over_a_limit_are_rejected_but_known_metrics_are_accepted() {
    let mut validator = PointValidator::new([("known".into(), Measurement::default())].into());
    let mut error_for = |names: Vec<String>, time_ms| {
        let point = |metric| pb::LoggedPoint { metric, time_ms, ..Default::default() };
        let points = names.into_iter().map(point).collect();
        let result = validator.accept_points(&pb::RunPoints { run: "a".into(), points });
        result.err().map(|status| status.message().to_owned()).unwrap_or_default()
    };
    // Generates `count` distinct metric names, each padded to `width` bytes.
    let names = |count: usize, width: usize| (0..count).map(|it| format!("{it:0width$}")).collect();
    let too_many = format!("{} metrics", MAX_METRICS + 1);

    assert!(error_for(vec![String::new()], 0).contains("has 0 bytes"));
    assert!(error_for(names(1, 1), -1).contains("timestamp -1"));
    assert!(error_for(names(600, 1_000), 0).contains("600005 bytes of names"));
    assert!(error_for(names(MAX_METRICS, 1), 0).contains(&too_many));
    assert_eq!(error_for(names(MAX_METRICS - 1, 1), 0), "");
    assert!(error_for(vec!["more".into()], 0).contains(&too_many));
    assert_eq!(error_for(vec!["known".into()], 0), "");
}

#[test]
fn buffered_points_are_readable_at_once_and_flushed_later() {
    let points = |step| {
        let point = pb::LoggedPoint { metric: "size".into(), step, ..Default::default() };
        pb::RunPoints { run: "web".into(), points: vec![point] }
    };
    let mut pending = PendingPoints::default();
    let run = "web".parse::<Name>().expect("a name");

    // The second argument is the current time in milliseconds. `due_for_flush` returns the journal
    // objects and the runs to flush.
    pending.buffer_points(points(1), 0);
    pending.buffer_points(points(2), MAX_BUFFER_MS - 1);
    pending.release_buffered(MAX_BUFFER_MS - 1);
    assert_eq!((pending.points_of("web")["size"].len(), pending.due_for_flush().1.len()), (2, 0));

    pending.release_buffered(MAX_BUFFER_MS);
    assert_eq!(pending.due_for_flush().1.first(), Some(&run));
    pending.mark_written(&run, &[("size".to_owned(), 2)].into());

    // Once the run stops sending points, its buffer is released after the idle time.
    pending.buffer_points(points(3), MAX_BUFFER_MS);
    pending.release_buffered(MAX_BUFFER_MS + IDLE_FLUSH_MS);
    assert_eq!(pending.due_for_flush().1.first(), Some(&run));
    pending.mark_written(&run, &[("size".to_owned(), 1)].into());

    pending.buffer_points(points(3), MAX_BUFFER_MS);
    assert!(pending.due_for_flush().1.is_empty());
    // A journal object is deleted after the next flush, so that flush must include the object's
    // points.
    pending.add_object("object".into(), 1, vec![points(4)]);
    pending.buffer_points(points(5), MAX_BUFFER_MS);
    assert_eq!(pending.due_for_flush(), (vec!["object".to_owned()], vec![run]));
}
