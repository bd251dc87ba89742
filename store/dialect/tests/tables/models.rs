//! Requests, read as a model's table was.

use serde_json::json;

use crate::{Found, read, read_with};

/// The last column of `training` is the label.
fn ask(training: &str, body: &str) -> Result<Found, String> {
    let mut layout = read(training).layout;
    if let Some(at) = layout.find("town") {
        layout.columns[at].categories =
            Some(vec!["Bern".into(), "Zürich".into(), "007".into()].into());
    }
    let label = layout.columns.len() - 1;
    let like = json!({"layout": layout, "needed": Vec::from_iter(0..label), "label": label});
    read_with(body, json!({"like": like, "is_request": true}))
}

const PLAIN: &str = "town,area,y\nBern,1.5,2\n";
const GERMAN: &str = "area;day;y\n1.250,5;13/01/2024;2\n";

#[test]
fn a_request_is_not_guessed_anew() {
    for (training, body, names, rows, note) in [
        (PLAIN, "Bern,2", "town area", "Bern,2\n", ""),
        (PLAIN, "AREA;Town\n2,5;Bern", "area town", "2.5,Bern\n", "decimal comma"),
        (PLAIN, "place,size\nBern,2", "town area", "Bern,2\n", "positions count"),
        (PLAIN, ",town,area\n0,Bern,2", "_c0 town area", "0,Bern,2\n", ""),
        (
            PLAIN,
            "BERN,2\n,\nZu\u{308}rich,NA\n7,1\n,\n",
            "town area",
            "Bern,2\n,\nZürich,\n007,1\n,\n",
            "is read as",
        ),
        (PLAIN, "town,area\nBern,2\n,\n", "town area", "Bern,2\n,\n", ""),
        (PLAIN, "town,area\nBern,2\n,\n,\n", "town area", "Bern,2\n,\n,\n", ""),
        (
            PLAIN,
            "town,area\nBern,2\nBern,3\nTotal,5\n",
            "town area",
            "Bern,2\nBern,3\nTotal,5\n",
            "is kept",
        ),
        ("rate,y\n12 %,1\n", "1.0\n0.12", "rate", "1.0\n0.12\n", "less than 1 %"),
        (
            "at,y\n2026-03-01 03:00+09:00,1\n",
            "1772301600000",
            "at",
            "2026-02-28 18:00:00+00:00\n",
            "is read as a date",
        ),
        (PLAIN, "Bern,2,9", "town area y", "Bern,2,9\n", ""),
        (
            PLAIN,
            r#"{"instances": [{"features": ["Bern", 2]}, ["Bern", NaN]]}"#,
            "town area",
            "Bern,2\nBern,\n",
            "",
        ),
        (PLAIN, r#"{"area": 1.250, "town": null}"#, "area town", "1.250,\n", ""),
        (
            PLAIN,
            r#"{"dataframe_split": {"columns": ["area", "town"], "data": [[1, "Bern"]]}}"#,
            "area town",
            "1,Bern\n",
            "",
        ),
        ("role,tools,y\na,Go;Rust,1\n", "tester,Go;Rust", "role tools", "tester,Go;Rust\n", ""),
        ("tools,y\nGo;Rust,1\n", "Go;Rust\n\nNA\n", "tools", "Go;Rust\n\"\"\nNA\n", "blank line"),
        ("x;y\n1,5;1\n", "20,5", "x", "20.5\n", ""),
        (GERMAN, "1.250;01/02/2024", "area day", "1250,2024-02-01\n", ""),
        (GERMAN, "1.250,2024-02-01", "area day", "1.250,2024-02-01\n", "two ways"),
        (GERMAN, r#"[1.250, 45323]"#, "area day", "1.250,2024-02-01\n", "is read as a date"),
        ("2019,2020,y\n5,6,7\n8,9,1\n", "2020,2019\n50,4", "2020 2019", "50,4\n", ""),
        ("1,2,3\n4,5,6\n", "a,b\n1.5,true", "_c0 _c1", "1.5,1\n", ""),
    ] {
        let found = ask(training, body).unwrap_or_else(|error| panic!("{body}: {error}"));
        let seen = Vec::from_iter(found.layout.columns.iter().map(|it| &*it.name)).join(" ");
        assert_eq!((&*seen, &*found.rows), (names, rows), "{body}");
        assert!(
            found.notes.contains(note) && note.is_empty() == found.notes.is_empty(),
            "{body}: {}",
            found.notes
        );
    }
    let found = ask(PLAIN, "Genf,1\nBern,2\n,3\nChur,4").expect("rows");
    assert_eq!(Vec::from_iter(found.read.unknown), [("town".to_owned(), 2)]);
}

#[test]
fn a_request_that_does_not_fit_is_refused() {
    for (training, body, message) in [
        (PLAIN, "Bern", "found 1 columns, expected 2 columns: `town`, `area`"),
        (PLAIN, "town,size\nBern,2", "these columns are missing: `area`"),
        (PLAIN, "Bern,big\nBern,2", "`big` (t.csv, line 1), expected a number"),
        (PLAIN, "Bern,1\nBern,2\nBern", "line 3 has 1 cells"),
        (PLAIN, "Bern;1,250", "two ways"),
        (PLAIN, "Bern,inf", "infinite"),
        ("1,2,3\n4,5,6\n", "1,2,3", "found 3 columns, expected 2"),
        ("price,y\n$5,1\n", "5 €", "amounts in $"),
        ("day,y\n2024-01-31,1\n", "01/02/2024", "two ways"),
    ] {
        let error = ask(training, body).expect_err(body);
        assert!(error.contains(message), "{error}");
    }
}

#[test]
fn only_rare_spellings_are_merged() {
    let towns = ["Bern"; 8].join("\n") + "\nBERN\nＢｅｒｎ\nAbc\nABC\nm\nm\nm\nm\nM\n";
    let found = read_with(format!("x\n{towns}"), json!({"merges": true})).expect("rows");
    assert_eq!(found.rows, towns.replace("BERN", "Bern").replace("Ｂｅｒｎ", "Bern"));
    assert!(found.notes.contains("is read as `Bern`"), "{}", found.notes);
}

#[test]
fn a_caller_that_asks_gets_no_guess() {
    let like = json!({"layout": read("area;code\n1.250,5;x\n").layout, "needed": [0, 1]});
    let ask =
        |body| read_with(body, json!({"like": like, "asks": true, "types": {"code": "text"}}));
    assert_eq!(ask("1.250;1.5").expect("as in training").rows, "1250,1.5\n");
    assert!(ask("1.250,x").expect_err("ambiguous").contains("two ways"));
    assert!(ask(r#"{"area": 1, "code": 1.5}"#).expect_err("no text").contains("in quotes"));
}
