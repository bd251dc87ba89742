use std::collections::{BTreeMap, BTreeSet};

use api::tracking::METRICS_MAX;
use api::{Name, pb};
use serde_json::{Value, json};

use super::pending::{HELD_MS, Pending, QUIET_MS, raise};
use super::runs::{Admission, with_latest};
use super::*;

/// A run, a metric, a step, a time, and the bits of a value.
type Fact = (String, String, i64, i64, u64);

struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) % end
    }

    fn request(&mut self) -> pb::LogPointsRequest {
        let values = [0.0, -0.0, 1.5, f64::NAN, f64::INFINITY, f64::NEG_INFINITY];
        let run = format!("r{}", self.below(3));
        let point = |_| pb::LoggedPoint {
            metric: format!("m{}", self.below(3)),
            step: self.below(20) as i64 - 5,
            time_ms: self.below(3) as i64,
            value_bits: values[self.below(6) as usize].to_bits(),
        };
        pb::LogPointsRequest {
            runs: vec![pb::RunPoints { run, points: (0..2).map(point).collect() }],
        }
    }
}

fn facts(run: &str, points: Points) -> impl Iterator<Item = Fact> {
    points.into_iter().flat_map(move |(metric, points)| {
        let fact = move |it: Measured| {
            (run.to_owned(), metric.clone(), it.step, it.time_ms, it.value.0.to_bits())
        };
        points.into_iter().map(fact)
    })
}

/// What survives a crash.
#[derive(Default)]
struct Durable {
    journal: BTreeMap<String, Vec<u8>>,
    segments: BTreeSet<Fact>,
    records: BTreeMap<String, Latest>,
}

struct World {
    random: Random,
    durable: Durable,
    pending: Pending,
    acknowledged: BTreeSet<Fact>,
}

impl World {
    /// What can happen between any two steps of a flush. `None`: the leader has crashed.
    fn meanwhile(&mut self) -> Option<()> {
        for _ in 0..self.random.below(3) {
            let (request, key) = (self.random.request(), self.random.0.to_string());
            let run = &request.runs[0];
            self.acknowledged.extend(run.points.iter().map(|it| {
                (run.run.clone(), it.metric.clone(), it.step, it.time_ms, it.value_bits)
            }));
            let object = objects::encode(&request);
            self.pending.add(key.clone(), object.len(), request.runs);
            self.durable.journal.insert(key, object);
        }
        let crashes = self.random.below(25) == 0;
        if crashes {
            self.pending = Pending::default();
            for (key, object) in &self.durable.journal {
                let runs = objects::decode(object).expect("whole").runs;
                self.pending.add(key.clone(), object.len(), runs);
            }
        }
        self.check();
        (!crashes).then_some(())
    }

    fn flush(&mut self, between: fn(&mut Self) -> Option<()>) -> Option<()> {
        let (objects, runs) = self.pending.due();
        for run in runs {
            let points = self.pending.points_of(run.as_str());
            let counts = points.iter().map(|(name, it)| (name.clone(), it.len())).collect();
            between(self)?;
            self.durable.segments.extend(facts(run.as_str(), points));
            between(self)?;
            self.pending.written(&run, &counts);
        }
        let latest = self.pending.latest();
        between(self)?;
        for (run, latest) in &latest {
            let record = self.durable.records.entry(run.to_string()).or_default();
            latest.iter().for_each(|(metric, point)| raise(record, metric, *point));
        }
        between(self)?;
        self.pending.committed(&latest);
        for key in objects {
            self.durable.journal.remove(&key);
            self.pending.deleted(&key);
        }
        between(self)
    }

    /// Reads see exactly what was acknowledged.
    fn check(&self) {
        let mut seen = self.durable.segments.clone();
        for run in ["r0", "r1", "r2"] {
            seen.extend(facts(run, self.pending.points_of(run)));
            let metrics = self.durable.records.get(run).cloned().unwrap_or_default();
            let record = json!({"id": run, "status": {"tracking": {"metrics": metrics}}});
            let shown = with_latest(record.to_string().as_bytes(), self.pending.latest_of(run));
            let shown: Value = serde_json::from_slice(&shown.expect("a record")).expect("JSON");
            let mut expected = Latest::new();
            for (_, metric, step, time_ms, bits) in
                self.acknowledged.iter().filter(|it| it.0 == run)
            {
                let value = api::tracking::Number(f64::from_bits(*bits));
                raise(&mut expected, metric, Measured { step: *step, time_ms: *time_ms, value });
            }
            assert_eq!(shown, json!({"id": run, "status": {"tracking": {"metrics": expected}}}));
        }
        assert_eq!(seen, self.acknowledged);
    }
}

#[test]
fn reads_see_every_acknowledged_point_through_flushes_and_crashes() {
    for seed in 0..25 {
        let (durable, pending, acknowledged) = Default::default();
        let mut world = World { random: Random(seed), durable, pending, acknowledged };
        for _ in 0..6 {
            world.flush(World::meanwhile);
        }
        world.flush(|_| Some(()));
        world.check();
        assert!(world.durable.journal.is_empty() && world.pending.latest().is_empty());
        assert_eq!((world.pending.bytes(), world.pending.due().1), (0, Vec::<Name>::new()));
    }
}

#[test]
fn every_damage_of_an_object_is_noticed() {
    let object = objects::encode(&Random(1).request());
    for place in 0..object.len() {
        let mut changed = object.clone();
        changed[place] ^= 1;
        assert_eq!((objects::decode(&changed), objects::decode(&object[..place])), (None, None));
    }
}

#[test]
fn points_past_a_limit_are_refused_and_known_metrics_go_on() {
    let mut admission = Admission::new([("known".into(), Measured::default())].into());
    let mut refusal = |names: Vec<String>, time_ms| {
        let point = |metric| pb::LoggedPoint { metric, time_ms, ..Default::default() };
        let points = names.into_iter().map(point).collect();
        let admitted = admission.admit(&pb::RunPoints { run: "a".into(), points });
        admitted.err().map(|status| status.message().to_owned()).unwrap_or_default()
    };
    let names = |count: usize, width: usize| (0..count).map(|it| format!("{it:0width$}")).collect();
    let too_many = format!("{} metrics", METRICS_MAX + 1);
    assert!(refusal(vec![String::new()], 0).contains("has 0 bytes"));
    assert!(refusal(names(1, 1), -1).contains("the time -1"));
    assert!(refusal(names(600, 1_000), 0).contains("600005 bytes of names"));
    assert!(refusal(names(METRICS_MAX, 1), 0).contains(&too_many));
    assert_eq!(refusal(names(METRICS_MAX - 1, 1), 0), "");
    assert!(refusal(vec!["more".into()], 0).contains(&too_many));
    assert_eq!(refusal(vec!["known".into()], 0), "");
}

#[test]
fn held_points_are_read_at_once_and_written_late_or_with_others() {
    let points = |step| {
        let point = pb::LoggedPoint { metric: "size".into(), step, ..Default::default() };
        pb::RunPoints { run: "web".into(), points: vec![point] }
    };
    let (mut pending, run) = (Pending::default(), "web".parse::<Name>().expect("a name"));
    pending.hold(points(1), 0);
    pending.hold(points(2), HELD_MS - 1);
    pending.release(HELD_MS - 1);
    assert_eq!((pending.points_of("web")["size"].len(), pending.due().1.len()), (2, 0));
    pending.release(HELD_MS);
    assert_eq!(pending.due().1.first(), Some(&run));
    pending.written(&run, &[("size".to_owned(), 2)].into());

    // Its endpoint stops.
    pending.hold(points(3), HELD_MS);
    pending.release(HELD_MS + QUIET_MS);
    assert_eq!(pending.due().1.first(), Some(&run));
    pending.written(&run, &[("size".to_owned(), 1)].into());

    pending.hold(points(3), HELD_MS);
    assert!(pending.due().1.is_empty());
    // The object is deleted after the next flush, so its points must be in that.
    pending.add("object".into(), 1, vec![points(4)]);
    pending.hold(points(5), HELD_MS);
    assert_eq!(pending.due(), (vec!["object".to_owned()], vec![run]));
}
