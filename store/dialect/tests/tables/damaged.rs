//! Small files that claim to be huge, or have values that the libraries cannot show.

use std::sync::Arc;

use parquet::basic::{Compression, Encoding};
use parquet::data_type::{ByteArray, ByteArrayType, DataType, Int64Type};
use parquet::file::properties::{WriterProperties, WriterPropertiesBuilder, WriterVersion};
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::parser::parse_message_type;
use serde_json::json;

use crate::guesses::workbook;
use crate::{read, read_with};

/// A varint of more than 2,000,000,000.
const HUGE: &[u8] = b"\xfe\xff\xff\xff\x0f";

/// One value in each row.
fn parquet<T: DataType>(column: &str, values: &[T::T], how: WriterPropertiesBuilder) -> Vec<u8> {
    let schema = parse_message_type(&format!("message m {{ {column}; }}")).expect("valid");
    let mut file = SerializedFileWriter::new(Vec::new(), Arc::new(schema), Arc::new(how.build()))
        .expect("new");
    let mut group = file.next_row_group().expect("a group");
    let mut column = group.next_column().expect("written").expect("a column");
    let (defined, repeated) = (vec![1; values.len()], vec![0; values.len()]);
    column.typed::<T>().write_batch(values, Some(&defined), Some(&repeated)).expect("written");
    column.close().and_then(|()| group.close()).expect("closed");
    file.into_inner().expect("ended")
}

fn refusal(file: Vec<u8>) -> String {
    read_with(file, json!({})).expect_err("refused")
}

#[test]
fn pages_of_parquet_cannot_claim_gigabytes() {
    let how = WriterProperties::builder().set_compression(Compression::SNAPPY);
    let file = parquet::<Int64Type>("optional int64 x", &[7, 8], how);
    assert_eq!(read(&file).rows, "7\n8\n");
    // The size of the dictionary, and the number of its values.
    for (at, before) in [(7, &b"\x15\x04\x15"[..]), (12, b"\x4c\x15")] {
        assert!(file[..at].ends_with(before));
        let file = [&file[..at], HUGE, &file[at + 1..]].concat();
        assert!(refusal(file).contains("a page is damaged"));
    }
    // The same size before a field of another type, and with more bytes than it needs.
    for size in [[HUGE, b"\x11"], [&[0xf1; 11], b"\x6d\x15"]] {
        let file = [&file[..7], &size.concat(), &file[9..]].concat();
        assert!(refusal(file).contains("a page is damaged"));
    }
    let texts = Vec::from_iter((0..300).map(|at| ByteArray::from(&*format!("a{}", at * at))));
    for encoding in [Encoding::DELTA_LENGTH_BYTE_ARRAY, Encoding::DELTA_BYTE_ARRAY] {
        for version in [WriterVersion::PARQUET_1_0, WriterVersion::PARQUET_2_0] {
            let how = WriterProperties::builder().set_dictionary_enabled(false);
            let how = how.set_encoding(encoding).set_writer_version(version);
            let mut file = parquet::<ByteArrayType>("optional binary x (UTF8)", &texts, how);
            assert_eq!(read(&file).read.rows, 300);
            // The last list of lengths: blocks of 128 in 4 parts, and 300 in all.
            let at = file.windows(5).rposition(|it| it == b"\x80\x01\x04\xac\x02").expect("there");
            file[at + 3..][..HUGE.len()].copy_from_slice(HUGE);
            assert!(refusal(file).contains("a page is damaged"));
        }
    }
}

#[test]
fn every_codec_of_parquet_is_held_to_a_plausible_page_size() {
    let codecs = [
        Compression::GZIP(Default::default()),
        Compression::ZSTD(Default::default()),
        Compression::BROTLI(Default::default()),
        Compression::SNAPPY,
        Compression::LZ4,
        Compression::LZ4_RAW,
    ];
    let numbers = Vec::from_iter(0..3000);

    for codec in codecs {
        let properties = || WriterProperties::builder().set_compression(codec);
        // The reader of a list looks at the next header before it has finished a page.
        for column in ["optional int64 x", "repeated int64 x"] {
            let plain = parquet::<Int64Type>(column, &numbers, WriterProperties::builder());
            for version in [WriterVersion::PARQUET_1_0, WriterVersion::PARQUET_2_0] {
                let paged =
                    properties().set_writer_version(version).set_data_page_row_count_limit(1000);
                let file = parquet::<Int64Type>(column, &numbers, paged);
                assert_eq!(read(&file).rows, read(&plain).rows, "{codec}");
            }
        }

        // Byte 7 is the size of the first page. It claims far too much, and then less than the page has.
        let file = parquet::<Int64Type>("optional int64 x", &[7, 8], properties());
        let with_size = |size: &[u8]| refusal([&file[..7], size, &file[8..]].concat());
        assert!(with_size(HUGE).contains("more than 256 MiB"), "{codec}");
        assert!(with_size(b"\x02").contains("a page is damaged"), "{codec}");

        // After the three numbers, the header names the fields 2 and 3 again.
        let claim_twice = |first: &[u8], second: &[u8]| {
            let repeated = [b"\x05\x04", second, &file[8..10]].concat();
            refusal([&file[..7], first, &repeated, &file[10..]].concat())
        };
        let small_then_huge = claim_twice(b"\x02\x15\x02", HUGE);
        assert!(small_then_huge.contains("a page is damaged"), "{codec}: {small_then_huge}");
        let huge_then_small = claim_twice(&[HUGE, b"\x15", HUGE].concat(), &file[7..8]);
        assert!(huge_then_small.contains("a page is damaged"), "{codec}: {huge_then_small}");
    }
}

#[test]
fn values_of_parquet_that_cannot_be_shown_are_named() {
    let column = "repeated int64 x (TIMESTAMP_MICROS)";
    let file = parquet::<Int64Type>(column, &[i64::MAX], WriterProperties::builder());
    assert!(read(file).rows.contains("out of range"));
    let column = "optional binary x (DECIMAL(2000000000, 2000000000))";
    let file = parquet::<ByteArrayType>(column, &[vec![1].into()], WriterProperties::builder());
    assert!(refusal(file).contains("found 2000000000 decimals, expected at most 1000"));
}

#[test]
fn a_schema_of_parquet_is_nested_at_most_200_deep() {
    let nested = |groups: usize| {
        let (open, close) = ("optional group g { ".repeat(groups), "; } ".repeat(groups));
        let column = format!("{open} optional int64 x (TIMESTAMP(MICROS, true)) {close}");
        let column = column.replace("} ;", "}") + " optional int64 y";
        let schema = parse_message_type(&format!("message m {{ {column}; }}")).expect("valid");
        let file = SerializedFileWriter::new(Vec::new(), Arc::new(schema), Arc::default());
        let read = read_with(file.and_then(|it| it.into_inner()).expect("written"), json!({}));
        read.is_err_and(|why| why.contains("nested more than 200 deep"))
    };
    assert!(!nested(199) && nested(200));
}

#[test]
fn a_separator_of_several_bytes_is_refused() {
    assert!(refusal("sep=§\na§b\n1§2\n".into()).contains("names the separator `§`"));
}

#[test]
fn words_of_python_that_overlap_are_no_json() {
    assert!(refusal(b"[\n[1, NaNaN]]".to_vec()).contains("not valid JSON"));
}

#[test]
fn rows_of_a_workbook_count_each_time_that_their_numbers_go_up() {
    let far = "<c><v>1</v></c></row><row r='60000000'><c><v>2</v></c></row><row r='1'>";
    let last = "</row><row r='60000000'><c><v>3</v></c>";
    assert!(refusal(workbook(&[far, far, last])).contains("more than 100000000 cells"));
}
