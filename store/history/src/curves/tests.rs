use std::collections::BTreeSet;

use api::records::{JobStatus, Phase, Placement};
use api::tracking::{Measured, Number};
use api::{Generation, Rank, TaskId};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

use super::*;
use crate::metrics::{self, Label, Open, Segment, Series, logged};

fn series(name: &str, generation: u64, rank: u32, steps: impl Iterator<Item = u64>) -> Series {
    let (generation, rank) = (Generation(generation), Rank(rank));
    let is_counted = name.starts_with("counted");
    let mut series = Series::new(Label { name: name.into(), generation, rank, is_counted });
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

fn random_points(random: &mut ChaCha8Rng) -> Vec<Point> {
    let odd = [f64::NAN, f64::INFINITY, f64::NEG_INFINITY, -0.0];
    let (count, rarity) = (random.next_u64() % 300, 4 + random.next_u32() as usize % 2_000);
    let point = |step| {
        let value = odd.get(random.next_u32() as usize % rarity).copied();
        Point {
            step,
            value: value.unwrap_or(f64::from(random.next_u32() % 50)),
            ..Point::default()
        }
    };
    (0..count.cast_signed()).map(point).collect()
}

#[test]
fn later_generations_replace_the_steps_that_they_repeat() {
    let all = [
        series("loss", 1, 0, 1..=5),
        series("loss", 1, 1, 1..=5),
        series("loss", 2, 0, 4..=6),
        series("loss", 3, 0, 3..=4),
        series("epochs", 1, 0, 1..=2),
        series("counted", 1, 0, 1..=2),
        series("counted", 2, 0, 1..=2),
    ];
    let shown = |selection: Selection| {
        let curves = build::curves(all.iter().map(|one| ("", one.clone())).collect(), &selection);
        let point = |it: &Point| {
            format!(" g{}s{}{}", it.generation, it.step, if it.is_replaced { "!" } else { "" })
        };
        let curve = |it: &Curve| {
            let points: String = it.points.iter().map(point).collect();
            format!("{} r{} {}+{}{points}", it.metric, it.rank, it.count, it.replaced)
        };
        curves.iter().map(curve).collect::<Vec<_>>()
    };
    let surviving = Selection { detail: Detail::Surviving, ..Selection::default() };
    let expected = [
        "counted r0 4+0 g1s1 g1s2 g2s3 g2s4",
        "epochs r0 2+0 g1s1 g1s2",
        "loss r0 4+6 g1s1 g1s2 g3s3 g3s4",
        "loss r1 2+3 g1s1 g1s2",
    ];
    assert_eq!(shown(surviving), expected);
    let (detail, rank, steps) = (Detail::Everything, Some(1), (Some(2), Some(3)));
    let part = Selection { detail, rank, steps, ..Selection::default() };
    assert_eq!(shown(part), ["loss r1 1+1 g1s2 g1s3!"]);
}

#[test]
fn thinning_keeps_the_ends_the_extremes_and_the_first_odd_value() {
    let mut random = ChaCha8Rng::seed_from_u64(1);
    for _ in 0..500 {
        let (points, max) = (random_points(&mut random), THINNED_MIN + random.next_u32() % 100);
        let kept = thin::thin(points.clone(), max);
        assert!(kept.len() <= max as usize && kept.is_sorted_by(|a, b| a.step < b.step));
        let facts = |points: &[Point]| {
            let finite = points.iter().map(|it| it.value).filter(|it| it.is_finite());
            let odd = points.iter().find(|it| !it.value.is_finite());
            let steps = [points.first(), points.last(), odd].map(|it| it.map(|it| it.step));
            (steps, finite.clone().reduce(f64::min), finite.reduce(f64::max))
        };
        assert_eq!(facts(&kept), facts(&points));
    }
}

#[test]
fn parts_survive_any_frames_and_damage_causes_no_panic() {
    let mut random = ChaCha8Rng::seed_from_u64(2);
    for _ in 0..100 {
        let points = random_points(&mut random);
        let (metric, count, last) = ("ü".into(), points.len() as u64, points.last().copied());
        let extremes = Some((0.1 + 0.2, 1e300));
        let curve = Curve { metric, count, last, points, extremes, ..Curve::default() };
        let parts = vec![Part::Run(Run::default()), Part::Curve(curve), Part::Gap(Gap::default())];
        let mut bytes = Vec::new();
        parts.iter().for_each(|part| part.pack(&mut bytes));
        let mut unpacker = Unpacker::default();
        let frames = bytes.chunks(1 + random.next_u32() as usize % 500);
        let read: Vec<_> = frames.flat_map(|it| unpacker.push(it).expect("parts")).collect();
        assert_eq!(format!("{read:?}"), format!("{parts:?}"));
        assert!(unpacker.is_between_parts());
        let place = random.next_u32() as usize % bytes.len().min(250);
        bytes[place] = random.next_u32() as u8;
        unpacker.push(&bytes);
    }
}

#[test]
fn a_stream_without_an_end_is_a_gap_unless_its_task_runs() {
    let gang = vec![Placement::new(Rank(0), "w1".parse().expect("a name"), 0)];
    let (phase, generation) = (Phase::Running, Generation(3));
    let status = JobStatus { phase, generation, gang, ranks_most: 1, ..JobStatus::default() };
    // A lost rank, the present one, and a spare.
    let tasks = BTreeSet::from([task(1, 0), task(3, 0), task(3, 1)]);
    let open =
        |it: &TaskId| Open { task: it.clone(), place: (it.generation, it.rank), last_ms: 1_000 };
    let open = tasks.iter().map(open).collect();
    let run = metrics::Run { open, ..metrics::Run::default() };
    let found = |now_ms| {
        let gaps = gaps::find(&status, &run, &tasks, true, now_ms);
        gaps.iter().map(|gap| gap.to_string().replace("points may be missing in ", "")).collect()
    };
    let expected = [
        "generation 1, rank 0: its host was lost, or could not write to the store",
        "generation 2: the store has no points of this generation",
        "generation 3, rank 0: its newest points have not reached the store yet",
        "generation 3, rank 1: its host was lost, or could not write to the store",
    ];
    let (soon, late): (Vec<String>, Vec<String>) = (found(2_000), found(100_000));
    assert_eq!(soon, expected[..2]);
    assert_eq!(late, expected);
}

#[test]
fn a_rank_without_a_stream_is_a_gap() {
    let status = JobStatus { generation: Generation(1), ranks_most: 2, ..JobStatus::default() };
    let gaps = gaps::find(&status, &metrics::Run::default(), &[task(1, 0)].into(), true, 0);
    assert_eq!(
        Vec::from_iter(gaps.iter().map(Gap::to_string)),
        ["points may be missing in generation 1, rank 1: the store has no points of this rank"]
    );
}

#[tokio::test]
async fn a_large_run_is_read_in_groups_and_its_damage_is_stated() {
    let folder = tempfile::tempdir().expect("a folder");
    let uri = format!("file://{}", folder.path().display());
    let store = store::Store::open(&api::config::StoreSection::default(), &uri).expect("a store");
    let mut random = ChaCha8Rng::seed_from_u64(3);
    for rank in 0..2 {
        let mut noisy = series("loss", 1, rank, 1..=150_000);
        noisy.values.fill_with(|| random.next_u64() as f64);
        let segment = Segment::whole(vec![noisy]);
        let mut bytes = segment.encode();
        bytes[500_000] ^= rank as u8;
        store.put(&segment.key(&task(1, rank)), bytes.into()).await.expect("stored");
    }
    let (id, variant) = (task(1, 0).workload, String::new());
    let source = Source { id, variant, status: Some(JobStatus::default()), unwritten: [].into() };
    let selection = Selection { detail: Detail::Thinned(100), ..Selection::default() };
    let Run { curves, gaps, .. } = received(&store, source, &selection).await;
    let figures = |curve: &Curve| (curve.rank, curve.count, curve.points.len());
    assert_eq!(curves.iter().map(figures).collect::<Vec<_>>(), [(0, 150_000, 100)]);
    assert_eq!(
        gaps.iter().map(|it| (it.rank, it.points)).collect::<Vec<_>>(),
        [(Some(1), Some(150_001))]
    );
}

#[tokio::test]
async fn logged_points_are_a_set_in_few_segments() {
    let folder = tempfile::tempdir().expect("a folder");
    let uri = format!("file://{}", folder.path().display());
    let store = store::Store::open(&api::config::StoreSection::default(), &uri).expect("a store");
    let id = task(1, 0).workload;
    let read = async |unwritten| {
        let source = Source { id: id.clone(), variant: String::new(), status: None, unwritten };
        let selection = Selection { detail: Detail::Everything, ..Selection::default() };
        received(&store, source, &selection).await
    };
    let (mut random, mut all) = (ChaCha8Rng::seed_from_u64(4), BTreeSet::new());
    for _ in 0..60 {
        let count = 1 + random.next_u32() % 20;
        let point = |_| {
            let (step, time_ms) = (i64::from(random.next_u32() % 300) - 50, random.next_u32() % 2);
            all.insert((step, u64::from(time_ms)));
            Measured { step, time_ms: time_ms.into(), value: Number(f64::NAN) }
        };
        let points = logged::Points::from([("loss".to_owned(), (0..count).map(point).collect())]);
        let before = read(points.clone()).await;
        logged::write(&store, &id, points.clone()).await.expect("written");
        for run in [before, read(points).await, read([].into()).await] {
            let found = run.curves[0].points.iter().map(|point| (point.step, point.time_ms));
            assert!(found.eq(all.iter().copied()) && run.gaps.is_empty(), "{run:?}");
        }
        assert!(metrics::list(&store, &id).await.expect("listed").len() <= 7);
    }
    let damaged = metrics::list(&store, &id).await.expect("listed").remove(0);
    store.put(&damaged.key, "damaged".into()).await.expect("written");
    let many = vec![Measured::default(); 1_000];
    logged::write(&store, &id, [("loss".to_owned(), many)].into()).await.expect("written");
    let gaps = read([].into()).await.gaps;
    assert!(matches!(&gaps[..], [gap] if gap.to_string().contains(&damaged.key)), "{gaps:?}");
}

async fn received(store: &store::Store, source: Source, selection: &Selection) -> Run {
    let (frames, mut received) = tokio::sync::mpsc::channel(8);
    send_run(store, (Run::default(), vec![source]), selection, &frames).await.expect("sent");
    let (mut unpacker, mut runs) = (Unpacker::default(), Vec::new());
    while let Ok(frame) = received.try_recv() {
        let parts = unpacker.push(&frame.expect("a frame")).expect("parts");
        parts.into_iter().for_each(|part| part.add_to(&mut runs));
    }
    runs.remove(0)
}

#[test]
fn a_star_stands_for_any_text() {
    for (pattern, expected) in
        [("a:b", true), ("a", false), ("*", true), ("a:*", true), ("*:*b", true), ("a:*:b", false)]
    {
        assert_eq!(matches(pattern, "a:b"), expected, "{pattern}");
    }
}
