//! Tests that the same rows are read identically from every format.

use std::sync::Arc;

use parquet::data_type::{DoubleType, Int32Type};
use parquet::file::metadata::KeyValue;
use parquet::file::writer::SerializedFileWriter;

use super::*;
use crate::cell::{NumericCell, parse_decimal, parse_short_integer};
use crate::formats::recordio::write_frame;

const WIDTH: usize = 24;

/// Generates labelled rows: dense and sparse, with byte and fractional values. They exceed the
/// in-memory limit of test builds.
fn sample_rows() -> Vec<(u64, Vec<f32>)> {
    let mut rng = seeded_rng(1);
    let row = |_| {
        let nonzero_one_in = [1, 12][rng(2) as usize];
        let divisor = [1., -8.][rng(2) as usize];
        let value =
            |_| if rng(nonzero_one_in) == 0 { rng(256) as f32 / divisor + 0.0 } else { 0.0 };
        let values = (0..WIDTH).map(value).collect();
        (rng(3), values)
    };
    (0..700).map(row).collect()
}

fn join_values(values: impl IntoIterator<Item = impl ToString>, separator: &str) -> String {
    values.into_iter().map(|it| it.to_string()).collect::<Vec<_>>().join(separator)
}

pub(super) fn encode_recordio(rows: &[(u64, Vec<f32>)]) -> Vec<u8> {
    // Encodes a length-delimited protobuf field, with a two-byte varint length.
    let field = |number: u8, bytes: &[u8]| {
        [&[number << 3 | 2, bytes.len() as u8 | 128, (bytes.len() >> 7) as u8], bytes].concat()
    };
    let entry = |map, values: &[f32]| {
        let tensor = field(1, &values.iter().flat_map(|it| it.to_le_bytes()).collect::<Vec<_>>());
        field(map, &[field(1, b"values"), field(2, &field(2, &tensor))].concat())
    };

    let mut file = Vec::new();
    for (label, values) in rows {
        // Map 1 holds the features, and map 2 holds the label.
        write_frame(&mut file, &[entry(1, values), entry(2, &[*label as f32])].concat());
    }
    file
}

fn encode_parquet(rows: &[(u64, Vec<f32>)], is_list: bool) -> Vec<u8> {
    encode_pandas_parquet(rows, is_list, None)
}

/// Encodes rows as Parquet. `index` names a pandas range index to add to the metadata.
fn encode_pandas_parquet(rows: &[(u64, Vec<f32>)], is_list: bool, index: Option<&str>) -> Vec<u8> {
    let columns = match is_list {
        true => "repeated double features;".into(),
        false => {
            join_values((0..WIDTH).map(|position| format!("required double x{position};")), "")
        }
    };
    let schema = format!("message table {{ {columns} required int32 label; }}");
    let schema = parquet::schema::parser::parse_message_type(&schema).expect("a schema");

    let write = || {
        let mut file = SerializedFileWriter::new(Vec::new(), schema.into(), Arc::default())?;
        for rows in rows.chunks(300) {
            let mut group = file.next_row_group()?;
            let mut position = 0;
            let values = || rows.iter().flat_map(|(_, values)| values).map(|it| f64::from(*it));
            while let Some(mut column) = group.next_column()? {
                if position == if is_list { 1 } else { WIDTH } {
                    let labels: Vec<i32> = rows.iter().map(|(label, _)| *label as i32).collect();
                    column.typed::<Int32Type>().write_batch(&labels, None, None)?;
                } else if is_list {
                    let values: Vec<f64> = values().collect();
                    let repetition_levels: Vec<i16> =
                        (0..values.len()).map(|position| i16::from(position % WIDTH > 0)).collect();
                    let definition_levels = vec![1; values.len()];
                    column.typed::<DoubleType>().write_batch(
                        &values,
                        Some(&definition_levels),
                        Some(&repetition_levels),
                    )?;
                } else {
                    let values: Vec<f64> = values().skip(position).step_by(WIDTH).collect();
                    column.typed::<DoubleType>().write_batch(&values, None, None)?;
                }
                column.close()?;
                position += 1;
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
    let rows = sample_rows();
    let text = |line: &dyn Fn(u64, &[f32]) -> String| {
        join_values(rows.iter().map(|(label, values)| line(*label, values)), "\n").into_bytes()
    };
    let pairs = |values: &[f32], pair: &dyn Fn(usize, f32) -> String| -> Vec<String> {
        values.iter().enumerate().map(|(position, value)| pair(position, *value)).collect()
    };

    let files = [
        text(&|label, values| format!("{label},{}", join_values(values, ","))),
        text(&|label, values| format!("{label}.0 {}", join_values(values, " "))),
        text(&|label, values| {
            format!("\"{label}\";{};", join_values(values, ";").replace('.', ","))
        }),
        text(&|label, values| format!(r#"{{"label": {label}, "features": {values:?}}}"#)),
        text(&|label, values| {
            let fields = pairs(values, &|position, value| format!("\"x{position}\": {value}"));
            format!("{{{}, \"label\": \"{label}\"}}", fields.join(", "))
        }),
        text(&|label, values| {
            let pair = |position, value| {
                if value == 0.0 { String::new() } else { format!("{position}:{value}") }
            };
            format!("{label} {}", pairs(values, &pair).join(" "))
        }),
        encode_recordio(&rows),
        encode_parquet(&rows, false),
        encode_parquet(&rows, true),
        encode_pandas_parquet(&rows, false, Some("sample")),
    ];

    let values: Vec<f32> = rows.iter().flat_map(|(_, values)| values.clone()).collect();
    let labels: Vec<f32> = rows.iter().map(|(label, _)| *label as f32).collect();
    let reference_table = open_table(&files[0], CLASSES).expect("a table");
    for (position, file) in files.iter().enumerate() {
        let table =
            open_table(file, CLASSES).unwrap_or_else(|error| panic!("file {position}: {error}"));
        assert!(
            all_rows(&table).values == values && all_rows(&table).labels == labels,
            "file {position}"
        );
        assert_eq!(table.digest(), reference_table.digest(), "file {position}");
        assert!(
            parse_request(table.preprocessor(), "", file).expect("a request") == values,
            "file {position}"
        );
    }
    assert_ne!(
        open_table(encode_recordio(&rows[1..]), CLASSES).expect("a table").digest(),
        reference_table.digest()
    );
}

#[test]
fn special_values_late_in_a_file_match_in_parquet_and_csv() {
    let special_values = [-0.0, -f32::NAN, 1e30, 16_777_216.0, 0.1];
    let row = |position: usize| {
        let value = position.checked_sub(2500).map_or(position as f32 / 4.0, |position| {
            special_values[position % special_values.len()]
        });
        (position as u64 % 7, vec![value; WIDTH])
    };
    let mut rows: Vec<_> = (0..2600).map(row).collect();
    let line = |(label, values): &(u64, Vec<f32>)| {
        format!("{label},{}", join_values(values.iter().map(|it| format!("{it:?}")), ","))
    };
    let text = join_values(rows.iter().map(line), "\n");

    for target in [CLASSES, TargetKind::Number] {
        let [parquet_table, csv_table] = [encode_parquet(&rows, false), text.clone().into()]
            .map(|it| open_table(it, target).expect("a table"));
        assert_eq!(all_rows(&parquet_table).row(2502), [1e30; WIDTH]);
        assert_eq!(parquet_table.digest(), csv_table.digest());
    }

    rows[2550].1[3] = f32::INFINITY;
    let message = open_table(encode_parquet(&rows, false), CLASSES)
        .map_or_else(|it| it, |it| it.report().to_string());
    assert!(message.contains("row 2551") && message.contains("`x3`"), "{message}");
}

#[test]
fn plain_and_quoted_requests_parse_identically() {
    let text = "code,age,note,label\n007,30,a b,yes\nNA,50,True,no\n7,40,,no\nx,1,a b,no\n";
    let table = open_table(text, CLASSES).expect("a table");
    for body in ["007,30,a b", "NA,-.5,True\r\n7,007,\r\n", "7,1,True,yes\n,2,a b,no", "new,1,a  b"]
    {
        let (first, rest) = body.split_once(',').expect("a comma");
        let [plain, quoted] = [body, &format!("\"{first}\",{rest}")]
            .map(|it| parse_request(table.preprocessor(), "text/csv", it).expect(it));
        assert_eq!(plain, quoted, "{body}");
    }

    assert_eq!(
        parse_request(table.preprocessor(), "", "007,3,True"),
        Ok(vec![3., 1., 0., 0., 0., 0., 1., 0.])
    );
}

#[test]
fn any_rows_can_be_read_dense_or_sparse() {
    let rows = sample_rows();
    let mut rng = seeded_rng(2);
    let table = open_table(encode_recordio(&rows), TargetKind::Number).expect("a table");
    let mut dense = DenseRows::default();
    for _ in 0..50 {
        let start = rng(700);
        let mut list: Vec<u64> = (start..start + rng(701 - start)).collect();
        list.extend((0..20).map(|_| rng(700)));

        table.read_dense_into(&list, &mut dense).expect("rows");
        let sparse = table.read_sparse(&list).expect("rows");
        for (position, (label, values)) in list.iter().map(|row| &rows[*row as usize]).enumerate() {
            let (keys, nonzero_values): (Vec<u32>, Vec<f32>) =
                (0..).zip(values).filter(|(_, it)| **it != 0.0).unzip();
            assert_eq!((dense.row(position), dense.labels[position]), (&values[..], *label as f32));
            assert_eq!(sparse.row(position), (&keys[..], &nonzero_values[..]));
        }
    }
}

#[test]
fn spreadsheet_export_quirks_do_not_change_rows() {
    let (header, rows) = PEOPLE.split_once('\n').expect("two lines");
    let clean_csv = format!("{header}\n{}", rows.repeat(40));
    let quoted = |line: &str| format!("\"{}\"", line.replace(',', "\",\""));
    let numbered = |(line, number): (&str, u32)| format!("{number},{line}");
    let variants = [
        clean_csv.replace('\n', "\r\n"),
        clean_csv.replace('\n', "\r"),
        clean_csv.replace('\n', ",\n"),
        clean_csv.replace('\n', "\n\n,,,\n"),
        clean_csv.replace(',', "\t"),
        clean_csv.replace(',', " | "),
        clean_csv.replace(',', ";").replace('.', ","),
        format!("sep=;\n{}", clean_csv.replace(',', ";")),
        format!("\u{feff}People,,,\nYear,2024,,\n\n{clean_csv}"),
        format!("\"Two\nlines\"\n# 5\" wide\n{clean_csv}"),
        format!("# {clean_csv}"),
        format!("{header},\n{}", rows.repeat(40)),
        format!("{header}\n{}", rows.replace('\n', ",\n").repeat(40)),
        format!(
            "{header}\n{}",
            join_values(clean_csv.lines().zip(0..).skip(1).map(numbered), "\n")
        ),
        join_values(clean_csv.lines().map(quoted), "\n").replace("Bern", "Bern\n"),
    ];
    let utf16 = format!("\u{feff}{clean_csv}").encode_utf16().flat_map(u16::to_le_bytes).collect();

    let expected = open_table(&clean_csv, CLASSES).expect("a table");
    for file in variants.into_iter().map(String::into_bytes).chain([utf16]) {
        let preview = String::from_utf8_lossy(&file[..80]).into_owned();
        let table = open_table(&file, CLASSES).unwrap_or_else(|error| panic!("{preview}: {error}"));
        assert_eq!(table.digest(), expected.digest(), "{preview}\n{}", table.report());
        assert_eq!(table.preprocessor().feature_name(0), "age", "{preview}");
    }
}

#[test]
fn fast_number_parsers_match_std() {
    let mut rng = seeded_rng(3);
    for _ in 0..20_000 {
        let letters = b"00112345678999..-e/:";
        let text: Vec<u8> = (0..rng(18)).map(|_| letters[rng(20) as usize]).collect();
        let expected = str::from_utf8(&text).ok().and_then(|text| text.parse::<f64>().ok());
        let expected = expected.map(|value| value as f32).filter(|value| value.is_finite());
        let actual = if let NumericCell::Number(value) = NumericCell::parse(&text) {
            Some(value)
        } else {
            None
        };
        assert_eq!(actual, expected, "{text:?}");

        let parsed_with_suffix =
            parse_decimal(&[&text[..], b",9.9,-9,9,9,9,9,9"].concat(), text.len());
        let is_decimal = text.len() <= 15 && !text.contains(&b'e');
        assert_eq!(parsed_with_suffix, expected.filter(|_| is_decimal), "{text:?}");

        let first_bytes = *[&text[..], b",9,9"].concat().first_chunk().expect("four bytes");
        let is_short = text.len() <= 4 && text.iter().all(u8::is_ascii_digit);
        assert_eq!(
            parse_short_integer(first_bytes, text.len()),
            expected.filter(|_| is_short),
            "{text:?}"
        );
    }
}

#[test]
fn long_rows_of_short_numbers_are_read_exactly() {
    let mut rng = seeded_rng(5);
    for separator in [",", ";", "\t"] {
        let mut value = |_| match rng(100) {
            0 => rng(1 << 20) as f32 / -2.0 + 0.0,
            1 => rng(1 << 20) as f32,
            _ => {
                let digits = 1 + rng(4) as u32;
                rng(10_u64.pow(digits)) as f32
            }
        };
        let values: Vec<f32> = (0..90 * 50).map(&mut value).collect();
        let text = join_values(values.chunks(90).map(|row| join_values(row, separator)), "\n");
        assert!(all_rows(&open_table(text, TargetKind::None).expect("a table")).values == values);
    }

    let table_with_gap =
        open_table(format!("{0},,{0}\n{0},4,{0}", join_values([7; 40], ",")), TargetKind::None);
    assert_eq!(all_rows(&table_with_gap.expect("a table")).row(0)[39..42], [7., 4., 7.]);
}

#[test]
fn corrupt_files_never_panic() {
    let rows = sample_rows();
    let mut rng = seeded_rng(4);
    let files = [
        encode_recordio(&rows[..6]),
        format!("{PEOPLE}1,\"a\nb\",2,no\n").into_bytes(),
        b"1 0:1 5:2.5\n0 3:1 # note\n".to_vec(),
        br#"{"label": 1, "features": {"keys": [1, 4], "shape": [9], "values": [2, 3]}}"#.to_vec(),
        b"{\"a\": 1, \"b\": \"x\", \"y\": 2}\n{\"a\": 2, \"y\": 3}\n".to_vec(),
    ];

    for file in files {
        let clean_table = open_table(&file, CLASSES).expect("a table");
        for _ in 0..80 {
            let mut file = file.clone();
            for _ in 0..=rng(3) {
                let position = rng(file.len() as u64) as usize;
                file[position] =
                    [rng(256) as u8, file[rng(file.len() as u64) as usize]][rng(2) as usize];
            }
            file.truncate(rng(4 * file.len() as u64) as usize);

            let values = match open_table(&file, CLASSES) {
                Ok(table) => table.read_sparse(0..table.rows()).expect("rows").values,
                Err(_) => parse_request(clean_table.preprocessor(), "", &file).unwrap_or_default(),
            };
            assert!(values.iter().all(|value| value.is_finite()));
        }
    }
}
