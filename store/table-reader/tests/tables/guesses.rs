//! Tests that the reader reports every guess it makes.

use std::io::{Cursor, Write};
use std::sync::Arc;

use parquet::data_type::Int64Type;
use parquet::file::metadata::KeyValue;
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::parser::parse_message_type;
use serde_json::json;
use table_reader::TableSource;
use zip::ZipWriter;
use zip::write::SimpleFileOptions;

use crate::{read, read_all, read_with};

/// Builds a workbook with these cells in a column `x`. Style 1 is a duration.
pub(crate) fn build_workbook(cells: &[&str]) -> Vec<u8> {
    build_workbook_with("", cells)
}

/// Also adds `elements` to the workbook's description. A sheet with the id 2 has the same cells.
fn build_workbook_with(elements: &str, cells: &[&str]) -> Vec<u8> {
    let workbook = format!("<sheet name='a' id='1'/>{elements}");
    let relationships =
        "<Relationship Id='1' Target='a.xml'/><Relationship Id='2' Target='a.xml'/>";
    let rows = ["<c t='str'><v>x</v></c>"].iter().chain(cells);
    let sheet = String::from_iter(rows.flat_map(|cell| ["<row>", *cell, "</row>"]));
    let styles =
        "<numFmt numFmtId='164' formatCode='[h]:mm'/><cellXfs><xf/><xf numFmtId='164'/></cellXfs>";

    let mut archive = ZipWriter::new(Cursor::new(Vec::new()));
    for (name, text) in [
        ("xl/workbook.xml", workbook.as_str()),
        ("xl/_rels/workbook.xml.rels", relationships),
        ("xl/styles.xml", styles),
        ("xl/a.xml", sheet.as_str()),
    ] {
        archive.start_file(name, SimpleFileOptions::default()).expect("started");
        archive.write_all(text.as_bytes()).expect("written");
    }
    archive.finish().expect("finished").into_inner()
}

#[test]
fn a_table_that_would_be_misread_is_refused() {
    let zero = "<c><f>B1*2</f><v>0</v></c>";
    let plain = "<c><v>4</v></c>";
    let two_sheets = build_workbook_with("<sheet name='b' id='2'/>", &[plain]);
    for (bytes, expected_error) in [
        (two_sheets.clone(), "sheet=NAME"),
        (build_workbook_with("<calcPr fullCalcOnLoad='1'/>", &[zero, plain]), "never computed"),
        ("a,b\nx,1\ny,2\nz,6\nMean,3\n".into(), "the means of the other rows in line 5"),
        ("a,b\nw,1\nx,1\ny,2\nz,6\nTotal,99\n".into(), "totals in line 6"),
    ] {
        let error = read_with(bytes.clone(), json!({})).expect_err(expected_error);
        assert!(error.contains(expected_error), "{error}");
        for options in [json!({"is_earlier": true}), json!({"keeps_doubtful_data": true})] {
            assert!(read_with(bytes.clone(), options).is_ok(), "{expected_error}");
        }
    }

    assert_eq!(read_with(two_sheets, json!({"sheet": "b"})).expect("read").rows, "4\n");
    let hidden_sheet = build_workbook_with("<sheet name='b' id='2' state='hidden'/>", &[plain]);
    assert_eq!(read_with(hidden_sheet, json!({})).expect("read").rows, "4\n");
}

#[test]
fn a_row_of_means_is_skipped() {
    let rows = "x,1,10\ny,2,20\nz,6,30\n";
    for title in ["", "Sales\n\n"] {
        let text = format!("{title}a,b,c\n{rows}Mean,3,20\n");
        assert_eq!(read(&text).rows, rows);
        let earlier_table = read_with(&text, json!({"keeps_doubtful_data": true})).expect("read");
        assert_eq!(earlier_table.rows, format!("{rows}Mean,3,20\n"));
    }
}

#[test]
fn a_content_type_names_the_sheet() {
    let mut options = table_reader::ReadOptions::default();
    options.apply_content_type("text/csv; sheet=\"May Orders\"; doubtful=keep");
    assert_eq!(options.sheet.as_deref(), Some("May Orders"));
    assert!(options.keeps_doubtful_data);
}

#[test]
fn every_guess_produces_a_note() {
    let formula = |value| format!("<c><f>B1*2</f><v>{value}</v></c>");
    let zero = formula(0);
    let six = formula(6);
    let plain = "<c><v>4</v></c>";
    for (bytes, options, rows, note) in [
        ("a\tb\nx\t1.250\ny\t2.500\n".into(), json!({}), "x,1.250\ny,2.500\n", "two ways"),
        ("a,b\nx,1.250\ny,2.500\n".into(), json!({}), "x,1.250\ny,2.500\n", ""),
        ("born\n15-Mar-55\n".into(), json!({}), "2055-03-15\n", "no century"),
        ("born\n15-Mar-1955\n2001/03/15\n".into(), json!({}), "1955-03-15\n2001-03-15\n", ""),
        (
            "day\n01/02/2024\n".into(),
            json!({"date_format": "%Y%m"}),
            "2024-02-01\n",
            "the day first",
        ),
        ("day\n01/02/2024\n".into(), json!({"date_format": "%m/%d/%Y"}), "2024-01-02\n", ""),
        (
            r#"{"u": {"a": 1, "b": 2}, "v": {"a": 3, "b": 4}}"#.into(),
            json!({}),
            "1,3\n2,4\n",
            "are not read",
        ),
        (r#"{"u": {"0": 1, "1": 2}, "v": {"0": 3, "1": 4}}"#.into(), json!({}), "1,3\n2,4\n", ""),
        (
            r#"{"columns": ["a"], "index": ["u"], "data": [[1]]}"#.into(),
            json!({}),
            "1\n",
            "are not read",
        ),
        (
            "born\n15-Mar-1955\n16-Mar-55\n".into(),
            json!({}),
            "1955-03-15\n2055-03-16\n",
            "no century",
        ),
        (
            "a,b\nx,1\ny,2\nz,6\nMean,5\n".into(),
            json!({}),
            "x,1\ny,2\nz,6\nMean,5\n",
            "row of means",
        ),
        ("a,b\nx,1\ny,2\nz,6\nMax,3\n".into(), json!({}), "x,1\ny,2\nz,6\nMax,3\n", ""),
        (build_workbook(&[&zero, &zero, plain]), json!({}), "0\n0\n4\n", "never computed"),
        (build_workbook(&[&zero, &six, plain]), json!({}), "0\n6\n4\n", ""),
    ] {
        let result = read_with(bytes, options).expect(rows);
        assert_eq!(result.rows, rows);
        assert!(result.notes.contains(note), "{rows}: {}", result.notes);
        assert_eq!(result.notes.is_empty(), note.is_empty(), "{rows}: {}", result.notes);
    }
}

#[test]
fn workbook_cells_are_read_as_displayed() {
    let text = "<c t='inlineStr'><is><t><![CDATA[R&D]]></t></is></c>";
    assert_eq!(read(build_workbook(&[text, "<c s='1'><v>1.125</v></c>"])).rows, "R&D\n27:00:00\n");
}

#[test]
fn objects_keyed_by_model_columns_are_rows() {
    let model_options = json!({"like": {"layout": read("a,b\n1,2\n").layout, "needed": [0, 1]}});
    let result = read_with(r#"{"u": {"a": 1, "b": 2}, "v": {"a": 3, "b": 4}}"#, model_options)
        .expect("rows");
    assert_eq!((&*result.rows, &*result.notes), ("1,2\n3,4\n", ""));
}

#[test]
fn files_with_different_columns_are_not_silently_combined() {
    let read_both = |first: &str, second: &str| {
        let sources = vec![
            TableSource::from_bytes("a", first.into()),
            TableSource::from_bytes("b", second.into()),
        ];
        read_all(sources, json!({}))
    };

    let error = read_both("x,_count\n1,2\n", "x\n3\n").expect_err("they differ");
    assert!(error.contains("b lacks the columns `_count`"), "{error}");

    let result = read_both("town,kind\nBern,u\n", "Ort,Art\nGenf,v\n").expect("rows");
    assert!(result.notes.contains("(`Ort Art`) is treated as a data row"), "{}", result.notes);
}

#[test]
fn a_backslash_escapes_a_quote_only_where_nothing_else_fits() {
    for (cell, expected) in [
        (r#""say \"a, b\" \\""#, r#""say ""a, b"" \""#),
        (r#""C:\dir\""#, r"C:\dir\"),
        (r#""a \""b"" c""#, r#""a \""b"" c""#),
    ] {
        assert_eq!(
            read(format!("n,text\r\n1,{cell}\r\n2,x\r\n")).rows,
            format!("1,{expected}\n2,x\n")
        );
    }
}

#[test]
fn named_pandas_range_index_becomes_a_column() {
    let parquet_with_index = |name: Option<&str>, stop: i64| {
        let schema =
            Arc::new(parse_message_type("message m { required int64 x; }").expect("valid"));
        let mut file =
            SerializedFileWriter::new(Vec::new(), schema, Arc::default()).expect("begun");
        for values in [&[7, 8][..], &[9]] {
            let mut group = file.next_row_group().expect("a group");
            let mut column = group.next_column().expect("written").expect("a column");
            column.typed::<Int64Type>().write_batch(values, None, None).expect("written");
            column.close().and_then(|()| group.close()).expect("closed");
        }

        let index = json!({"kind": "range", "name": name, "start": 10, "stop": stop, "step": 2});
        let pandas = json!({"index_columns": [index]}).to_string();
        file.append_key_value_metadata(KeyValue::new("pandas".into(), pandas));
        file.into_inner().expect("ended")
    };

    let result = read(parquet_with_index(Some("id"), 15));
    assert_eq!(
        (&*result.typed_columns.join(" "), &*result.rows),
        ("x:Integer id:Integer", "7,10\n8,12\n9,14\n")
    );

    // The index is dropped if it is unnamed, has the wrong length, is read under the legacy rules
    // (`is_earlier`), or is unknown to the model (`like`).
    let model_options = json!({"like": {"layout": read("1\n").layout, "needed": [0]}});
    for (bytes, options) in [
        (parquet_with_index(None, 16), json!({})),
        (parquet_with_index(Some("id"), 90), json!({})),
        (parquet_with_index(Some("id"), 16), json!({"is_earlier": true})),
        (parquet_with_index(Some("id"), 16), model_options),
    ] {
        assert_eq!(read_with(bytes, options).expect("rows").rows, "7\n8\n9\n");
    }
}
