use api::config::StoreSection;
use api::{Generation, Rank, TaskId};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use store::Store;
use tempfile::TempDir;

use super::*;

fn task() -> TaskId {
    TaskId { workload: "job".parse().expect("a name"), generation: Generation(1), rank: Rank(0) }
}

fn open(folder: &TempDir) -> Store {
    let uri = format!("file://{}", folder.path().display());
    Store::open(&StoreSection::default(), &uri).expect("opens")
}

fn label(name: &str) -> Label {
    Label { name: name.into(), generation: Generation(1), rank: Rank(0), is_counted: false }
}

/// The step and the time of each point are its number.
fn numbered(first: u64, end: u64) -> Segment {
    let mut series = Series::new(label("a"));
    (first..end).for_each(|step| series.push(Point { step, time_ms: step, value: 0.5 }));
    Segment { first, end, series: vec![series], ..Segment::default() }
}

fn random(rng: &mut ChaCha8Rng, points_max: u64) -> Segment {
    let mut all = Vec::new();
    for name in ["", "a/ü", "loss"] {
        let mut series = Series::new(label(name));
        let is_wild = rng.next_u32().is_multiple_of(2);
        for step in 0..=rng.next_u64() % points_max {
            let special = [f64::NAN, f64::INFINITY, f64::NEG_INFINITY, -0.0][step as usize % 4];
            let [a, b, c] = [(); 3].map(|()| rng.next_u64());
            series.push(match is_wild {
                true => Point { step: a, time_ms: b, value: f64::from_bits(c) },
                false => Point { step, time_ms: 7 * step, value: special },
            });
        }
        all.push(series);
    }
    let gaps = vec![Gap { points: 3, from_ms: 1, to_ms: 2, reason: "why".into() }];
    Segment { gaps, follows_drop: rng.next_u32().is_multiple_of(2), ..Segment::whole(all) }
}

async fn put(store: &Store, segment: &Segment) {
    store.put(&segment.key(&task()), segment.encode().into()).await.expect("written");
}

async fn all(store: &Store) -> Run {
    read(store, &task().workload, &|_| true).await.expect("read")
}

#[test]
fn every_point_survives_and_every_damage_is_noticed() {
    for seed in 0..200 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let segment = random(&mut rng, 40);
        let mut bytes = segment.encode();
        let decoded = Segment::decode(&bytes, &|_| true).expect("a segment");
        assert_eq!(format!("{decoded:?}"), format!("{segment:?}"), "seed {seed}");
        assert_eq!(Segment::length(&bytes), Ok(Some(bytes.len())));
        let at = rng.next_u64() as usize % if seed < 100 { 24 } else { bytes.len() };
        assert!(Segment::decode(&bytes[..at], &|_| true).is_err(), "seed {seed}");
        bytes[at] ^= 1 << (rng.next_u32() % 8);
        assert!(Segment::decode(&bytes, &|_| true).is_err(), "seed {seed}");
    }
}

#[tokio::test]
async fn one_series_of_a_large_segment_is_read_alone() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = open(&folder);
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    // The directory is longer than the first read.
    let series = (0..600).map(|index| {
        let mut series = Series::new(label(&format!("m{index:03}")));
        let mut point = |step| Point { step, time_ms: step, value: rng.next_u64() as f64 };
        (0..100).for_each(|step| series.push(point(step)));
        series
    });
    let segment = Segment::whole(series.collect());
    put(&store, &segment).await;
    let run = read(&store, &task().workload, &|it| it.name == "m000" || it.name == "m599").await;
    let run = run.expect("read");
    assert_eq!(run.series, [segment.series[0].clone(), segment.series[599].clone()]);
    assert_eq!((run.summaries.len(), run.gaps.len(), run.open.len()), (600, 0, 0));
}

#[tokio::test]
async fn what_is_missing_is_stated_also_after_a_merge() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = open(&folder);
    let dropped = Segment { follows_drop: true, ..numbered(50, 60) };
    // The second one was sent again after a crash.
    for segment in [numbered(0, 10), numbered(20, 25), numbered(20, 30), dropped] {
        put(&store, &segment).await;
    }
    store.put(&numbered(10, 20).key(&task()), "no segment".into()).await.expect("written");
    put(&store, &numbered(65, 70)).await;
    let run = all(&store).await;
    let gaps: Vec<_> = run.gaps.iter().map(|(_, it)| (it.points, it.from_ms, it.to_ms)).collect();
    assert_eq!(gaps, [(10, 9, 20), (20, 29, 50), (5, 59, 65)]);
    for ((_, gap), reason) in run.gaps.iter().zip(["cannot read", "disk", "not in the store"]) {
        assert!(gap.reason.contains(reason), "{gap:?}");
    }
    assert_eq!(
        run.series[0].steps,
        Vec::from_iter((0..10).chain(20..30).chain(50..60).chain(65..70))
    );
    assert_eq!(run.open, [Open { task: task(), place: (Generation(1), Rank(0)), last_ms: 69 }]);

    put(&store, &Segment { first: 70, end: 71, is_last: true, ..Segment::default() }).await;
    compact(&store, &task(), u64::MAX, true).await.expect("merged");
    assert_eq!(all(&store).await, Run { open: Vec::new(), ..run });
    assert_eq!(store.list("jobs").await.expect("listed").len(), 3);
}

#[tokio::test]
async fn points_in_segments_that_overlap_count_once() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = open(&folder);
    put(&store, &numbered(0, 30)).await;
    put(&store, &numbered(20, 40)).await;
    assert_eq!(all(&store).await.series, numbered(0, 40).series);
    compact(&store, &task(), u64::MAX, true).await.expect("merged");
    assert_eq!(all(&store).await.series, numbered(0, 40).series);
}

#[tokio::test]
async fn a_merge_leaves_the_segments_that_are_uploaded_meanwhile() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = open(&folder);
    for first in [0, 10, 30] {
        put(&store, &numbered(first, first + 10)).await;
    }
    compact(&store, &task(), 20, true).await.expect("merged");
    // The listing has missed it.
    put(&store, &numbered(20, 30)).await;
    assert_eq!(all(&store).await.series, numbered(0, 40).series);
}

#[tokio::test]
async fn the_last_logged_point_is_found_in_any_segment() {
    let folder = tempfile::tempdir().expect("a folder");
    let (store, run) = (open(&folder), task().workload);
    for (times, expected) in [(0..0, None), (0..20, Some(19)), (20..22, Some(21))] {
        let value = api::tracking::Number(0.0);
        let points = times.map(|time_ms| api::tracking::Measured { step: time_ms, time_ms, value });
        logged::write(&store, &run, [("size".into(), points.collect())].into())
            .await
            .expect("written");
        let last = logged::last(&store, &run, "size").await.expect("read");
        assert_eq!(last.map(|point| point.time_ms), expected);
    }
    assert_eq!(logged::last(&store, &run, "other").await, Ok(None));
}

#[tokio::test]
async fn a_stream_is_cut_off_at_the_rank_that_its_process_had_last() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = open(&folder);
    let (mut moved, place) = (numbered(0, 5), (Generation(2), Rank(3)));
    (moved.series[0].label.generation, moved.series[0].label.rank) = place;
    put(&store, &moved).await;
    assert_eq!(all(&store).await.open, [Open { task: task(), place, last_ms: 4 }]);
}

#[tokio::test]
async fn a_long_stream_has_few_segments_and_all_its_points() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = open(&folder);
    let (mut rng, mut next) = (ChaCha8Rng::seed_from_u64(2), 0);
    for _ in 0..16 {
        for _ in 0..MERGED_SEGMENTS_MIN {
            let segment = numbered(next, next + 1 + rng.next_u64() % 30);
            put(&store, &segment).await;
            next = segment.end;
        }
        compact(&store, &task(), u64::MAX, false).await.expect("merged");
        assert!(list(&store, &task().workload).await.expect("listed").len() <= 5);
        let stored = store.list("jobs").await.expect("listed").len();
        assert!((MERGED_SEGMENTS_MIN..=MERGED_SEGMENTS_MIN + 6).contains(&stored), "{stored}");
        let run = all(&store).await;
        assert_eq!((run.series, run.gaps), (numbered(0, next).series, Vec::new()));
    }
}
