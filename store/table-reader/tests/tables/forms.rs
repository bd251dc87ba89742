//! Tests one table saved in many ways, and inputs that are not valid tables.

use std::io::Write;

use serde_json::json;
use table_reader::{ColumnType, ReadOptions, Table, TableSource};

use crate::{read, read_all, read_with};

const COLUMN_NAMES: [&str; 5] = ["id", "day", "town", "visits", "price"];

fn sample_row(index: usize) -> [String; 5] {
    let town = ["Zürich", "Bern", "Genève"][index % 3];
    let day = format!("2024-03-{:02}", index % 28 + 1);
    let price = format!("{}.{}5", 900 + 17 * index, index % 10);
    [format!("{}", index + 1), day, town.into(), format!("{}", 10 + index * 7 % 30), price]
}

fn render_table(separator: &str, cell: impl Fn(usize, &str) -> String) -> String {
    let line = |index| {
        Vec::from_iter(sample_row(index).iter().enumerate().map(|(index, it)| cell(index, it)))
            .join(separator)
            + "\n"
    };
    COLUMN_NAMES.join(separator) + "\n" + &String::from_iter((0..40).map(line))
}

fn render_with_column(
    separator: &str,
    column: usize,
    transform: impl Fn(&str) -> String,
) -> String {
    render_table(separator, |index, it| if index == column { transform(it) } else { it.into() })
}

fn with_thousands_separator(price: &str, thousands_separator: &str, decimal_mark: &str) -> String {
    let (high, low) = price.split_at(price.len() - 6);
    [high, if high.is_empty() { "" } else { thousands_separator }, &low.replace('.', decimal_mark)]
        .concat()
}

#[test]
fn every_variant_normalizes_to_the_same_table_with_notes() {
    let canonical = render_table(",", |_, it| it.into());
    let (header, rows) = canonical.split_once('\n').expect("a header");
    let sum = |index: usize| {
        (0..40).map(|it| sample_row(it)[index].parse::<f64>().expect("a number")).sum::<f64>()
    };
    let sums = format!("{},{:.2}", sum(3), sum(4));
    let with_date_format = |format_date: fn(&str, &str, &str) -> String| {
        render_with_column(",", 1, |it| format_date(&it[..4], &it[5..7], &it[8..]))
    };

    let object = |index| {
        let [id, day, town, visits, price] = sample_row(index);
        format!(r#"{{"id":{id},"day":"{day}","town":"{town}","visits":{visits},"price":{price}}}"#)
    };
    let objects = Vec::from_iter((0..40).map(object));
    let column = |index: usize| {
        let cell = |it| {
            if index == 1 || index == 2 {
                format!("\"{it}\":{:?}", sample_row(it)[index])
            } else {
                format!("\"{it}\":{}", sample_row(it)[index])
            }
        };
        format!("{:?}:{{{}}}", COLUMN_NAMES[index], Vec::from_iter((0..40).map(cell)).join(","))
    };

    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(canonical.as_bytes()).expect("packed");

    // Each case is (file content, text expected in the reader's notes).
    let text_cases = [
        (format!("{canonical}Total,,,{sums}\n"), "totals"),
        (format!("{canonical},,,{sums}\n"), "totals"),
        (
            format!("{canonical}\n,,Grand total,{sums}\nMean,,,24,1231\n\nSource: the shops,,,,\n"),
            "totals",
        ),
        (format!("{canonical},,,,\n,,,,\n"), ""),
        (format!("Visits,,,,\nSaved:,2024-05-01,,,\n,,,,\n{canonical}"), "Visits"),
        (format!("# of \"May\n# by us\n{canonical}"), "skipped"),
        (format!("sep=;\n{}", canonical.replace(',', ";")), ""),
        (format!("Key,Key,Place,Sales,Sales\n{canonical}"), "Key"),
        (format!("Report,of,visits,saved,2024-05-01\n{canonical}"), "Report"),
        (format!(",,,Sales,\n{canonical}"), "Sales"),
        (format!("{header}\n,,,count,EUR\n{rows}"), "EUR"),
        (format!("{header}\n[-],[date],[name],[1],[CHF]\n{rows}"), "skipped"),
        (format!("```csv\n{canonical}```\n"), "skipped"),
        (canonical.replacen("\n7,", &format!("\n{header}\n7,"), 1), "header again"),
        (canonical.replacen("\n7,", "\n   \n\n7,", 1), ""),
        (canonical.replace('\n', "\r\n"), ""),
        (canonical.replace('\n', "\r"), ""),
        (canonical.replace('\n', ",\n"), ""),
        (format!("{header}\n{}", rows.replace('\n', ",\n")), ""),
        (canonical.replace(',', " ,\t"), ""),
        (format!("\u{feff}{}", canonical.trim_end()), ""),
        (render_table("|", |_, it| format!("\"{it}\"")), ""),
        (render_with_column(";", 4, |it| it.replace('.', ",")), "decimal comma"),
        (render_with_column("\t", 4, |it| it.replace('.', ",")), "decimal comma"),
        (render_with_column(",", 4, |it| format!("\"{}\"", it.replace('.', ","))), "decimal comma"),
        (
            render_with_column(",", 4, |it| {
                format!("\"{}\"", with_thousands_separator(it, ",", "."))
            }),
            "",
        ),
        (render_with_column(";", 4, |it| with_thousands_separator(it, ".", ",")), "decimal comma"),
        (
            render_with_column(";", 4, |it| with_thousands_separator(it, "\u{202f}", ",") + " €"),
            "in €",
        ),
        (
            render_with_column(";", 4, |it| {
                format!("CHF {}", with_thousands_separator(it, "’", "."))
            }),
            "in CHF",
        ),
        (
            render_with_column(",", 4, |it| {
                format!("\"${}\"", with_thousands_separator(it, ",", "."))
            }),
            "in $",
        ),
        (render_with_column(",", 3, |it| format!("{it} %")), "in %"),
        (
            render_with_column(",", 3, |it| {
                // Convert to full-width digits.
                it.chars().filter_map(|it| char::from_u32(u32::from(it) + 0xfee0)).collect()
            }),
            "",
        ),
        (with_date_format(|year, month, day| format!("{day}.{month}.{year}")), ""),
        (with_date_format(|year, month, day| format!("{day}/{month}/{year}")), ""),
        (with_date_format(|year, _, day| format!("3/{}/{year}", day.trim_start_matches('0'))), ""),
        (with_date_format(|year, month, day| format!("{year}/{month}/{day}")), ""),
        (with_date_format(|year, _, day| format!("{day}-Mar-{}", &year[2..])), ""),
        (with_date_format(|year, _, day| format!("\"March {day}, {year}\"")), ""),
        (objects.join("\n"), ""),
        (format!("[\n{}\n]", objects.join(",\n")), ""),
        (format!("{{\"instances\": [{}]}}", objects.join(",")), ""),
        (format!("{{{}}}", Vec::from_iter((0..5).map(column)).join(",")), ""),
    ];
    let binary_cases = [
        (
            format!("\u{feff}{canonical}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
            "UTF-16",
        ),
        (gzip.finish().expect("packed"), ""),
        (zstd::encode_all(canonical.as_bytes(), 1).expect("packed"), ""),
    ];

    let baseline = read(&canonical);
    assert_eq!(
        baseline.typed_columns.join(" "),
        "id:Integer day:Date town:Text visits:Integer price:Number"
    );
    assert_eq!((&*baseline.rows, &*baseline.notes), (rows, ""));

    // `like` gives a trained model's layout, and `needed` its required columns.
    let model_options = json!({"like": {"layout": baseline.layout, "needed": [0, 1, 2, 3, 4]}, "is_request": true, "is_file": true});
    for (bytes, note) in
        text_cases.into_iter().map(|(text, note)| (text.into_bytes(), note)).chain(binary_cases)
    {
        for options in [json!({}), model_options.clone()] {
            let context =
                format!("{}\n{:.30}", String::from_utf8_lossy(&bytes), options.to_string());
            let result =
                read_with(&bytes, options).unwrap_or_else(|error| panic!("{error} for {context}"));
            assert_eq!(
                (&result.typed_columns, &result.rows),
                (&baseline.typed_columns, &baseline.rows),
                "{context}\n{}",
                result.notes
            );
            assert!(result.notes.contains(note), "no `{note}` in `{}` for {context}", result.notes);
        }
    }
}

#[test]
fn an_older_encoding_must_be_declared() {
    let bytes = b"size,label\n1,other\n2,\xa35\n";
    let error = read_with(bytes, json!({})).expect_err("not UTF-8");
    assert!(error.contains("line 3 is not UTF-8") && error.contains("`encoding`"), "{error}");

    for (encoding, expected) in [("cp1252", "1,other\n2,£5\n"), ("cp1250", "1,other\n2,Ł5\n")] {
        assert_eq!(read_with(bytes, json!({"encoding": encoding})).expect("rows").rows, expected);
    }
}

#[test]
fn infers_column_type_or_explains_why_it_is_text() {
    for (cells, kind, canonical, note) in [
        ("1|NA|-|#N/A|3", ColumnType::Integer, "1||||3", ""),
        ("EU|NA||None", ColumnType::Text, "EU|NA||None", ""),
        ("1.5|#DIV/0!|2", ColumnType::Number, "1.5||2", "error value from a spreadsheet"),
        ("1.5|inf|2", ColumnType::Text, "1.5|inf|2", "`inf` (t.csv, line 3) is infinite"),
        ("1|2|x", ColumnType::Text, "1|2|x", "`x` (t.csv, line 4), expected a number"),
        ("12|007", ColumnType::Text, "12|007", "would change"),
        ("+4917012345|+4917012346", ColumnType::Text, "+4917012345|+4917012346", "would change"),
        ("9007199254740993|2.0", ColumnType::Integer, "9007199254740993|2", ""),
        ("89014103211118510720|1", ColumnType::Text, "89014103211118510720|1", "would change"),
        ("38.1|38.10", ColumnType::Number, "38.1|38.10", "same number"),
        ("980|1.250|2,5", ColumnType::Number, "980|1250|2.5", "decimal comma"),
        ("980|1.250", ColumnType::Text, "980|1.250", "two ways"),
        ("1.125|2.375", ColumnType::Number, "1.125|2.375", "two ways"),
        ("1.5|2,5|3.5", ColumnType::Text, "1.5|\"2,5\"|3.5", "mixed"),
        ("$1,147.93|($5.00)|-$2|$1,200", ColumnType::Number, "1147.93|-5.00|-2|1200", "in $"),
        ("$5|5 €", ColumnType::Text, "$5|5 €", "same unit"),
        ("5 SEK|5 NOK", ColumnType::Text, "5 SEK|5 NOK", "same unit"),
        ("12 %|0.5", ColumnType::Text, "12 %|0.5", "same unit"),
        ("1,23,456|.5|+3|1e-3|−4", ColumnType::Number, "123456|0.5|3|1e-3|-4", ""),
        ("TRUE|false", ColumnType::Boolean, "true|false", ""),
        ("01/02/2024|03/04/2024", ColumnType::Text, "01/02/2024|03/04/2024", "two ways"),
        ("2024-02-01|01/13/2024", ColumnType::Text, "2024-02-01|01/13/2024", "mixed"),
        (
            "2023-02-29|2023-02-28|2023-02-27",
            ColumnType::Text,
            "2023-02-29|2023-02-28|2023-02-27",
            "expected a date",
        ),
        (
            "2024-01-08T00:30:00.5+01|2024-07-08 13:05Z",
            ColumnType::Timestamp,
            "2024-01-08 00:30:00.500000+01:00|2024-07-08 13:05:00+00:00",
            "",
        ),
        (
            "2024-07-08 1:05 PM|2024-07-08 12:05:09+0530",
            ColumnType::Timestamp,
            "2024-07-08 13:05:00|2024-07-08 12:05:09+05:30",
            "has no time zone",
        ),
        (
            "Bern|Bern|Bern|Bern|BERN",
            ColumnType::Text,
            "Bern|Bern|Bern|Bern|BERN",
            "another spelling",
        ),
    ] {
        let result = read(String::from_iter(
            ["x"]
                .into_iter()
                .chain(cells.split('|'))
                .enumerate()
                .map(|(index, it)| format!("{it};{}\n", if index == 0 { "y" } else { "7" })),
        ));

        let rows = result.rows.replace(",7\n", "|");
        assert_eq!(
            (result.layout.columns[0].kind, rows.strip_suffix('|')),
            (kind, Some(canonical)),
            "{}",
            result.notes
        );
        assert!(
            result.notes.contains(note) && note.is_empty() == result.notes.is_empty(),
            "{cells}: {}",
            result.notes
        );
    }
}

#[test]
fn distinguishes_headers_from_data_rows() {
    for (text, names, rows) in [
        ("country,2019,2020\nPeru,5.5,6\nChad,7,8\n", "country 2019 2020", 2),
        ("Bern,1950,2000\nGenf,1970,1990\nChur,1960,2010\n", "_c0 _c1 _c2", 3),
        ("cap,odor\nflat,none\nbell,foul\n", "cap odor", 2),
        ("flat,none\nbell,foul\nflat,foul\n", "_c0 _c1", 3),
        ("a,NA\nb,3\n", "_c0 _c1", 2),
        ("0,1,2\n0.5,1.5,2.5\n", "0 1 2", 1),
        ("0,1,2\n3,4,5\n", "_c0 _c1 _c2", 2),
        (",x\n0,5\n1,6\n", "_c0 x", 2),
        ("x y\n", "x y", 0),
        ("x,y\n1,5,6\n2,7,8\n", "_c0 x y", 2),
        ("x\n20,5\n21\n22,5\n23,5\n", "x", 4),
        ("x\n1\n\n3\n\n\n", "x", 3),
        (" 1  2.5   3\n10 20.5 30\n", "_c0 _c1 _c2", 2),
        ("town,size\nBern,abc\nGenf,2\nChur,3\n", "town size", 3),
        ("title\tn\n\"Heat\t1\nfilm\t2\nSingle 12\"\t3\n", "title n", 3),
        ("note,n\n\"two\nlines\",1\n", "note n", 1),
        ("1,2,\n3,4,\n", "_c0 _c1", 2),
        ("", "", 0),
    ] {
        let result = read(text);
        let actual_names =
            Vec::from_iter(result.layout.columns.iter().map(|it| &*it.name)).join(" ");
        assert_eq!((&*actual_names, result.summary.rows), (names, rows), "{text}");
    }
}

#[test]
fn declared_types_apply_before_any_conversion() {
    let types = json!({"types": {"code": "text", "n": "integer", "_c2": "boolean", "month": "date"}, "date_format": "%Y%m", "missing": ["-99"]});
    let text = "code,n,ok,month\n38.10,007,yes,202401\nNA,3.0,0,202412\n1e3,-99.0,,\n";
    assert_eq!(
        read_with(text, types).expect("fits").rows,
        "38.10,7,true,2024-01-01\nNA,3,false,2024-12-01\n1e3,,,\n"
    );

    // `is_earlier` is the serialized name of `uses_legacy_rules`.
    let legacy_result =
        read_with("a,b\n$5,1\n$6,#REF!\n$7,2\n", json!({"is_earlier": true})).expect("read");
    assert_eq!(legacy_result.typed_columns, ["a:Text", "b:Text"]);

    // `rest` sets the default column type. `drops_misfits` treats invalid cells as missing.
    let lossy_result =
        read_with("a,b\n1,1\nx,2\n", json!({"rest": "integer", "drops_misfits": true}))
            .expect("read");
    assert_eq!((&*lossy_result.rows, lossy_result.summary.invalid_cells["a"]), ("1,1\n,2\n", 1));
}

#[test]
fn invalid_tables_are_rejected_with_a_location() {
    for (bytes, options, message) in [
        (&b"a,b\n1,2\n3,4,5\n6,7\n"[..], json!({}), "t.csv, line 3 has 3 cells, expected 2"),
        (b"a,b\n1,2\n3,4\n5", json!({}), "line 4 has 1 cells, expected 2"),
        (b"a,b\n1,\"2\n3,4\n", json!({}), "line 2: a quote is not closed"),
        (b"a,a\n1,2\n", json!({}), "two columns named `a`"),
        (
            b"a,b\n1.5,2\n",
            json!({"rest": "integer"}),
            "column `a`: it has `1.5` (t.csv, line 2), expected a whole number",
        ),
        (b"{\"a\":1}\n{\"a\":2\n", json!({}), "line 2 is not valid JSON"),
        (b"\x7fELF\x02\x01\x01\0", json!({}), "is not text"),
        (b"PK\x03\x04 cut", json!({}), "truncated"),
        (b"\x1f\x8b\x08 cut", json!({}), "cannot be read"),
        (b"PAR1\x15 cut", json!({}), "cannot be read as Parquet"),
    ] {
        let error = read_with(bytes, options).expect_err(message);
        assert!(error.contains(message), "{error}");
    }
}

#[test]
fn files_are_matched_by_name_and_folders_are_columns() {
    let folder = tempfile::tempdir().expect("a folder");
    let write_source = |name: &str, text: &str| {
        let path = folder.path().join(name);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("made");
        std::fs::write(&path, text).expect("written");
        TableSource::from_file(&path, folder.path())
    };

    let first_file = write_source("month=01/town=St%20Gallen/a.csv", "x,Kind\n1.5,u\n");
    let result = read_all(
        vec![first_file.clone(), write_source("month=12/town=Bern/b.csv", "kind;x\nv;2,5\n")],
        json!({}),
    )
    .expect("read");
    assert_eq!(result.typed_columns.join(" "), "x:Number Kind:Text month:Integer town:Text");
    assert_eq!(result.rows, "1.5,u,1,St Gallen\n2.5,v,12,Bern\n");

    assert_eq!(
        read_all(vec![write_source("shop=01/a.csv", "x,y\n1,2\n")], json!({})).expect("read").rows,
        "1,2,01\n"
    );

    let error = read_all(
        vec![write_source("a.csv", "x,y\n1,2\n"), write_source("b.csv", "x,z\n1,2\n")],
        json!({}),
    )
    .expect_err("they differ");
    assert!(error.contains("a.csv lacks the columns `z`"), "{error}");
}

#[test]
fn sampled_table_detects_trailing_totals() {
    let rows = String::from("x,y\n") + &"a,1.5\n".repeat(200_000);
    for (footer, reads_to_end) in [("", true), ("Total,300000\n", false)] {
        let sources = vec![TableSource::from_bytes("t", format!("{rows}{footer}").into())];
        let table = Table::open_sampled(sources.clone(), &ReadOptions::default()).expect("a table");
        assert_eq!(
            (table.is_fully_scanned, table.parts[0].blocks().all(|it| it.is_ok())),
            (false, reads_to_end)
        );

        let table = Table::open(sources, &ReadOptions::default()).expect("a table");
        assert_eq!(table.write_csv(&mut std::io::sink()).expect("rows").rows, 200_000);
    }
}

#[test]
fn verbatim_copy_is_used_only_if_all_rows_are_normalized() {
    let leading_rows = "Bern,1,2.5,2024-01-31 12:00:00\n".repeat(20_000);
    for (last_row, expected) in [
        ("Ulm,,,\n", "Ulm,,,\n"),
        ("Ulm, 2,1,\n", "Ulm,2,1,\n"),
        ("\nUlm,2,1,", "Ulm,2,1,\n"),
        ("Ulm,NA,1,\n", "Ulm,,1,\n"),
        ("Ulm,2,1,2024-02-01\n", "Ulm,2,1,2024-02-01 00:00:00\n"),
        ("BERN,2,1,\n", "Bern,2,1,\n"),
        ("12\",2,1,\n", "\"12\"\"\",2,1,\n"),
    ] {
        let result =
            read_with(format!("a,b,c,d\n{leading_rows}{last_row}"), json!({"merges": true}));
        let result = result.expect("a table");
        assert_eq!(
            (result.rows.strip_prefix(&leading_rows), result.summary.rows),
            (Some(expected), 20_001)
        );
    }
}
