//! Tests small files that claim to be huge, or hold values that the libraries cannot format.

use std::sync::Arc;

use parquet::basic::{Compression, Encoding};
use parquet::data_type::{ByteArray, ByteArrayType, DataType, Int64Type};
use parquet::file::properties::{WriterProperties, WriterPropertiesBuilder, WriterVersion};
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::parser::parse_message_type;
use serde_json::json;

use crate::guesses::build_workbook;
use crate::{read, read_with};

/// A varint of more than 2,000,000,000.
const HUGE_VARINT: &[u8] = b"\xfe\xff\xff\xff\x0f";

/// Writes a single-column Parquet file, with one value per row.
fn write_parquet<T: DataType>(
    column: &str,
    values: &[T::T],
    properties: WriterPropertiesBuilder,
) -> Vec<u8> {
    let schema = parse_message_type(&format!("message m {{ {column}; }}")).expect("valid");
    let mut file =
        SerializedFileWriter::new(Vec::new(), Arc::new(schema), Arc::new(properties.build()))
            .expect("new");
    let mut group = file.next_row_group().expect("a group");
    let mut column = group.next_column().expect("written").expect("a column");

    let definition_levels = vec![1; values.len()];
    let repetition_levels = vec![0; values.len()];
    column
        .typed::<T>()
        .write_batch(values, Some(&definition_levels), Some(&repetition_levels))
        .expect("written");
    column.close().and_then(|()| group.close()).expect("closed");
    file.into_inner().expect("ended")
}

fn read_error(file: Vec<u8>) -> String {
    read_with(file, json!({})).expect_err("refused")
}

#[test]
fn parquet_pages_cannot_claim_gigabytes() {
    let properties = WriterProperties::builder().set_compression(Compression::SNAPPY);
    let file = write_parquet::<Int64Type>("optional int64 x", &[7, 8], properties);
    assert_eq!(read(&file).rows, "7\n8\n");

    // Corrupt the dictionary's size, then its value count.
    for (offset, expected_prefix) in [(7, &b"\x15\x04\x15"[..]), (12, b"\x4c\x15")] {
        assert!(file[..offset].ends_with(expected_prefix));
        let file = [&file[..offset], HUGE_VARINT, &file[offset + 1..]].concat();
        assert!(read_error(file).contains("a page is damaged"));
    }

    // Put the huge size before a field of another type, then use an overlong varint.
    for size in [[HUGE_VARINT, b"\x11"], [&[0xf1; 11], b"\x6d\x15"]] {
        let file = [&file[..7], &size.concat(), &file[9..]].concat();
        assert!(read_error(file).contains("a page is damaged"));
    }

    let strings =
        Vec::from_iter((0..300).map(|index| ByteArray::from(&*format!("a{}", index * index))));
    for encoding in [Encoding::DELTA_LENGTH_BYTE_ARRAY, Encoding::DELTA_BYTE_ARRAY] {
        for version in [WriterVersion::PARQUET_1_0, WriterVersion::PARQUET_2_0] {
            let properties = WriterProperties::builder().set_dictionary_enabled(false);
            let properties = properties.set_encoding(encoding).set_writer_version(version);
            let mut file =
                write_parquet::<ByteArrayType>("optional binary x (UTF8)", &strings, properties);
            assert_eq!(read(&file).summary.rows, 300);

            // Find the last list of lengths: blocks of 128 in 4 miniblocks, 300 values in total.
            let offset =
                file.windows(5).rposition(|it| it == b"\x80\x01\x04\xac\x02").expect("there");
            file[offset + 3..][..HUGE_VARINT.len()].copy_from_slice(HUGE_VARINT);
            assert!(read_error(file).contains("a page is damaged"));
        }
    }
}

#[test]
fn page_size_is_limited_for_every_parquet_codec() {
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
            let uncompressed =
                write_parquet::<Int64Type>(column, &numbers, WriterProperties::builder());
            for version in [WriterVersion::PARQUET_1_0, WriterVersion::PARQUET_2_0] {
                let paged =
                    properties().set_writer_version(version).set_data_page_row_count_limit(1000);
                let file = write_parquet::<Int64Type>(column, &numbers, paged);
                assert_eq!(read(&file).rows, read(&uncompressed).rows, "{codec}");
            }
        }

        // Byte 7 is the declared size of the first page. Try a huge size, then a size that is too
        // small.
        let file = write_parquet::<Int64Type>("optional int64 x", &[7, 8], properties());
        let error_with_size = |size: &[u8]| read_error([&file[..7], size, &file[8..]].concat());
        assert!(error_with_size(HUGE_VARINT).contains("more than 256 MiB"), "{codec}");
        assert!(error_with_size(b"\x02").contains("a page is damaged"), "{codec}");

        // Repeat Thrift fields 2 (size) and 3 (compressed size) in the page header, with
        // conflicting values.
        let error_with_repeated_sizes = |first: &[u8], second: &[u8]| {
            let repeated_fields = [b"\x05\x04", second, &file[8..10]].concat();
            read_error([&file[..7], first, &repeated_fields, &file[10..]].concat())
        };
        let small_then_huge = error_with_repeated_sizes(b"\x02\x15\x02", HUGE_VARINT);
        assert!(small_then_huge.contains("a page is damaged"), "{codec}: {small_then_huge}");
        let huge_then_small =
            error_with_repeated_sizes(&[HUGE_VARINT, b"\x15", HUGE_VARINT].concat(), &file[7..8]);
        assert!(huge_then_small.contains("a page is damaged"), "{codec}: {huge_then_small}");
    }
}

#[test]
fn unformattable_parquet_values_are_reported() {
    let column = "repeated int64 x (TIMESTAMP_MICROS)";
    let file = write_parquet::<Int64Type>(column, &[i64::MAX], WriterProperties::builder());
    assert!(read(file).rows.contains("out of range"));

    let column = "optional binary x (DECIMAL(2000000000, 2000000000))";
    let file =
        write_parquet::<ByteArrayType>(column, &[vec![1].into()], WriterProperties::builder());
    assert!(read_error(file).contains("found 2000000000 decimals, expected at most 1000"));
}

#[test]
fn parquet_schema_depth_is_limited_to_200() {
    let is_rejected_at_depth = |groups: usize| {
        let open = "optional group g { ".repeat(groups);
        let close = "; } ".repeat(groups);
        let column = format!("{open} optional int64 x (TIMESTAMP(MICROS, true)) {close}");
        let column = column.replace("} ;", "}") + " optional int64 y";
        let schema = parse_message_type(&format!("message m {{ {column}; }}")).expect("valid");
        let file = SerializedFileWriter::new(Vec::new(), Arc::new(schema), Arc::default());
        let result = read_with(file.and_then(|it| it.into_inner()).expect("written"), json!({}));
        result.is_err_and(|error| error.contains("nested more than 200 deep"))
    };

    assert!(!is_rejected_at_depth(199) && is_rejected_at_depth(200));
}

#[test]
fn multi_byte_separator_is_rejected() {
    assert!(read_error("sep=§\na§b\n1§2\n".into()).contains("declares the separator `§`"));
}

#[test]
fn overlapping_nan_literals_are_invalid_json() {
    assert!(read_error(b"[\n[1, NaNaN]]".to_vec()).contains("not valid JSON"));
}

#[test]
fn repeated_row_jumps_count_towards_the_workbook_cell_limit() {
    let jump_and_reset = "<c><v>1</v></c></row><row r='60000000'><c><v>2</v></c></row><row r='1'>";
    let final_row = "</row><row r='60000000'><c><v>3</v></c>";
    assert!(
        read_error(build_workbook(&[jump_and_reset, jump_and_reset, final_row]))
            .contains("more than 100000000 cells")
    );
}
