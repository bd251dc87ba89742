use std::collections::BTreeSet;

use api::records::{JobStatus, Phase, Placement};
use api::tracking::{Measurement, Number};
use api::{Generation, Rank, TaskId};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

use super::*;
use crate::metrics::{self, OpenStream, Segment, Series, SeriesLabel, logged};

/// Builds a series whose values equal its steps. A name that starts with `counted` gets implicit
/// steps.
fn build_series(
    name: &str,
    generation: u64,
    rank: u32,
    steps: impl Iterator<Item = u64>,
) -> Series {
    let generation = Generation(generation);
    let rank = Rank(rank);
    let is_counted = name.starts_with("counted");
    let mut series = Series::new(SeriesLabel {
        name: name.into(),
        generation,
        rank,
        has_implicit_steps: is_counted,
    });
    for step in steps {
        let time_ms = generation.0 * 1_000_000 + step;
        series.push(metrics::Point { step, time_ms, value: step as f64 });
    }
    series
}

fn task(generation: u64, rank: u32) -> TaskId {
    let workload = "a".parse().expect("a name");
    TaskId { workload, generation: Generation(generation), rank: Rank(rank) }
}

fn random_points(rng: &mut ChaCha8Rng) -> Vec<CurvePoint> {
    let special_values = [f64::NAN, f64::INFINITY, f64::NEG_INFINITY, -0.0];
    let count = rng.next_u64() % 300;
    let rarity = 4 + rng.next_u32() as usize % 2_000;
    let point = |step| {
        let value = special_values.get(rng.next_u32() as usize % rarity).copied();
        CurvePoint {
            step,
            value: value.unwrap_or(f64::from(rng.next_u32() % 50)),
            ..CurvePoint::default()
        }
    };
    (0..count.cast_signed()).map(point).collect()
}

#[test]
fn later_generations_replace_the_steps_that_they_repeat() {
    let all_series = [
        build_series("loss", 1, 0, 1..=5),
        build_series("loss", 1, 1, 1..=5),
        build_series("loss", 2, 0, 4..=6),
        build_series("loss", 3, 0, 3..=4),
        build_series("epochs", 1, 0, 1..=2),
        build_series("counted", 1, 0, 1..=2),
        build_series("counted", 2, 0, 1..=2),
    ];

    // A curve is rendered as `METRIC rRANK COUNT+REPLACED`, then its points. `g1s2` is step 2 of
    // generation 1, and `!` marks a replaced point.
    let render = |selection: CurveSelection| {
        let curves = build::build_curves(
            all_series.iter().map(|entry| ("", entry.clone())).collect(),
            &selection,
        );
        let format_point = |it: &CurvePoint| {
            format!(" g{}s{}{}", it.generation, it.step, if it.is_replaced { "!" } else { "" })
        };
        let format_curve = |it: &Curve| {
            let points: String = it.points.iter().map(format_point).collect();
            format!("{} r{} {}+{}{points}", it.metric, it.rank, it.count, it.replaced_count)
        };
        curves.iter().map(format_curve).collect::<Vec<_>>()
    };

    let surviving = CurveSelection { detail: CurveDetail::Surviving, ..CurveSelection::default() };
    let expected = [
        "counted r0 4+0 g1s1 g1s2 g2s3 g2s4",
        "epochs r0 2+0 g1s1 g1s2",
        "loss r0 4+6 g1s1 g1s2 g3s3 g3s4",
        "loss r1 2+3 g1s1 g1s2",
    ];
    assert_eq!(render(surviving), expected);

    let detail = CurveDetail::Everything;
    let rank = Some(1);
    let steps = (Some(2), Some(3));
    let subset = CurveSelection { detail, rank, steps, ..CurveSelection::default() };
    assert_eq!(render(subset), ["loss r1 1+1 g1s2 g1s3!"]);
}

#[test]
fn thinning_keeps_ends_extremes_and_first_non_finite_value() {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    for _ in 0..500 {
        let points = random_points(&mut rng);
        let max = MIN_THINNED_POINTS + rng.next_u32() % 100;
        let thinned = thin::thin_points(points.clone(), max);
        assert!(thinned.len() <= max as usize && thinned.is_sorted_by(|a, b| a.step < b.step));

        let preserved_features = |points: &[CurvePoint]| {
            let finite = points.iter().map(|it| it.value).filter(|it| it.is_finite());
            let first_non_finite = points.iter().find(|it| !it.value.is_finite());
            let steps =
                [points.first(), points.last(), first_non_finite].map(|it| it.map(|it| it.step));
            (steps, finite.clone().reduce(f64::min), finite.reduce(f64::max))
        };
        assert_eq!(preserved_features(&thinned), preserved_features(&points));
    }
}

#[test]
fn messages_survive_any_framing_and_corruption_does_not_panic() {
    let mut rng = ChaCha8Rng::seed_from_u64(2);
    for _ in 0..100 {
        let points = random_points(&mut rng);
        let metric = "ü".into();
        let count = points.len() as u64;
        let last = points.last().copied();
        let extremes = Some((0.1 + 0.2, 1e300));
        let curve = Curve { metric, count, last, points, extremes, ..Curve::default() };
        let messages = vec![
            CurveMessage::Run(RunCurves::default()),
            CurveMessage::Curve(curve),
            CurveMessage::Gap(CurveGap::default()),
        ];
        let mut bytes = Vec::new();
        messages.iter().for_each(|message| message.pack(&mut bytes));

        let mut decoder = MessageDecoder::default();
        let frames = bytes.chunks(1 + rng.next_u32() as usize % 500);
        let decoded: Vec<_> = frames.flat_map(|it| decoder.push(it).expect("parts")).collect();
        assert_eq!(format!("{decoded:?}"), format!("{messages:?}"));
        assert!(decoder.is_between_messages());

        let offset = rng.next_u32() as usize % bytes.len().min(250);
        bytes[offset] = rng.next_u32() as u8;
        decoder.push(&bytes);
    }
}

#[test]
fn unfinished_stream_is_a_gap_unless_its_task_is_running() {
    let gang = vec![Placement::new(Rank(0), "w1".parse().expect("a name"), 0)];
    let phase = Phase::Running;
    let generation = Generation(3);
    let status = JobStatus { phase, generation, gang, peak_ranks: 1, ..JobStatus::default() };
    // The tasks are a lost rank, the current rank and a spare (a standby process).
    let tasks = BTreeSet::from([task(1, 0), task(3, 0), task(3, 1)]);
    let open_stream = |it: &TaskId| OpenStream {
        task: it.clone(),
        last_placement: (it.generation, it.rank),
        last_ms: 1_000,
    };
    let open_streams = tasks.iter().map(open_stream).collect();
    let run = metrics::RunMetrics { open_streams, ..metrics::RunMetrics::default() };

    let gaps_at = |now_ms| {
        let gaps = gaps::find_gaps(&status, &run, &tasks, true, now_ms);
        gaps.iter().map(|gap| gap.to_string().replace("points may be missing in ", "")).collect()
    };

    let expected = [
        "generation 1, rank 0: its host was lost, or could not write to the store",
        "generation 2: the store has no points of this generation",
        "generation 3, rank 0: its newest points have not reached the store yet",
        "generation 3, rank 1: its host was lost, or could not write to the store",
    ];
    let early_gaps: Vec<String> = gaps_at(2_000);
    let late_gaps: Vec<String> = gaps_at(100_000);
    assert_eq!(early_gaps, expected[..2]);
    assert_eq!(late_gaps, expected);
}

#[test]
fn a_rank_without_a_stream_is_a_gap() {
    let status = JobStatus { generation: Generation(1), peak_ranks: 2, ..JobStatus::default() };
    let gaps =
        gaps::find_gaps(&status, &metrics::RunMetrics::default(), &[task(1, 0)].into(), true, 0);
    assert_eq!(
        Vec::from_iter(gaps.iter().map(CurveGap::to_string)),
        ["points may be missing in generation 1, rank 1: the store has no points of this rank"]
    );
}

#[tokio::test]
async fn large_run_is_read_in_groups_and_corruption_is_reported() {
    let folder = tempfile::tempdir().expect("a folder");
    let uri = format!("file://{}", folder.path().display());
    let store = store::Store::open(&api::config::StoreSection::default(), &uri).expect("a store");
    let mut rng = ChaCha8Rng::seed_from_u64(3);
    for rank in 0..2 {
        let mut noisy_series = build_series("loss", 1, rank, 1..=150_000);
        noisy_series.values.fill_with(|| rng.next_u64() as f64);
        let segment = Segment::from_complete_stream(vec![noisy_series]);
        let mut bytes = segment.encode();
        // Corrupt rank 1's segment. For rank 0, this changes nothing.
        bytes[500_000] ^= rank as u8;
        store.put(&segment.key(&task(1, rank)), bytes.into()).await.expect("stored");
    }

    let id = task(1, 0).workload;
    let variant = String::new();
    let source = CurveSource {
        id,
        variant,
        status: Some(JobStatus::default()),
        unflushed_points: [].into(),
    };
    let selection =
        CurveSelection { detail: CurveDetail::Thinned(100), ..CurveSelection::default() };
    let RunCurves { curves, gaps, .. } = receive_run(&store, source, &selection).await;

    let statistics = |curve: &Curve| (curve.rank, curve.count, curve.points.len());
    assert_eq!(curves.iter().map(statistics).collect::<Vec<_>>(), [(0, 150_000, 100)]);
    // The lost segment counts 150,000 points plus the end-of-stream marker.
    assert_eq!(
        gaps.iter().map(|it| (it.rank, it.points)).collect::<Vec<_>>(),
        [(Some(1), Some(150_001))]
    );
}

#[tokio::test]
async fn logged_points_are_deduplicated_and_compacted() {
    let folder = tempfile::tempdir().expect("a folder");
    let uri = format!("file://{}", folder.path().display());
    let store = store::Store::open(&api::config::StoreSection::default(), &uri).expect("a store");
    let id = task(1, 0).workload;
    let read_run = async |unflushed_points| {
        let source =
            CurveSource { id: id.clone(), variant: String::new(), status: None, unflushed_points };
        let selection =
            CurveSelection { detail: CurveDetail::Everything, ..CurveSelection::default() };
        receive_run(&store, source, &selection).await
    };

    let mut rng = ChaCha8Rng::seed_from_u64(4);
    let mut expected_points = BTreeSet::new();
    for _ in 0..60 {
        let count = 1 + rng.next_u32() % 20;
        let point = |_| {
            let step = i64::from(rng.next_u32() % 300) - 50;
            let time_ms = rng.next_u32() % 2;
            expected_points.insert((step, u64::from(time_ms)));
            Measurement { step, time_ms: time_ms.into(), value: Number(f64::NAN) }
        };
        let points =
            logged::PointsByMetric::from([("loss".to_owned(), (0..count).map(point).collect())]);

        let before_flush = read_run(points.clone()).await;
        logged::write(&store, &id, points.clone()).await.expect("written");
        for run in [before_flush, read_run(points).await, read_run([].into()).await] {
            let actual = run.curves[0].points.iter().map(|point| (point.step, point.time_ms));
            assert!(actual.eq(expected_points.iter().copied()) && run.gaps.is_empty(), "{run:?}");
        }
        assert!(metrics::list(&store, &id).await.expect("listed").len() <= 7);
    }

    let damaged_segment = metrics::list(&store, &id).await.expect("listed").remove(0);
    store.put(&damaged_segment.key, "damaged".into()).await.expect("written");
    let many_points = vec![Measurement::default(); 1_000];
    logged::write(&store, &id, [("loss".to_owned(), many_points)].into()).await.expect("written");
    let gaps = read_run([].into()).await.gaps;
    assert!(
        matches!(&gaps[..], [gap] if gap.to_string().contains(&damaged_segment.key)),
        "{gaps:?}"
    );
}

async fn receive_run(
    store: &store::Store,
    source: CurveSource,
    selection: &CurveSelection,
) -> RunCurves {
    let (frames, mut receiver) = tokio::sync::mpsc::channel(8);
    send_run(store, RunCurves::default(), vec![source], selection, &frames).await.expect("sent");

    let mut decoder = MessageDecoder::default();
    let mut runs = Vec::new();
    while let Ok(frame) = receiver.try_recv() {
        let messages = decoder.push(&frame.expect("a frame")).expect("parts");
        messages.into_iter().for_each(|message| message.add_to(&mut runs));
    }
    runs.remove(0)
}

#[test]
fn wildcard_matches_any_substring() {
    for (pattern, expected) in
        [("a:b", true), ("a", false), ("*", true), ("a:*", true), ("*:*b", true), ("a:*:b", false)]
    {
        assert_eq!(matches_glob(pattern, "a:b"), expected, "{pattern}");
    }
}
