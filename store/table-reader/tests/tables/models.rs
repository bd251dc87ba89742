//! Tests that prediction requests are parsed like the model's training table.

use serde_json::json;

use crate::{ReadResult, read, read_with};

/// Reads `body` for a model trained on `training`, whose last column is the label.
fn read_request(training: &str, body: &str) -> Result<ReadResult, String> {
    let mut layout = read(training).layout;
    if let Some(index) = layout.column_index("town") {
        layout.columns[index].categories =
            Some(vec!["Bern".into(), "Zürich".into(), "007".into()].into());
    }

    let label = layout.columns.len() - 1;
    // `needed` lists the required columns, and the `like` option passes the model.
    let model = json!({"layout": layout, "needed": Vec::from_iter(0..label), "label": label});
    read_with(body, json!({"like": model, "is_request": true}))
}

const PLAIN_TRAINING: &str = "town,area,y\nBern,1.5,2\n";
const GERMAN_TRAINING: &str = "area;day;y\n1.250,5;13/01/2024;2\n";

#[test]
fn request_is_parsed_with_the_training_layout() {
    for (training, body, names, rows, note) in [
        (PLAIN_TRAINING, "Bern,2", "town area", "Bern,2\n", ""),
        (PLAIN_TRAINING, "AREA;Town\n2,5;Bern", "area town", "2.5,Bern\n", "decimal comma"),
        (PLAIN_TRAINING, "_c0,_c1\nBern,2", "town area", "Bern,2\n", ""),
        (PLAIN_TRAINING, ",town,area\n0,Bern,2", "_c0 town area", "0,Bern,2\n", ""),
        (
            PLAIN_TRAINING,
            "BERN,2\n,\nZu\u{308}rich,NA\n7,1\n,\n",
            "town area",
            "Bern,2\n,\nZürich,\n007,1\n,\n",
            "is read as",
        ),
        (PLAIN_TRAINING, "town,area\nBern,2\n,\n", "town area", "Bern,2\n,\n", ""),
        (PLAIN_TRAINING, "town,area\nBern,2\n,\n,\n", "town area", "Bern,2\n,\n,\n", ""),
        (
            PLAIN_TRAINING,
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
        (PLAIN_TRAINING, "Bern,2,9", "town area y", "Bern,2,9\n", ""),
        (
            PLAIN_TRAINING,
            r#"{"instances": [{"features": ["Bern", 2]}, ["Bern", NaN]]}"#,
            "town area",
            "Bern,2\nBern,\n",
            "",
        ),
        (PLAIN_TRAINING, r#"{"area": 1.250, "town": null}"#, "area town", "1.250,\n", ""),
        (
            PLAIN_TRAINING,
            r#"{"dataframe_split": {"columns": ["area", "town"], "data": [[1, "Bern"]]}}"#,
            "area town",
            "1,Bern\n",
            "",
        ),
        ("role,tools,y\na,Go;Rust,1\n", "tester,Go;Rust", "role tools", "tester,Go;Rust\n", ""),
        ("tools,y\nGo;Rust,1\n", "Go;Rust\n\nNA\n", "tools", "Go;Rust\n\"\"\nNA\n", "blank line"),
        ("x;y\n1,5;1\n", "20,5", "x", "20.5\n", ""),
        (GERMAN_TRAINING, "1.250;01/02/2024", "area day", "1250,2024-02-01\n", ""),
        (GERMAN_TRAINING, "1.250,2024-02-01", "area day", "1.250,2024-02-01\n", "two ways"),
        (
            GERMAN_TRAINING,
            r#"[1.250, 45323]"#,
            "area day",
            "1.250,2024-02-01\n",
            "is read as a date",
        ),
        ("2019,2020,y\n5,6,7\n8,9,1\n", "2020,2019\n50,4", "2020 2019", "50,4\n", ""),
        ("1,2,3\n4,5,6\n", "a,b\n1.5,true", "_c0 _c1", "1.5,1\n", ""),
    ] {
        let result = read_request(training, body).unwrap_or_else(|error| panic!("{body}: {error}"));
        let actual_names =
            Vec::from_iter(result.layout.columns.iter().map(|it| &*it.name)).join(" ");
        assert_eq!((&*actual_names, &*result.rows), (names, rows), "{body}");
        assert!(
            result.notes.contains(note) && note.is_empty() == result.notes.is_empty(),
            "{body}: {}",
            result.notes
        );
    }

    let result = read_request(PLAIN_TRAINING, "Genf,1\nBern,2\n,3\nChur,4").expect("rows");
    assert_eq!(Vec::from_iter(result.summary.unknown_categories), [("town".to_owned(), 2)]);
}

#[test]
fn request_that_does_not_fit_the_model_is_rejected() {
    for (training, body, message) in [
        (PLAIN_TRAINING, "Bern", "found 1 columns, expected 2 columns: `town`, `area`"),
        (PLAIN_TRAINING, "place,size\nBern,2", "columns `place`, `size`, expected `town`, `area`"),
        (PLAIN_TRAINING, r#"{"place": "Bern", "size": 2}"#, "expected `town`, `area`"),
        (PLAIN_TRAINING, "town,size\nBern,2", "these columns are missing: `area`"),
        (PLAIN_TRAINING, "Bern,big\nBern,2", "`big` (t.csv, line 1), expected a number"),
        (PLAIN_TRAINING, "Bern,1\nBern,2\nBern", "line 3 has 1 cells"),
        (PLAIN_TRAINING, "Bern;1,250", "two ways"),
        (PLAIN_TRAINING, "Bern,inf", "infinite"),
        ("1,2,3\n4,5,6\n", "1,2,3", "found 3 columns, expected 2"),
        ("price,y\n$5,1\n", "5 €", "amounts in $"),
        ("day,y\n2024-01-31,1\n", "01/02/2024", "two ways"),
    ] {
        let error = read_request(training, body).expect_err(body);
        assert!(error.contains(message), "{error}");
    }
}

#[test]
fn only_rare_spellings_are_merged() {
    let towns = ["Bern"; 8].join("\n") + "\nBERN\nＢｅｒｎ\nAbc\nABC\nm\nm\nm\nm\nM\n";
    let result = read_with(format!("x\n{towns}"), json!({"merges": true})).expect("rows");
    assert_eq!(result.rows, towns.replace("BERN", "Bern").replace("Ｂｅｒｎ", "Bern"));
    assert!(result.notes.contains("is read as `Bern`"), "{}", result.notes);
}

#[test]
fn ambiguity_is_an_error_when_guessing_is_disabled() {
    let model = json!({"layout": read("area;code\n1.250,5;x\n").layout, "needed": [0, 1]});
    // `asks` is the serialized name of `rejects_ambiguity`.
    let read_strictly =
        |body| read_with(body, json!({"like": model, "asks": true, "types": {"code": "text"}}));

    assert_eq!(read_strictly("1.250;1.5").expect("as in training").rows, "1250,1.5\n");
    assert!(read_strictly("1.250,x").expect_err("ambiguous").contains("two ways"));
    assert!(
        read_strictly(r#"{"area": 1, "code": 1.5}"#).expect_err("no text").contains("in quotes")
    );
}
