use api::config::StoreSection;
use api::{Generation, Rank, TaskId};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use store::Store;
use tempfile::TempDir;

use super::*;

fn test_task() -> TaskId {
    TaskId { workload: "job".parse().expect("a name"), generation: Generation(1), rank: Rank(0) }
}

fn open_store(folder: &TempDir) -> Store {
    let uri = format!("file://{}", folder.path().display());
    Store::open(&StoreSection::default(), &uri).expect("opens")
}

fn label(name: &str) -> SeriesLabel {
    SeriesLabel {
        name: name.into(),
        generation: Generation(1),
        rank: Rank(0),
        has_implicit_steps: false,
    }
}

/// Builds a segment in which each point's step and timestamp equal its index.
fn numbered_segment(first: u64, end: u64) -> Segment {
    let mut series = Series::new(label("a"));
    (first..end).for_each(|step| series.push(Point { step, time_ms: step, value: 0.5 }));
    Segment { first, end, series: vec![series], ..Segment::default() }
}

fn random_segment(rng: &mut ChaCha8Rng, max_points: u64) -> Segment {
    let mut all_series = Vec::new();
    for name in ["", "a/ü", "loss"] {
        let mut series = Series::new(label(name));
        let use_random_bits = rng.next_u32().is_multiple_of(2);
        for step in 0..=rng.next_u64() % max_points {
            let special_value =
                [f64::NAN, f64::INFINITY, f64::NEG_INFINITY, -0.0][step as usize % 4];
            let [random_step, random_time, random_bits] = [(); 3].map(|()| rng.next_u64());
            series.push(match use_random_bits {
                true => Point {
                    step: random_step,
                    time_ms: random_time,
                    value: f64::from_bits(random_bits),
                },
                false => Point { step, time_ms: 7 * step, value: special_value },
            });
        }
        all_series.push(series);
    }

    let gaps = vec![Gap { point_count: 3, from_ms: 1, to_ms: 2, reason: "why".into() }];
    Segment {
        gaps,
        follows_drop: rng.next_u32().is_multiple_of(2),
        ..Segment::from_complete_stream(all_series)
    }
}

async fn put_segment(store: &Store, segment: &Segment) {
    store.put(&segment.key(&test_task()), segment.encode().into()).await.expect("written");
}

async fn read_all_metrics(store: &Store) -> RunMetrics {
    read(store, &test_task().workload, &|_| true).await.expect("read")
}

#[test]
fn segments_round_trip_and_corruption_is_detected() {
    for seed in 0..200 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let segment = random_segment(&mut rng, 40);
        let mut bytes = segment.encode();

        let decoded = Segment::decode(&bytes, &|_| true).expect("a segment");
        assert_eq!(format!("{decoded:?}"), format!("{segment:?}"), "seed {seed}");
        assert_eq!(Segment::peek_length(&bytes), Ok(Some(bytes.len())));

        // Half of the seeds damage the first bytes, which hold the header.
        let offset = rng.next_u64() as usize % if seed < 100 { 24 } else { bytes.len() };
        assert!(Segment::decode(&bytes[..offset], &|_| true).is_err(), "seed {seed}");
        bytes[offset] ^= 1 << (rng.next_u32() % 8);
        assert!(Segment::decode(&bytes, &|_| true).is_err(), "seed {seed}");
    }
}

#[tokio::test]
async fn reads_only_selected_series_from_a_large_segment() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = open_store(&folder);
    let mut rng = ChaCha8Rng::seed_from_u64(1);

    // The directory is longer than the first read.
    let series = (0..600).map(|index| {
        let mut series = Series::new(label(&format!("m{index:03}")));
        let mut point = |step| Point { step, time_ms: step, value: rng.next_u64() as f64 };
        (0..100).for_each(|step| series.push(point(step)));
        series
    });
    let segment = Segment::from_complete_stream(series.collect());
    put_segment(&store, &segment).await;

    let run =
        read(&store, &test_task().workload, &|it| it.name == "m000" || it.name == "m599").await;
    let run = run.expect("read");
    assert_eq!(run.series, [segment.series[0].clone(), segment.series[599].clone()]);
    assert_eq!((run.summaries.len(), run.gaps.len(), run.open_streams.len()), (600, 0, 0));
}

#[tokio::test]
async fn gaps_are_reported_before_and_after_compaction() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = open_store(&folder);
    let after_drop = Segment { follows_drop: true, ..numbered_segment(50, 60) };
    // The segment starting at 20 was uploaded again after a crash.
    for segment in
        [numbered_segment(0, 10), numbered_segment(20, 25), numbered_segment(20, 30), after_drop]
    {
        put_segment(&store, &segment).await;
    }
    store
        .put(&numbered_segment(10, 20).key(&test_task()), "no segment".into())
        .await
        .expect("written");
    put_segment(&store, &numbered_segment(65, 70)).await;

    let run = read_all_metrics(&store).await;
    let gaps: Vec<_> =
        run.gaps.iter().map(|(_, it)| (it.point_count, it.from_ms, it.to_ms)).collect();
    assert_eq!(gaps, [(10, 9, 20), (20, 29, 50), (5, 59, 65)]);
    for ((_, gap), reason) in run.gaps.iter().zip(["cannot read", "disk", "not in the store"]) {
        assert!(gap.reason.contains(reason), "{gap:?}");
    }
    assert_eq!(
        run.series[0].steps,
        Vec::from_iter((0..10).chain(20..30).chain(50..60).chain(65..70))
    );
    assert_eq!(
        run.open_streams,
        [OpenStream { task: test_task(), last_placement: (Generation(1), Rank(0)), last_ms: 69 }]
    );

    put_segment(&store, &Segment { first: 70, end: 71, is_last: true, ..Segment::default() }).await;
    compact(&store, &test_task(), u64::MAX, true).await.expect("merged");
    assert_eq!(read_all_metrics(&store).await, RunMetrics { open_streams: Vec::new(), ..run });
    assert_eq!(store.list("jobs").await.expect("listed").len(), 3);
}

#[tokio::test]
async fn overlapping_segments_are_deduplicated() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = open_store(&folder);
    put_segment(&store, &numbered_segment(0, 30)).await;
    put_segment(&store, &numbered_segment(20, 40)).await;
    assert_eq!(read_all_metrics(&store).await.series, numbered_segment(0, 40).series);

    compact(&store, &test_task(), u64::MAX, true).await.expect("merged");
    assert_eq!(read_all_metrics(&store).await.series, numbered_segment(0, 40).series);
}

#[tokio::test]
async fn compaction_preserves_concurrently_uploaded_segments() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = open_store(&folder);
    for first in [0, 10, 30] {
        put_segment(&store, &numbered_segment(first, first + 10)).await;
    }

    compact(&store, &test_task(), 20, true).await.expect("merged");
    // Compaction did not see this segment in its listing.
    put_segment(&store, &numbered_segment(20, 30)).await;
    assert_eq!(read_all_metrics(&store).await.series, numbered_segment(0, 40).series);
}

#[tokio::test]
async fn the_last_logged_point_is_found_in_any_segment() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = open_store(&folder);
    let run = test_task().workload;

    for (times, expected) in [(0..0, None), (0..20, Some(19)), (20..22, Some(21))] {
        let value = api::tracking::Number(0.0);
        let points =
            times.map(|time_ms| api::tracking::Measurement { step: time_ms, time_ms, value });
        logged::write(&store, &run, [("size".into(), points.collect())].into())
            .await
            .expect("written");

        let last = logged::last_point(&store, &run, "size").await.expect("read");
        assert_eq!(last.map(|point| point.time_ms), expected);
    }

    assert_eq!(logged::last_point(&store, &run, "other").await, Ok(None));
}

#[tokio::test]
async fn unfinished_stream_reports_the_latest_rank_of_its_process() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = open_store(&folder);
    let mut segment = numbered_segment(0, 5);
    let generation_and_rank = (Generation(2), Rank(3));
    (segment.series[0].label.generation, segment.series[0].label.rank) = generation_and_rank;
    put_segment(&store, &segment).await;
    assert_eq!(
        read_all_metrics(&store).await.open_streams,
        [OpenStream { task: test_task(), last_placement: generation_and_rank, last_ms: 4 }]
    );
}

#[tokio::test]
async fn compaction_bounds_segment_count_without_losing_points() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = open_store(&folder);
    let mut rng = ChaCha8Rng::seed_from_u64(2);
    let mut next_index = 0;

    for _ in 0..16 {
        for _ in 0..MIN_SEGMENTS_TO_MERGE {
            let segment = numbered_segment(next_index, next_index + 1 + rng.next_u64() % 30);
            put_segment(&store, &segment).await;
            next_index = segment.end;
        }

        compact(&store, &test_task(), u64::MAX, false).await.expect("merged");
        assert!(list(&store, &test_task().workload).await.expect("listed").len() <= 5);
        let object_count = store.list("jobs").await.expect("listed").len();
        assert!(
            (MIN_SEGMENTS_TO_MERGE..=MIN_SEGMENTS_TO_MERGE + 6).contains(&object_count),
            "{object_count}"
        );
        let run = read_all_metrics(&store).await;
        assert_eq!((run.series, run.gaps), (numbered_segment(0, next_index).series, Vec::new()));
    }
}
