//! One table in many forms, and what is no table.

use std::io::Write;

use serde_json::json;
use sniff::{Options, Source, Table, Type};

use crate::{read, read_all, read_with};

const NAMES: [&str; 5] = ["id", "day", "town", "visits", "price"];

fn row(at: usize) -> [String; 5] {
    let town = ["Zürich", "Bern", "Genève"][at % 3];
    let (day, price) =
        (format!("2024-03-{:02}", at % 28 + 1), format!("{}.{}5", 900 + 17 * at, at % 10));
    [format!("{}", at + 1), day, town.into(), format!("{}", 10 + at * 7 % 30), price]
}

fn saved(separator: &str, cell: impl Fn(usize, &str) -> String) -> String {
    let line = |at| {
        Vec::from_iter(row(at).iter().enumerate().map(|(at, it)| cell(at, it))).join(separator)
            + "\n"
    };
    NAMES.join(separator) + "\n" + &String::from_iter((0..40).map(line))
}

fn changed(separator: &str, column: usize, change: impl Fn(&str) -> String) -> String {
    saved(separator, |at, it| if at == column { change(it) } else { it.into() })
}

fn grouped(price: &str, group: &str, mark: &str) -> String {
    let (high, low) = price.split_at(price.len() - 6);
    [high, if high.is_empty() { "" } else { group }, &low.replace('.', mark)].concat()
}

#[test]
fn each_form_gives_the_clean_table_and_says_what_it_did() {
    let clean = saved(",", |_, it| it.into());
    let (header, rows) = clean.split_once('\n').expect("a header");
    let sum =
        |at: usize| (0..40).map(|it| row(it)[at].parse::<f64>().expect("a number")).sum::<f64>();
    let sums = format!("{},{:.2}", sum(3), sum(4));
    let dated = |form: fn(&str, &str, &str) -> String| {
        changed(",", 1, |it| form(&it[..4], &it[5..7], &it[8..]))
    };
    let object = |at| {
        let [id, day, town, visits, price] = row(at);
        format!(r#"{{"id":{id},"day":"{day}","town":"{town}","visits":{visits},"price":{price}}}"#)
    };
    let objects = Vec::from_iter((0..40).map(object));
    let column = |at: usize| {
        let cell = |it| {
            if at == 1 || at == 2 {
                format!("\"{it}\":{:?}", row(it)[at])
            } else {
                format!("\"{it}\":{}", row(it)[at])
            }
        };
        format!("{:?}:{{{}}}", NAMES[at], Vec::from_iter((0..40).map(cell)).join(","))
    };
    let encoded = |label: &str| {
        encoding_rs::Encoding::for_label(label.as_bytes())
            .expect("known")
            .encode(&clean)
            .0
            .into_owned()
    };
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(clean.as_bytes()).expect("packed");
    let texts = [
        (format!("{clean}Total,,,{sums}\n"), "totals"),
        (format!("{clean},,,{sums}\n"), "totals"),
        (
            format!("{clean}\n,,Grand total,{sums}\nMean,,,24,1231\n\nSource: the shops,,,,\n"),
            "totals",
        ),
        (format!("{clean},,,,\n,,,,\n"), ""),
        (format!("Visits,,,,\nSaved:,2024-05-01,,,\n,,,,\n{clean}"), "Visits"),
        (format!("# of \"May\n# by us\n{clean}"), "skipped"),
        (format!("sep=;\n{}", clean.replace(',', ";")), ""),
        (format!("Key,Key,Place,Sales,Sales\n{clean}"), "Key"),
        (format!("Report,of,visits,saved,2024-05-01\n{clean}"), "Report"),
        (format!(",,,Sales,\n{clean}"), "Sales"),
        (format!("{header}\n,,,count,EUR\n{rows}"), "EUR"),
        (format!("{header}\n[-],[date],[name],[1],[CHF]\n{rows}"), "skipped"),
        (format!("```csv\n{clean}```\n"), "skipped"),
        (clean.replacen("\n7,", &format!("\n{header}\n7,"), 1), "header again"),
        (clean.replacen("\n7,", "\n   \n\n7,", 1), ""),
        (clean.replace('\n', "\r\n"), ""),
        (clean.replace('\n', "\r"), ""),
        (clean.replace('\n', ",\n"), ""),
        (format!("{header}\n{}", rows.replace('\n', ",\n")), ""),
        (clean.replace(',', " ,\t"), ""),
        (format!("\u{feff}{}", clean.trim_end()), ""),
        (saved("|", |_, it| format!("\"{it}\"")), ""),
        (changed(";", 4, |it| it.replace('.', ",")), "decimal comma"),
        (changed("\t", 4, |it| it.replace('.', ",")), "decimal comma"),
        (changed(",", 4, |it| format!("\"{}\"", it.replace('.', ","))), "decimal comma"),
        (changed(",", 4, |it| format!("\"{}\"", grouped(it, ",", "."))), ""),
        (changed(";", 4, |it| grouped(it, ".", ",")), "decimal comma"),
        (changed(";", 4, |it| grouped(it, "\u{202f}", ",") + " €"), "in €"),
        (changed(";", 4, |it| format!("CHF {}", grouped(it, "’", "."))), "in CHF"),
        (changed(",", 4, |it| format!("\"${}\"", grouped(it, ",", "."))), "in $"),
        (changed(",", 3, |it| format!("{it} %")), "in %"),
        (
            changed(",", 3, |it| {
                it.chars().filter_map(|it| char::from_u32(u32::from(it) + 0xfee0)).collect()
            }),
            "",
        ),
        (dated(|year, month, day| format!("{day}.{month}.{year}")), ""),
        (dated(|year, month, day| format!("{day}/{month}/{year}")), ""),
        (dated(|year, _, day| format!("3/{}/{year}", day.trim_start_matches('0'))), ""),
        (dated(|year, month, day| format!("{year}/{month}/{day}")), ""),
        (dated(|year, _, day| format!("{day}-Mar-{}", &year[2..])), ""),
        (dated(|year, _, day| format!("\"March {day}, {year}\"")), ""),
        (objects.join("\n"), ""),
        (format!("[\n{}\n]", objects.join(",\n")), ""),
        (format!("{{\"instances\": [{}]}}", objects.join(",")), ""),
        (format!("{{{}}}", Vec::from_iter((0..5).map(column)).join(",")), ""),
    ];
    let bytes = [
        (encoded("cp1252"), "converted from"),
        (encoded("macintosh"), "macintosh"),
        (format!("\u{feff}{clean}").encode_utf16().flat_map(u16::to_le_bytes).collect(), "UTF-16"),
        (gzip.finish().expect("packed"), ""),
        (zstd::encode_all(clean.as_bytes(), 1).expect("packed"), ""),
    ];
    let first = read(&clean);
    assert_eq!(first.table.join(" "), "id:Integer day:Date town:Text visits:Integer price:Number");
    assert_eq!((&*first.rows, &*first.notes), (rows, ""));
    let like = json!({"like": {"layout": first.layout, "needed": [0, 1, 2, 3, 4]}, "is_request": true, "is_file": true});
    for (bytes, note) in
        texts.into_iter().map(|(text, note)| (text.into_bytes(), note)).chain(bytes)
    {
        for options in [json!({}), like.clone()] {
            let shown = format!("{}\n{:.30}", String::from_utf8_lossy(&bytes), options.to_string());
            let found =
                read_with(&bytes, options).unwrap_or_else(|error| panic!("{error} for {shown}"));
            assert_eq!(
                (&found.table, &found.rows),
                (&first.table, &first.rows),
                "{shown}\n{}",
                found.notes
            );
            assert!(found.notes.contains(note), "no `{note}` in `{}` for {shown}", found.notes);
        }
    }
}

#[test]
fn a_column_gets_the_type_of_all_its_cells_or_says_why_not() {
    for (cells, kind, clean, note) in [
        ("1|NA|-|#N/A|3", Type::Integer, "1||||3", ""),
        ("EU|NA||None", Type::Text, "EU|NA||None", ""),
        ("1.5|#DIV/0!|2", Type::Number, "1.5||2", "error of a spreadsheet"),
        ("1.5|inf|2", Type::Text, "1.5|inf|2", "`inf` (t.csv, line 3) is infinite"),
        ("1|2|x", Type::Text, "1|2|x", "`x` (t.csv, line 4), expected a number"),
        ("12|007", Type::Text, "12|007", "would change"),
        ("+4917012345|+4917012346", Type::Text, "+4917012345|+4917012346", "would change"),
        ("9007199254740993|2.0", Type::Integer, "9007199254740993|2", ""),
        ("89014103211118510720|1", Type::Text, "89014103211118510720|1", "would change"),
        ("38.1|38.10", Type::Number, "38.1|38.10", "same number"),
        ("980|1.250|2,5", Type::Number, "980|1250|2.5", "decimal comma"),
        ("980|1.250", Type::Text, "980|1.250", "two ways"),
        ("1.125|2.375", Type::Number, "1.125|2.375", "two ways"),
        ("1.5|2,5|3.5", Type::Text, "1.5|\"2,5\"|3.5", "mixed"),
        ("$1,147.93|($5.00)|-$2|$1,200", Type::Number, "1147.93|-5.00|-2|1200", "in $"),
        ("$5|5 €", Type::Text, "$5|5 €", "one unit"),
        ("5 SEK|5 NOK", Type::Text, "5 SEK|5 NOK", "one unit"),
        ("12 %|0.5", Type::Text, "12 %|0.5", "one unit"),
        ("1,23,456|.5|+3|1e-3|−4", Type::Number, "123456|0.5|3|1e-3|-4", ""),
        ("TRUE|false", Type::Boolean, "true|false", ""),
        ("01/02/2024|03/04/2024", Type::Text, "01/02/2024|03/04/2024", "two ways"),
        ("2024-02-01|01/13/2024", Type::Text, "2024-02-01|01/13/2024", "mixed"),
        (
            "2023-02-29|2023-02-28|2023-02-27",
            Type::Text,
            "2023-02-29|2023-02-28|2023-02-27",
            "expected a date",
        ),
        (
            "2024-01-08T00:30:00.5+01|2024-07-08 13:05Z",
            Type::Timestamp,
            "2024-01-08 00:30:00.500000+01:00|2024-07-08 13:05:00+00:00",
            "",
        ),
        (
            "2024-07-08 1:05 PM|2024-07-08 12:05:09+0530",
            Type::Timestamp,
            "2024-07-08 13:05:00|2024-07-08 12:05:09+05:30",
            "has no zone",
        ),
        ("Bern|Bern|Bern|Bern|BERN", Type::Text, "Bern|Bern|Bern|Bern|BERN", "another spelling"),
    ] {
        let found = read(String::from_iter(
            ["x"]
                .into_iter()
                .chain(cells.split('|'))
                .enumerate()
                .map(|(at, it)| format!("{it};{}\n", if at == 0 { "y" } else { "7" })),
        ));
        let rows = found.rows.replace(",7\n", "|");
        assert_eq!(
            (found.layout.columns[0].kind, rows.strip_suffix('|')),
            (kind, Some(clean)),
            "{}",
            found.notes
        );
        assert!(
            found.notes.contains(note) && note.is_empty() == found.notes.is_empty(),
            "{cells}: {}",
            found.notes
        );
    }
}

#[test]
fn a_header_is_told_from_a_row() {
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
        let found = read(text);
        let seen = Vec::from_iter(found.layout.columns.iter().map(|it| &*it.name)).join(" ");
        assert_eq!((&*seen, found.read.rows), (names, rows), "{text}");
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
    let earlier =
        read_with("a,b\n$5,1\n$6,#REF!\n$7,2\n", json!({"is_earlier": true})).expect("read");
    assert_eq!(earlier.table, ["a:Text", "b:Text"]);
    let dropped = read_with("a,b\n1,1\nx,2\n", json!({"rest": "integer", "drops_misfits": true}))
        .expect("read");
    assert_eq!((&*dropped.rows, dropped.read.misfits["a"]), ("1,1\n,2\n", 1));
}

#[test]
fn what_is_no_table_is_refused_with_its_place() {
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
        (b"PK\x03\x04 cut", json!({}), "cut off"),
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
    let file = |name: &str, text: &str| {
        let path = folder.path().join(name);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("made");
        std::fs::write(&path, text).expect("written");
        Source::file(&path, folder.path())
    };
    let first = file("month=01/town=St%20Gallen/a.csv", "x,Kind\n1.5,u\n");
    let found = read_all(
        vec![first.clone(), file("month=12/town=Bern/b.csv", "kind;x\nv;2,5\n")],
        json!({}),
    )
    .expect("read");
    assert_eq!(found.table.join(" "), "x:Number Kind:Text month:Integer town:Text");
    assert_eq!(found.rows, "1.5,u,1,St Gallen\n2.5,v,12,Bern\n");
    assert_eq!(
        read_all(vec![file("shop=01/a.csv", "x,y\n1,2\n")], json!({})).expect("read").rows,
        "1,2,01\n"
    );
    let error = read_all(vec![file("a.csv", "x,y\n1,2\n"), file("b.csv", "x,z\n1,2\n")], json!({}))
        .expect_err("they differ");
    assert!(error.contains("a.csv lacks the columns `z`"), "{error}");
}

#[test]
fn a_glance_notices_when_the_end_has_totals() {
    let rows = String::from("x,y\n") + &"a,1.5\n".repeat(200_000);
    for (end, is_whole) in [("", true), ("Total,300000\n", false)] {
        let sources = vec![Source::bytes("t", format!("{rows}{end}").into())];
        let table = Table::glance(sources.clone(), &Options::default()).expect("a table");
        assert_eq!(
            (table.is_sure, table.parts[0].blocks().all(|it| it.is_ok())),
            (false, is_whole)
        );
        let table = Table::open(sources, &Options::default()).expect("a table");
        assert_eq!(table.write(&mut std::io::sink()).expect("rows").rows, 200_000);
    }
}

#[test]
fn rows_are_only_copied_if_all_of_them_are_clean() {
    let first = "Bern,1,2.5,2024-01-31 12:00:00\n".repeat(20_000);
    for (last, expected) in [
        ("Ulm,,,\n", "Ulm,,,\n"),
        ("Ulm, 2,1,\n", "Ulm,2,1,\n"),
        ("\nUlm,2,1,", "Ulm,2,1,\n"),
        ("Ulm,NA,1,\n", "Ulm,,1,\n"),
        ("Ulm,2,1,2024-02-01\n", "Ulm,2,1,2024-02-01 00:00:00\n"),
        ("BERN,2,1,\n", "Bern,2,1,\n"),
        ("12\",2,1,\n", "\"12\"\"\",2,1,\n"),
    ] {
        let found = read_with(format!("a,b,c,d\n{first}{last}"), json!({"merges": true}));
        let found = found.expect("a table");
        assert_eq!((found.rows.strip_prefix(&first), found.read.rows), (Some(expected), 20_001));
    }
}
