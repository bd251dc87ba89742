use std::collections::BTreeMap;
use std::fs;
use std::io::Cursor;
use std::path::Path;

use api::TaskId;
use history::metrics::{Point, Segment};
use prost::Message;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use tempfile::TempDir;

use super::events::{Event, EventCursor, Metadata, Plugin, Summary, Tensor, Value, checksum};
use super::*;
use crate::output::spool::{SpoolStream, Spooler};
use crate::output::tail::SpoolReader;
use crate::tasks::ledger::Ledger;

/// A recorder with its spool.
struct RecorderFixture {
    folder: TempDir,
    task: TaskId,
    spooler: Spooler,
    ledger: Arc<Ledger>,
    recorder: MetricsRecorder,
}

impl RecorderFixture {
    fn new() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let workload = "job".parse().expect("a name");
        let task = TaskId { workload, generation: Generation(1), rank: Rank(0) };
        let spooler = Spooler::start(folder.path().join("spool"), 1 << 20).expect("starts");
        let ledger = Arc::new(Ledger::new());
        let recorder = MetricsRecorder::new(task.clone(), spooler.clone(), ledger.clone());
        Self { folder, task, spooler, ledger, recorder }
    }

    /// Closes the stream and returns the segment that would be uploaded.
    async fn finish(&self) -> Segment {
        self.recorder.finish().await;
        self.spooler.flush(&self.task, true).await;
        let folder = SpoolStream::Points.folder(&self.folder.path().join("spool"), &self.task);
        let chunk = SpoolReader::open(folder, SpoolStream::Points)
            .next_chunk()
            .expect("reads")
            .expect("points");
        Segment::decode(&chunk.bytes, &|_| true).expect("a segment")
    }

    /// Formats each series as `name [steps] [values]`.
    async fn curves(&self) -> Vec<String> {
        let series = self.finish().await.series;
        series
            .iter()
            .map(|it| format!("{} {:?} {:?}", it.label.name, it.steps, it.values))
            .collect()
    }
}

fn distant_deadline() -> Instant {
    Instant::now() + Duration::from_secs(600)
}

#[tokio::test]
async fn metrics_are_found_in_output_and_in_a_file() {
    let fixture = RecorderFixture::new();
    let patterns = [("loss", r"loss: ([0-9.]+)"), ("acc", r"acc=(\S+)"), ("bad", "(")];
    let patterns = patterns.map(|(name, pattern)| (name.to_owned(), pattern.to_owned())).into();
    let mut patterns = MetricPatterns::new(&patterns);
    for line in ["loss: 0.5", "loss: none", "epoch 1 loss: 0.25, acc=0.9"] {
        patterns.scan_line(&fixture.recorder, line);
    }

    let path = fixture.folder.path().join("metrics.jsonl");
    let mut file = MetricsFile::new(path.clone());
    let initial_contents =
        "\u{feff}{\"step\": 10, \"a\": 0.1, \"note\": \"x\"}\r\nno JSON\n{\"a\": NaN}\n{\"a";
    for (text, is_last) in [
        (initial_contents.to_owned(), false),
        (format!("{initial_contents}\": 3}}{{\"a\": 4}}\n"), false),
        // The file is rewritten twice with the same length.
        ("{\"step\": 11, \"a\": 5}\n".into(), false),
        ("{\"step\": 12, \"a\": 6}\n".into(), false),
        (r#"{"NaN \" inf": 1, "b": -Infinity, "c": nan, "d": "NaN", "e": "1"}"#.into(), true),
    ] {
        fs::write(&path, text).expect("written");
        assert!(file.read(&fixture.recorder, distant_deadline(), is_last));
    }

    assert_eq!(
        fixture.curves().await,
        [
            "NaN \" inf [12] [1.0]",
            "a [10, 10, 10, 10, 11, 12] [0.1, NaN, 3.0, 4.0, 5.0, 6.0]",
            "acc [1] [0.9]",
            "b [12] [-inf]",
            "c [12] [NaN]",
            "d [12] [NaN]",
            "loss [1, 2] [0.5, 0.25]",
        ]
    );
    assert_eq!(fixture.recorder.last_values()["a"], 6.0);
    let notes = fixture.recorder.notes.take();
    assert!(
        notes.len() == 2 && notes[0].contains("line 2 ") && notes[1].contains("`e`"),
        "{notes:?}"
    );
}

#[test]
fn exponents_and_values_that_are_not_finite_are_found() {
    for (pattern, line, expected) in [
        (r"loss=([0-9.]+)", "loss=2.5e-01", Some("0.25")),
        (r"loss=([0-9.]+)", "loss=2.5epoch", Some("2.5")),
        (r"loss=(\S+)", "loss=nan", Some("NaN")),
        (r"loss: ([0-9.]+),", "acc: inf, loss: NaN, step 3", Some("NaN")),
        (r"loss=([0-9.eE+-]+)", "loss=-inf", Some("-inf")),
        (r"loss (\d+\.\d+e[-+]\d+)", "loss Infinity", Some("inf")),
        (r"loss=([0-9.]+)", "best loss=inf, loss=0.5", Some("0.5")),
        (r"loss=([0-9.]+)", "acc=nan loss=info", None),
    ] {
        let recorder = RecorderFixture::new().recorder;
        MetricPatterns::new(&[("loss".to_owned(), pattern.to_owned())].into())
            .scan_line(&recorder, line);
        let actual = recorder.last_values().get("loss").map(f64::to_string);
        assert_eq!(actual.as_deref(), expected, "{pattern} in {line}");
    }
}

#[tokio::test]
async fn excess_names_log_once_and_form_one_gap() {
    let fixture = RecorderFixture::new();
    let path = fixture.folder.path().join("metrics.jsonl");
    let lines = (0..3_000).map(|index| format!("{{\"loss\": 1, \"m{index}\": 2}}\n"));
    fs::write(&path, lines.collect::<String>()).expect("written");
    MetricsFile::new(path).read(&fixture.recorder, distant_deadline(), true);

    let segment = fixture.finish().await;
    assert_eq!((segment.series.len(), segment.series[0].values.len()), (1_000, 3_000));
    assert_eq!(Vec::from_iter(segment.gaps.iter().map(|gap| gap.point_count)), [2_001]);
    let notes = fixture.recorder.notes.take();
    assert!(notes.len() == 1 && notes[0].contains("`m999`"), "{notes:?}");
    assert_eq!(fixture.ledger.pending_fact_count(), 1, "the warning");
}

#[test]
fn the_last_values_of_a_long_run_are_reported_once_a_minute() {
    let fixture = RecorderFixture::new();
    let start = Instant::now();
    for second in 0..3_600 {
        fixture.recorder.record_scalar("loss", Point::default(), true);
        fixture.recorder.report_last_values(start + Duration::from_secs(second));
    }
    assert!(
        (60..70).contains(&fixture.ledger.pending_fact_count()),
        "{}",
        fixture.ledger.pending_fact_count()
    );
}

#[test]
fn tensorboard_scalars_do_not_displace_other_last_values() {
    let recorder = RecorderFixture::new().recorder;
    recorder.record_scalar("first", Point::default(), true);
    let explicit_values: BTreeMap<_, _> =
        (0..256).map(|index| (format!("m{index}"), 1.0)).collect();
    recorder.record_line(recorder::PointSource::File, &mut None, explicit_values.clone());
    recorder.record_scalar("m0", Point::default(), true);
    assert_eq!(recorder.last_values(), explicit_values);
}

fn encode_record(step: i64, value: Value) -> Vec<u8> {
    let summary = Some(Summary { values: vec![value] });
    let event = Event { wall_time: 1e9 + step as f64, step, summary }.encode_to_vec();
    let size = (event.len() as u64).to_le_bytes();
    [&size[..], &checksum(&size), &event, &checksum(&event)].concat()
}

fn loss_record(step: i64, value: f32) -> Vec<u8> {
    encode_record(step, Value { tag: "loss".into(), simple_value: Some(value), ..Value::default() })
}

/// Reads a file as it grows through `lengths`. Returns the scalars and the first corrupt offset.
fn read_scalars(bytes: &[u8], lengths: &[usize]) -> (Vec<(u64, f64)>, Option<u64>) {
    let mut cursor = EventCursor::default();
    let mut actual = Vec::new();
    for (index, length) in lengths.iter().chain([&bytes.len()]).enumerate() {
        let file = (Cursor::new(&bytes[..*length]), *length as u64);
        let add = |_: &str, point: Point| actual.push((point.step, point.value));
        assert!(cursor.read(file, distant_deadline(), index == lengths.len(), add).expect("reads"));
    }
    (actual, cursor.first_corrupt_offset)
}

#[test]
fn growing_or_corrupt_event_file_yields_each_intact_record_once() {
    for seed in 0..300 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut random_below = |end: usize| rng.next_u32() as usize % end;
        let mut bytes = Vec::new();
        let mut expected = Vec::new();
        let mut first_corrupt_offset = None;
        for step in 0..12 {
            let mut record = loss_record(step, step as f32);
            let offset = 1 + random_below(record.len() - 2);
            match random_below(20) {
                0 => record[offset] ^= 1 << random_below(8),
                1 => record.truncate(offset),
                2 => record = (0..offset * 3).map(|_| random_below(256) as u8).collect(),
                _ => expected.push((step as u64, step as f64)),
            }
            if expected.len() <= step as usize {
                first_corrupt_offset.get_or_insert(bytes.len() as u64);
            }
            bytes.extend(record);
        }

        let mut lengths: Vec<usize> = (0..6).map(|_| random_below(bytes.len())).collect();
        lengths.sort_unstable();
        assert_eq!(read_scalars(&bytes, &lengths), (expected, first_corrupt_offset), "seed {seed}");
    }
}

#[test]
fn tensors_with_one_number_are_scalars() {
    // TensorFlow's type codes are 1 for f32, 2 for f64, 9 for i64 and 19 for f16.
    let tensor = |data_type| Tensor { data_type, ..Tensor::default() };
    for (tensor, plugin, expected) in [
        (Tensor { content: 0.5_f32.to_le_bytes().into(), ..tensor(1) }, "scalars", Some(0.5)),
        (Tensor { doubles: vec![f64::INFINITY], ..tensor(2) }, "", Some(f64::INFINITY)),
        (Tensor { longs: vec![-3], ..tensor(9) }, "scalars", Some(-3.0)),
        (Tensor { halves: vec![0x3c00], ..tensor(19) }, "scalars", Some(1.0)),
        (Tensor { floats: vec![0.0], ..tensor(1) }, "hparams", None),
        (Tensor { floats: vec![1.0, 2.0], ..tensor(1) }, "", None),
    ] {
        let metadata = Some(Metadata { plugin: Some(Plugin { name: plugin.into() }) });
        let value = Value { tag: "x".into(), simple_value: None, tensor: Some(tensor), metadata };
        assert_eq!(read_scalars(&encode_record(7, value), &[]).0.first().map(|it| it.1), expected);
    }
}

#[tokio::test]
async fn only_the_event_files_of_this_task_are_read_and_folders_are_not_mixed() {
    let fixture = RecorderFixture::new();
    let task_dir = fixture.folder.path().join("own");
    let shared_dir = fixture.folder.path().join("shared");
    let host = fs::read_to_string("/proc/sys/kernel/hostname").expect("a name");
    let now = api::now_ms() / 1000;
    let host = host.trim();
    let write = |folder: &Path, name: String, steps: &[i64]| {
        fs::create_dir_all(folder).expect("created");
        let bytes: Vec<u8> = steps.iter().flat_map(|step| loss_record(*step, 1.0)).collect();
        fs::write(folder.join(format!("events.out.tfevents.{name}")), bytes).expect("written");
    };

    let working_dirs = vec![shared_dir.clone()];
    let folders =
        EventFolders { task_dirs: vec![task_dir.clone()], working_dirs, ..EventFolders::default() };
    // The task's PID is 77. Each file below has its own step, which shows whether it was read.
    let mut reader = TensorBoardReader::new(folders, Default::default(), 77, now * 1000 - 1000);

    write(&task_dir.join("train"), format!("{now}.{host}"), &[1]);
    write(&task_dir.join("validation"), format!("{now}.{host}"), &[2]);
    write(&task_dir.join("old"), format!("{}.{host}", now - 5), &[3]);
    write(&shared_dir.join("runs/a"), format!("{now}.{host}.77.0"), &[4]);
    write(&shared_dir.join("runs/b"), format!("{now}.{host}.77.1"), &[5]);
    write(&shared_dir.join("runs/a"), format!("{now}.{host}.78.0"), &[6]);
    write(&shared_dir.join("runs/a"), format!("{now}.other-{host}.77.0"), &[7]);
    write(&shared_dir.join("runs/c"), format!("{now}.{host}"), &[8]);
    reader.read(&fixture.recorder, &[], None, distant_deadline(), false);

    // One file is copied, and another grows and is moved.
    write(&task_dir.join("copy"), format!("{now}.{host}.77.0"), &[4]);
    write(&task_dir.join("train"), format!("{now}.{host}"), &[1, 9]);
    fs::rename(task_dir.join("train"), task_dir.join("moved")).expect("moved");
    reader.read(&fixture.recorder, &[], None, distant_deadline(), true);

    let series = fixture.finish().await.series;
    let actual: BTreeMap<_, _> = series.iter().map(|it| (&*it.label.name, &it.steps[..])).collect();
    let expected: [(_, &[u64]); 4] =
        [("train/loss", &[1, 9]), ("validation/loss", &[2]), ("loss", &[4]), ("b/loss", &[5])];
    assert_eq!(actual, expected.into());
    let notes = fixture.recorder.notes.take();
    assert!(notes.len() == 1 && notes[0].contains("another job may have written"), "{notes:?}");
}
