//! The same rows, saved in many ways.

use std::sync::Arc;

use parquet::data_type::{DoubleType, Int32Type};
use parquet::file::metadata::KeyValue;
use parquet::file::writer::SerializedFileWriter;

use super::*;
use crate::cell::{Cell, decimal, short_number};
use crate::formats::recordio::put_frame;

const WIDTH: usize = 24;

/// Labels and rows: dense and sparse ones, of bytes and of fractions. They do not fit the memory of tests.
fn rows() -> Vec<(u64, Vec<f32>)> {
    let mut random = random(1);
    let row = |_| {
        let (one_in, divisor) = ([1, 12][random(2) as usize], [1., -8.][random(2) as usize]);
        let value = |_| if random(one_in) == 0 { random(256) as f32 / divisor + 0.0 } else { 0.0 };
        let values = (0..WIDTH).map(value).collect();
        (random(3), values)
    };
    (0..700).map(row).collect()
}

fn joined(values: impl IntoIterator<Item = impl ToString>, between: &str) -> String {
    values.into_iter().map(|it| it.to_string()).collect::<Vec<_>>().join(between)
}

pub(super) fn recordio(rows: &[(u64, Vec<f32>)]) -> Vec<u8> {
    let field = |number: u8, bytes: &[u8]| {
        [&[number << 3 | 2, bytes.len() as u8 | 128, (bytes.len() >> 7) as u8], bytes].concat()
    };
    let entry = |map, values: &[f32]| {
        let tensor = field(1, &values.iter().flat_map(|it| it.to_le_bytes()).collect::<Vec<_>>());
        field(map, &[field(1, b"values"), field(2, &field(2, &tensor))].concat())
    };
    let mut file = Vec::new();
    for (label, values) in rows {
        put_frame(&mut file, &[entry(1, values), entry(2, &[*label as f32])].concat());
    }
    file
}

fn parquet(rows: &[(u64, Vec<f32>)], is_list: bool) -> Vec<u8> {
    parquet_of_pandas(rows, is_list, None)
}

/// `index`: the name of an index that counts the rows.
fn parquet_of_pandas(rows: &[(u64, Vec<f32>)], is_list: bool, index: Option<&str>) -> Vec<u8> {
    let columns = match is_list {
        true => "repeated double features;".into(),
        false => joined((0..WIDTH).map(|at| format!("required double x{at};")), ""),
    };
    let schema = format!("message table {{ {columns} required int32 label; }}");
    let schema = parquet::schema::parser::parse_message_type(&schema).expect("a schema");
    let write = || {
        let mut file = SerializedFileWriter::new(Vec::new(), schema.into(), Arc::default())?;
        for rows in rows.chunks(300) {
            let (mut group, mut at) = (file.next_row_group()?, 0);
            let values = || rows.iter().flat_map(|(_, values)| values).map(|it| f64::from(*it));
            while let Some(mut column) = group.next_column()? {
                if at == if is_list { 1 } else { WIDTH } {
                    let labels: Vec<i32> = rows.iter().map(|(label, _)| *label as i32).collect();
                    column.typed::<Int32Type>().write_batch(&labels, None, None)?;
                } else if is_list {
                    let values: Vec<f64> = values().collect();
                    let continued: Vec<i16> =
                        (0..values.len()).map(|at| i16::from(at % WIDTH > 0)).collect();
                    let defined = vec![1; values.len()];
                    column.typed::<DoubleType>().write_batch(
                        &values,
                        Some(&defined),
                        Some(&continued),
                    )?;
                } else {
                    let values: Vec<f64> = values().skip(at).step_by(WIDTH).collect();
                    column.typed::<DoubleType>().write_batch(&values, None, None)?;
                }
                column.close()?;
                at += 1;
            }
            group.close()?;
        }
        if let Some(name) = index {
            let index = serde_json::json!({"kind": "range", "name": name, "start": 0, "stop": rows.len(), "step": 1});
            let pandas = serde_json::json!({"index_columns": [index]}).to_string();
            file.append_key_value_metadata(KeyValue::new("pandas".into(), pandas));
        }
        file.into_inner()
    };
    write().expect("written")
}

#[test]
fn every_format_gives_the_same_rows_and_digest() {
    let rows = rows();
    let text = |line: &dyn Fn(u64, &[f32]) -> String| {
        joined(rows.iter().map(|(label, values)| line(*label, values)), "\n").into_bytes()
    };
    let pairs = |values: &[f32], pair: &dyn Fn(usize, f32) -> String| -> Vec<String> {
        values.iter().enumerate().map(|(at, value)| pair(at, *value)).collect()
    };
    let files = [
        text(&|label, values| format!("{label},{}", joined(values, ","))),
        text(&|label, values| format!("{label}.0 {}", joined(values, " "))),
        text(&|label, values| format!("\"{label}\";{};", joined(values, ";").replace('.', ","))),
        text(&|label, values| format!(r#"{{"label": {label}, "features": {values:?}}}"#)),
        text(&|label, values| {
            let fields = pairs(values, &|at, value| format!("\"x{at}\": {value}"));
            format!("{{{}, \"label\": \"{label}\"}}", fields.join(", "))
        }),
        text(&|label, values| {
            let pair =
                |at, value| if value == 0.0 { String::new() } else { format!("{at}:{value}") };
            format!("{label} {}", pairs(values, &pair).join(" "))
        }),
        recordio(&rows),
        parquet(&rows, false),
        parquet(&rows, true),
        parquet_of_pandas(&rows, false, Some("sample")),
    ];
    let values: Vec<f32> = rows.iter().flat_map(|(_, values)| values.clone()).collect();
    let labels: Vec<f32> = rows.iter().map(|(label, _)| *label as f32).collect();
    let first = open(&files[0], CLASSES).expect("a table");
    for (at, file) in files.iter().enumerate() {
        let table = open(file, CLASSES).unwrap_or_else(|error| panic!("file {at}: {error}"));
        assert!(all(&table).values == values && all(&table).labels == labels, "file {at}");
        assert_eq!(table.digest(), first.digest(), "file {at}");
        assert!(ask(table.preparation(), "", file).expect("a request") == values, "file {at}");
    }
    assert_ne!(open(recordio(&rows[1..]), CLASSES).expect("a table").digest(), first.digest());
}

#[test]
fn stored_numbers_mean_what_their_texts_do_also_after_the_first_rows() {
    let late = [-0.0, -f32::NAN, 1e30, 16_777_216.0, 0.1];
    let row = |at: usize| {
        let value = at.checked_sub(2500).map_or(at as f32 / 4.0, |at| late[at % late.len()]);
        (at as u64 % 7, vec![value; WIDTH])
    };
    let mut rows: Vec<_> = (0..2600).map(row).collect();
    let line = |(label, values): &(u64, Vec<f32>)| {
        format!("{label},{}", joined(values.iter().map(|it| format!("{it:?}")), ","))
    };
    let text = joined(rows.iter().map(line), "\n");
    for target in [CLASSES, Target::Number] {
        let [stored, written] = [parquet(&rows, false), text.clone().into()]
            .map(|it| open(it, target).expect("a table"));
        assert_eq!(all(&stored).row(2502), [1e30; WIDTH]);
        assert_eq!(stored.digest(), written.digest());
    }
    rows[2550].1[3] = f32::INFINITY;
    let found =
        open(parquet(&rows, false), CLASSES).map_or_else(|it| it, |it| it.report().to_string());
    assert!(found.contains("row 2551") && found.contains("`x3`"), "{found}");
}

#[test]
fn a_plain_request_means_what_it_does_in_quotes() {
    let text = "code,age,note,label\n007,30,a b,yes\nNA,50,True,no\n7,40,,no\nx,1,a b,no\n";
    let table = open(text, CLASSES).expect("a table");
    for body in ["007,30,a b", "NA,-.5,True\r\n7,007,\r\n", "7,1,True,yes\n,2,a b,no", "new,1,a  b"]
    {
        let (first, rest) = body.split_once(',').expect("a comma");
        let [plain, quoted] = [body, &format!("\"{first}\",{rest}")]
            .map(|it| ask(table.preparation(), "text/csv", it).expect(it));
        assert_eq!(plain, quoted, "{body}");
    }
    assert_eq!(
        ask(table.preparation(), "", "007,3,True"),
        Ok(vec![3., 1., 0., 0., 0., 0., 1., 0.])
    );
}

#[test]
fn any_rows_can_be_read_dense_or_sparse() {
    let (rows, mut random) = (rows(), random(2));
    let table = open(recordio(&rows), Target::Number).expect("a table");
    let mut dense = Dense::default();
    for _ in 0..50 {
        let start = random(700);
        let mut list: Vec<u64> = (start..start + random(701 - start)).collect();
        list.extend((0..20).map(|_| random(700)));
        table.dense_into(&list, &mut dense).expect("rows");
        let sparse = table.sparse(&list).expect("rows");
        for (at, (label, values)) in list.iter().map(|row| &rows[*row as usize]).enumerate() {
            let (keys, filled): (Vec<u32>, Vec<f32>) =
                (0..).zip(values).filter(|(_, it)| **it != 0.0).unzip();
            assert_eq!((dense.row(at), dense.labels[at]), (&values[..], *label as f32));
            assert_eq!(sparse.row(at), (&keys[..], &filled[..]));
        }
    }
}

#[test]
fn spreadsheets_change_no_rows() {
    let (header, rows) = PEOPLE.split_once('\n').expect("two lines");
    let clean = format!("{header}\n{}", rows.repeat(40));
    let quoted = |line: &str| format!("\"{}\"", line.replace(',', "\",\""));
    let numbered = |(line, number): (&str, u32)| format!("{number},{line}");
    let texts = [
        clean.replace('\n', "\r\n"),
        clean.replace('\n', "\r"),
        clean.replace('\n', ",\n"),
        clean.replace('\n', "\n\n,,,\n"),
        clean.replace(',', "\t"),
        clean.replace(',', " | "),
        clean.replace(',', ";").replace('.', ","),
        format!("sep=;\n{}", clean.replace(',', ";")),
        format!("\u{feff}People,,,\nYear,2024,,\n\n{clean}"),
        format!("\"Two\nlines\"\n# 5\" wide\n{clean}"),
        format!("# {clean}"),
        format!("{header},\n{}", rows.repeat(40)),
        format!("{header}\n{}", rows.replace('\n', ",\n").repeat(40)),
        format!("{header}\n{}", joined(clean.lines().zip(0..).skip(1).map(numbered), "\n")),
        joined(clean.lines().map(quoted), "\n").replace("Bern", "Bern\n"),
    ];
    let utf16 = format!("\u{feff}{clean}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let latin = clean.chars().map(|letter| letter as u8).collect();
    let expected = open(&clean, CLASSES).expect("a table");
    for file in texts.into_iter().map(String::into_bytes).chain([utf16, latin]) {
        let shown = String::from_utf8_lossy(&file[..80]).into_owned();
        let table = open(&file, CLASSES).unwrap_or_else(|error| panic!("{shown}: {error}"));
        assert_eq!(table.digest(), expected.digest(), "{shown}\n{}", table.report());
        assert_eq!(table.preparation().feature_name(0), "age", "{shown}");
    }
}

#[test]
fn fast_numbers_are_those_of_the_standard_library() {
    let mut random = random(3);
    for _ in 0..20_000 {
        let letters = b"00112345678999..-e/:";
        let text: Vec<u8> = (0..random(18)).map(|_| letters[random(20) as usize]).collect();
        let expected = str::from_utf8(&text).ok().and_then(|text| text.parse::<f64>().ok());
        let expected = expected.map(|value| value as f32).filter(|value| value.is_finite());
        let found = if let Cell::Number(value) = Cell::of(&text) { Some(value) } else { None };
        assert_eq!(found, expected, "{text:?}");
        let among_others = decimal(&[&text[..], b",9.9,-9,9,9,9,9,9"].concat(), text.len());
        let is_decimal = text.len() <= 15 && !text.contains(&b'e');
        assert_eq!(among_others, expected.filter(|_| is_decimal), "{text:?}");
        let four = *[&text[..], b",9,9"].concat().first_chunk().expect("four bytes");
        let is_short = text.len() <= 4 && text.iter().all(u8::is_ascii_digit);
        assert_eq!(short_number(four, text.len()), expected.filter(|_| is_short), "{text:?}");
    }
}

#[test]
fn long_rows_of_short_numbers_are_read_exactly() {
    let mut random = random(5);
    for separator in [",", ";", "\t"] {
        let mut value = |_| match random(100) {
            0 => random(1 << 20) as f32 / -2.0 + 0.0,
            1 => random(1 << 20) as f32,
            _ => {
                let digits = 1 + random(4) as u32;
                random(10_u64.pow(digits)) as f32
            }
        };
        let values: Vec<f32> = (0..90 * 50).map(&mut value).collect();
        let text = joined(values.chunks(90).map(|row| joined(row, separator)), "\n");
        assert!(all(&open(text, Target::None).expect("a table")).values == values);
    }
    let gap = open(format!("{0},,{0}\n{0},4,{0}", joined([7; 40], ",")), Target::None);
    assert_eq!(all(&gap.expect("a table")).row(0)[39..42], [7., 4., 7.]);
}

#[test]
fn damaged_files_never_panic() {
    let (rows, mut random) = (rows(), random(4));
    let files = [
        recordio(&rows[..6]),
        format!("{PEOPLE}1,\"a\nb\",2,no\n").into_bytes(),
        b"1 0:1 5:2.5\n0 3:1 # note\n".to_vec(),
        br#"{"label": 1, "features": {"keys": [1, 4], "shape": [9], "values": [2, 3]}}"#.to_vec(),
        b"{\"a\": 1, \"b\": \"x\", \"y\": 2}\n{\"a\": 2, \"y\": 3}\n".to_vec(),
    ];
    for file in files {
        let clean = open(&file, CLASSES).expect("a table");
        for _ in 0..80 {
            let mut file = file.clone();
            for _ in 0..=random(3) {
                let at = random(file.len() as u64) as usize;
                file[at] = [random(256) as u8, file[random(file.len() as u64) as usize]]
                    [random(2) as usize];
            }
            file.truncate(random(4 * file.len() as u64) as usize);
            let values = match open(&file, CLASSES) {
                Ok(table) => table.sparse(0..table.rows()).expect("rows").values,
                Err(_) => ask(clean.preparation(), "", &file).unwrap_or_default(),
            };
            assert!(values.iter().all(|value| value.is_finite()));
        }
    }
}
