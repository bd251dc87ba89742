//! Tests tables that are divided among lanes before they are parsed.

use std::collections::HashMap;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use data::{
    Channel, DataError, InMemoryFiles, PendingRead, PrepareTask, StreamedFile, StreamedFiles,
};
use learners::SeededRng;
use parquet::data_type::DoubleType;
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::parser::parse_message_type;
use tables::{Table, TableOptions, TargetKind};

const LANES: u32 = 4;
const ROWS: u64 = 12_000;
const TARGET: TargetKind = TargetKind::Classes(None);

/// Counts the bytes read, and keeps prepared results like a cluster's store.
#[derive(Debug)]
struct CountingFiles {
    files: Arc<dyn StreamedFiles>,
    bytes_read: AtomicU64,
    /// Reads block while a test holds this lock.
    read_gate: Mutex<()>,
    results: Mutex<HashMap<Vec<String>, Arc<dyn StreamedFiles>>>,
}

impl CountingFiles {
    fn from_csv(content: String) -> Arc<Self> {
        Arc::new(Self {
            files: InMemoryFiles::shared([("a.csv", content.into_bytes())]),
            bytes_read: AtomicU64::new(0),
            read_gate: Mutex::default(),
            results: Mutex::default(),
        })
    }
}

impl StreamedFiles for CountingFiles {
    fn file_count(&self) -> usize {
        self.files.file_count()
    }

    fn file(&self, file: usize) -> StreamedFile {
        self.files.file(file)
    }

    fn start_read(&self, file: usize, range: Range<u64>) -> PendingRead {
        let _gate = self.read_gate.lock().unwrap();
        self.bytes_read.fetch_add(range.end - range.start, Ordering::Relaxed);
        self.files.start_read(file, range)
    }

    fn prepare(
        &self,
        activity: &str,
        keys: &[String],
        compute: PrepareTask<'_>,
    ) -> Result<Arc<dyn StreamedFiles>, DataError> {
        let mut results = self.results.lock().unwrap();
        let prepare = || self.files.prepare(activity, keys, compute).unwrap();
        Ok(results.entry(keys.to_vec()).or_insert_with(prepare).clone())
    }
}

fn open_stream(stream: Arc<dyn StreamedFiles>) -> Result<Table, DataError> {
    let channel = Channel { stream: Some(&stream), ..Channel::new("train", Path::new("data")) };
    Table::open_for_lanes(&channel, &TableOptions::default(), TARGET, LANES)
}

/// Formats rows from a class, by which they are sorted, and two random numbers.
fn sorted_rows(format_row: impl Fn(u64, f64, f64) -> String) -> String {
    let mut rng = SeededRng::new(1, "rows", &[]);
    (0..ROWS).map(|row| format_row(row * 3 / ROWS, rng.normal(), rng.normal())).collect()
}

/// Checks that streaming yields the same rows as reading whole files. Returns the streamed table.
fn assert_same_rows(files: &[(&str, &[u8])]) -> Table {
    let folder = tempfile::tempdir().unwrap();
    for (name, content) in files {
        let path = folder.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }
    let channel = Channel::new("train", folder.path());
    let whole = Table::open(&channel, &TableOptions::default(), TARGET).unwrap();

    let files = files.iter().map(|(name, content)| (*name, content.to_vec()));
    let streamed = open_stream(InMemoryFiles::shared(files)).unwrap();
    assert!(streamed.report().streamed);
    assert_eq!(streamed.report().files, whole.report().files);
    assert_eq!(streamed.report().class_samples, whole.report().class_samples);
    let rows = 0..whole.rows();
    assert!(streamed.read_dense(rows.clone()).unwrap() == whole.read_dense(rows).unwrap());
    streamed
}

fn assert_divided_evenly(name: &str, content: &[u8]) {
    let table = assert_same_rows(&[(name, content)]);
    let sizes = table.partition_rows();
    assert!(sizes.iter().all(|rows| *rows > table.rows() / 6), "{name}: {sizes:?}");
}

#[test]
fn text_files_are_cut_between_rows() {
    let csv = sorted_rows(|class, x, y| format!("{class},{x},{y}\n"));
    assert_divided_evenly("a.csv", csv.as_bytes());
    let libsvm = sorted_rows(|class, x, y| format!("{class} 0:{x} {}:{y}\n", 9 + class));
    assert_divided_evenly("a.libsvm", libsvm.as_bytes());
    let json = sorted_rows(|class, x, y| format!("{{\"label\":{class},\"x\":{x},\"y\":{y}}}\n"));
    assert_divided_evenly("a.jsonl", json.as_bytes());
}

#[test]
fn a_spreadsheet_export_is_cut_outside_its_quoted_line_breaks() {
    let rows = sorted_rows(|class, x, y| {
        let x = if y > 1.0 { String::new() } else { format!("{x:.5}").replace('.', ",") };
        let label = ["owl", "cat", "dog"][class as usize];
        format!("{x};\"street {}\r\ntown; country\";{label}\r\n", class + y as u64)
    });
    assert_divided_evenly("a.csv", format!("\u{feff}x;address;label\r\n{rows}").as_bytes());
}

#[test]
fn the_header_of_a_table_of_strings_is_not_guessed() {
    let rows = sorted_rows(|class, x, _| {
        let town = if x > 0.0 { "Bern" } else { "Bonn" };
        format!("{},{town}\n", ["owl", "cat", "dog"][class as usize])
    });
    let unusual_start = format!("fox,Rome\n{rows}");
    let files = InMemoryFiles::shared([("a.csv", unusual_start.clone().into_bytes())]);
    let error = open_stream(files).unwrap_err();
    assert!(error.to_string().contains("header=absent"), "{error}");

    // The first file shows that there is no header, so the second one keeps its first row.
    assert_same_rows(&[("a.csv", rows.as_bytes()), ("b.csv", unusual_start.as_bytes())]);
}

#[test]
fn parquet_is_cut_between_row_groups() {
    let schema = "message rows { required double label; required double x; }";
    let schema = Arc::new(parse_message_type(schema).unwrap());
    let mut writer = SerializedFileWriter::new(Vec::new(), schema, Arc::default()).unwrap();
    let mut rng = SeededRng::new(1, "rows", &[]);
    for class in 0..8 {
        let mut group = writer.next_row_group().unwrap();
        for values in [vec![f64::from(class); 4000], (0..4000).map(|_| rng.normal()).collect()] {
            let mut column = group.next_column().unwrap().unwrap();
            column.typed::<DoubleType>().write_batch(&values, None, None).unwrap();
            column.close().unwrap();
        }
        group.close().unwrap();
    }
    assert_divided_evenly("a.parquet", &writer.into_inner().unwrap());
}

#[test]
fn recordio_is_not_cut_at_values_that_equal_its_magic_number() {
    const MAGIC: [u8; 4] = 0xced7_230a_u32.to_le_bytes();
    let field = |number: u8, body: &[u8]| [&[number << 3 | 2, body.len() as u8], body].concat();
    let tensor =
        |values: &[u8]| [field(1, b"values"), field(2, &field(2, &field(1, values)))].concat();

    let mut content = Vec::new();
    for row in 0..ROWS {
        let features = [MAGIC, [0; 4], MAGIC, (row as f32).to_le_bytes()].concat();
        let label = ((row % 3) as f32).to_le_bytes();
        let record = [field(1, &tensor(&features)), field(2, &tensor(&label))].concat();
        content.extend([MAGIC, (record.len() as u32).to_le_bytes()].concat());
        content.extend(record);
    }
    assert_divided_evenly("a.pbr", &content);
}

#[test]
fn small_and_utf16_files_stay_whole() {
    assert_same_rows(&[
        (".hidden.csv", b"other\n"),
        ("_SUCCESS", b""),
        ("region=east/a.csv", b"label,x\n"),
        ("region=east/b.csv", b"label,x\n0,1.5\n0,\n"),
        ("region=west/a.csv", b"x,label\n2.5,1\n7,2\n"),
    ]);

    let text = "\u{feff}".to_owned() + &sorted_rows(|class, x, _| format!("{class},{x}\n"));
    let utf16 = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    assert!(assert_same_rows(&[("a.csv", &utf16)]).partition_rows().contains(&ROWS));
}

#[test]
fn unusable_rows_are_counted_over_the_whole_table() {
    let rows = sorted_rows(|class, x, y| format!("{class},{x},{y}\n"));
    let open_with_bad_rows = |count| {
        let content = rows.clone() + &",1,2\n".repeat(count);
        open_stream(InMemoryFiles::shared([("a.csv", content.into_bytes())]))
    };
    assert_eq!(open_with_bad_rows(100).unwrap().report().left_out[0].count, 100);

    let message = open_with_bad_rows(200).unwrap_err().to_string();
    assert!(message.contains("200 of 12200 samples"), "{message}");
    assert!(message.contains("a.csv (from byte "), "{message}");
}

#[test]
fn a_rank_that_joins_later_fetches_only_its_partition() {
    let rows = sorted_rows(|class, x, y| format!("{class},{x},{y},group {}\n", class + y as u64));
    let size = rows.len() as u64;
    let files = CountingFiles::from_csv(rows);
    let sample = [ROWS - 1, 7, 8, 5000, 7];
    let first = open_stream(files.clone()).unwrap();
    first.replicate(&sample).unwrap();

    files.bytes_read.store(0, Ordering::Relaxed);
    let later = open_stream(files.clone()).unwrap();
    later.replicate(&sample).unwrap();
    assert_eq!(later.digest(), first.digest());
    assert_eq!(later.read_dense(&sample).unwrap(), first.read_dense(&sample).unwrap());
    assert!(later.read_dense(9000..9001).is_err());

    // A call that times out must not start the download again.
    while !later.load_partitions(1..2, Duration::from_micros(100)).unwrap() {}
    assert_eq!(later.read_dense(4000..4100).unwrap(), first.read_dense(4000..4100).unwrap());
    assert!(files.bytes_read.load(Ordering::Relaxed) < size / 3);
}

#[test]
fn a_row_of_totals_is_skipped_as_in_a_downloaded_file() {
    let rows = sorted_rows(|class, _, _| format!("{class},1.50000000,2.50000000,north\n"));
    for footer in ["12000,18000,30000,", "1,18000,2.5,Total\n,,,\n,,,\n"] {
        let content = format!("label,x,y,shop\n{rows}{footer}");
        assert_eq!(assert_same_rows(&[("a.csv", content.as_bytes())]).rows(), ROWS, "{footer}");
    }
}

#[test]
fn totals_of_ordinary_size_are_skipped() {
    // The large values cancel out, and the sums need both the first row and the last ones.
    let rows = "0,50.2500000,-70.500000,north\n1,-50.2500000,70.500000,south\n".repeat(5000);
    let last_rows = "0,1,2,north\n".repeat(8);
    for (footer, separator) in [("1,11,21,", ","), ("1,11,2,Total\n# Exported today", "\t")] {
        let content = format!("label,x,y,shop\n0,3,5,north\n{rows}{last_rows}{footer}")
            .replace(',', separator);
        assert_eq!(assert_same_rows(&[("a.csv", content.as_bytes())]).rows(), 10_009, "{footer}");
    }
}

#[test]
fn a_last_row_that_only_looks_like_totals_is_kept_and_the_file_is_cut() {
    let rows = sorted_rows(|class, x, y| format!("{class},{x},{y},Shell\n"));
    for last_row in ["2,9000,9000,Shell", "2,0.5,0.5,Total"] {
        let content = format!("label,x,y,brand\n{rows}{last_row}\n");
        let table = assert_same_rows(&[("a.csv", content.as_bytes())]);
        assert_eq!(table.rows(), ROWS + 1);
        assert!(!table.partition_rows().contains(&0), "{last_row}");
    }
}

#[test]
fn a_stuck_load_shows_no_progress() {
    let files = CountingFiles::from_csv("0,1.5\n1,2.5\n".repeat(10));
    open_stream(files.clone()).unwrap();
    let table = open_stream(files.clone()).unwrap();
    let initial_progress = table.load_progress();
    let poll = || table.load_partitions(0..LANES, Duration::from_millis(10)).unwrap();

    let gate = files.read_gate.lock().unwrap();
    assert!(!poll());
    assert_eq!(table.load_progress(), initial_progress);

    drop(gate);
    while !poll() {}
    assert!(table.load_progress() > initial_progress);
}

#[test]
fn a_missing_or_empty_numbered_shard_is_an_error() {
    let rows = "label,x\n0,1.5\n1,2.5\n";
    for (last_shard, expected) in [
        (rows, ["part-1-of-3.csv", "this shard is missing"]),
        ("", ["part-2-of-3.csv", "this shard is empty"]),
    ] {
        let files =
            [("part-0-of-3.csv", Vec::from(rows)), ("part-2-of-3.csv", Vec::from(last_shard))];
        let message = open_stream(InMemoryFiles::shared(files)).unwrap_err().to_string();
        assert!(expected.iter().all(|text| message.contains(*text)), "{message}");
    }
}

#[test]
fn empty_spark_parts_markers_and_other_splits_are_not_damaged_shards() {
    let rows: &[u8] = b"label,x\n0,1.5\n1,2.5\n";
    assert_same_rows(&[("part-00000-c000.csv", b""), ("part-00002-c000.csv", rows)]);
    assert_same_rows(&[
        ("train-0-of-1.csv", rows),
        ("train-0-of-1.csv.done", b""),
        ("test-0-of-3.csv", rows),
        ("test-1-of-3.csv", b""),
        ("test-2-of-3.csv", rows),
    ]);
}
