//! Tests that the slices of a file give the same result as the whole file.

use std::io::Cursor;
use std::ops::Range;
use std::sync::{Arc, Barrier, Mutex};

use bytes::Bytes;
use parquet::data_type::Int64Type;
use parquet::file::metadata::KeyValue;
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::parser::parse_message_type;
use serde_json::{Value, json};
use table_reader::{ReadOptions, ScanPeers, Table, TableSource};

use crate::random::TestRng;

fn ranged_source(content: &[u8]) -> TableSource {
    let content = Bytes::copy_from_slice(content);
    TableSource::from_ranges(
        "t",
        content.len() as u64,
        Arc::new(move |range: Range<u64>| {
            Ok(Box::new(Cursor::new(content.slice(range.start as usize..range.end as usize))))
        }),
    )
}

fn open_whole(content: &[u8]) -> Table {
    let source = TableSource::from_bytes("t", content.to_vec());
    Table::open(vec![source], &ReadOptions::default()).expect("a table")
}

/// Renders each row with its location.
fn render(table: &Table) -> Result<String, String> {
    let mut text = String::new();
    table.for_each_row(|row| {
        text += &format!("{}: ", row.part.describe_line(row.line));
        row.write_csv(&mut text);
        Ok(())
    })?;
    Ok(text)
}

fn equal_bounds(content: &[u8], count: usize) -> Vec<u64> {
    (0..=count).map(|index| (content.len() * index / count) as u64).collect()
}

struct ThreadPeer<'a> {
    bounds: &'a [u64],
    index: usize,
    messages: &'a Mutex<Vec<Vec<u8>>>,
    barrier: &'a Barrier,
}

impl ScanPeers for ThreadPeer<'_> {
    fn share_bounds(&self) -> &[u64] {
        self.bounds
    }

    fn own_index(&self) -> usize {
        self.index
    }

    fn all_gather(&self, message: Vec<u8>) -> Result<Vec<Vec<u8>>, String> {
        self.messages.lock().expect("no panic")[self.index] = message;
        self.barrier.wait();
        let messages = self.messages.lock().expect("no panic").clone();
        self.barrier.wait();
        Ok(messages)
    }
}

fn open_shares(content: &[u8], count: usize) -> Vec<Option<Table>> {
    let bounds = &equal_bounds(content, count);
    let messages = &Mutex::new(vec![Vec::new(); count]);
    let barrier = &Barrier::new(count);
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for index in 0..count {
            threads.push(scope.spawn(move || {
                let peer = ThreadPeer { bounds, index, messages, barrier };
                Table::open_share(ranged_source(content), &ReadOptions::default(), &peer)
            }));
        }
        threads.into_iter().map(|it| it.join().expect("no panic").expect("a table")).collect()
    })
}

fn assert_shares_match_whole(content: &[u8]) {
    let whole = open_whole(content);
    let expected = render(&whole).expect("rows");
    for count in [1, 2, 5, 16] {
        let mut actual = String::new();
        for share in open_shares(content, count) {
            let share = share.expect("a share");
            assert_eq!(share.layout, whole.layout);
            assert_eq!(share.notes, whole.notes);
            actual += &render(&share).expect("rows");
        }
        assert_eq!(actual, expected, "{count} shares");
    }
}

#[test]
fn slices_of_random_quoted_text_are_correct_or_abandoned() {
    let mut failures = 0;
    for seed in 0..200 {
        let mut rng = TestRng(seed);
        let line_end = rng.choose(&["\n", "\r\n"]);
        let mut text = format!("{}id,text{line_end}", rng.choose(&["", "\u{feff}"]));
        for row in 0..20 {
            let fragments = ["a", "ü", "\n", ",", "\"\"", "\n7,b\n"];
            let cell: String = (0..rng.next_below(5)).map(|_| rng.choose(&fragments)).collect();
            let quoted = format!("\"{cell}\"");
            let cell = rng.choose(&[quoted.as_str(), quoted.as_str(), "5\" disk", "plain"]);
            text += &format!("{row},{cell}{line_end}");
        }

        let expected = render(&open_whole(text.as_bytes())).expect("rows");
        let shares = open_shares(text.as_bytes(), 2 + rng.next_below(4));
        let actual: Option<String> =
            shares.into_iter().map(|share| Some(render(&share?).expect("rows"))).collect();
        match actual {
            Some(actual) => assert_eq!(actual, expected, "seed {seed}"),
            None => failures += 1,
        }
    }
    assert!(failures <= 20, "{failures} of 200 files were split inside a quote");
}

#[test]
fn a_boundary_inside_a_huge_cell_is_detected() {
    let text = format!("a,b\n1,x\n2,y\n3,\"{}\"\n4,z\n", "5,looks like a row\n".repeat(5000));
    assert!(open_shares(text.as_bytes(), 3).iter().all(Option::is_none));
}

#[test]
fn shares_get_the_layout_notes_and_lines_of_a_full_scan() {
    let rows = "\"a\nb\";2\n".repeat(20);
    for text in [
        // Only the last row shows that 1.234 is an integer.
        format!("\u{feff}Prices\n\nname;price\nc;1.234\n{rows}d;1,5"),
        format!("name;price\n{rows}name;price\n{rows}Total;80\n;\n;\n"),
        // Totals of ordinary size, with and without a label.
        format!("name;price\nc;-39\n{rows}Total;1\n"),
        format!("x;y\n90;90\n-90;-90\n{}8;16\n", "1;2\n".repeat(8)),
        format!("name;price\n{rows}c;007\n{rows}"),
        format!("size\n{}{}", "1\n2\n\n".repeat(9), "\n".repeat(30)),
        "name,price".into(),
    ] {
        assert_shares_match_whole(text.as_bytes());
    }
}

#[test]
fn converted_text_is_not_shared() {
    let text = format!("town,size\n{}", "a town with a rather long name,1\n".repeat(5000));
    for content in [
        format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        text.replace('\n', "\r").into_bytes(),
        [text.as_bytes(), b"K\xf6ln,2\n"].concat(),
        zstd::encode_all(text.as_bytes(), 1).expect("compressed"),
    ] {
        assert!(open_shares(&content, 2).iter().all(Option::is_none));
    }
}

#[test]
fn parquet_is_shared_between_and_within_row_groups() {
    let values: Vec<i64> = (0..300).collect();
    let pandas = json!({"index_columns": [{"name": "id", "start": 5, "stop": 605, "step": 2}]});
    for group_rows in [7, 110, 300] {
        let schema =
            Arc::new(parse_message_type("message m { required int64 x; }").expect("valid"));
        let mut file = SerializedFileWriter::new(Vec::new(), schema, Arc::default()).expect("new");
        file.append_key_value_metadata(KeyValue::new("pandas".into(), pandas.to_string()));
        for chunk in values.chunks(group_rows) {
            let mut group = file.next_row_group().expect("a group");
            let mut column = group.next_column().expect("written").expect("a column");
            column.typed::<Int64Type>().write_batch(chunk, None, None).expect("written");
            column.close().and_then(|()| group.close()).expect("closed");
        }
        assert_shares_match_whole(&file.into_inner().expect("ended"));
    }
}

#[test]
fn the_service_finds_row_starts() {
    let respond = |content: &str, mut request: Value| -> Value {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), content).expect("written");
        request["files"] = json!([file.path()]);

        let mut response = Vec::new();
        let input = format!("{request}\n{{}}\n");
        table_reader::service::serve(&mut input.as_bytes(), &mut response).expect("served");
        serde_json::from_slice(&response).expect("JSON")
    };

    let csv = "\u{feff}a,b\n1,2\n3,4\n5,6\n";
    let offsets = || json!({"row_starts": [0, 9, 99]});
    assert_eq!(respond(csv, offsets()), json!({"data_start": 7, "row_starts": [0, 11, 19]}));
    assert_eq!(respond(&"{\"a\":1}\n".repeat(3), offsets())["row_starts"], json!([0, 16, 24]));
    assert_eq!(respond("[\n{\"a\":1},\n{\"a\":2}\n]", offsets())["row_starts"], Value::Null);
}
