//! Tests reading tables from files and requests, through the API that the learners use.

mod errors;
mod formats;
mod responses;

use data::Channel;

use crate::{DenseRows, InferenceRequest, Preprocessor, Table, TableOptions, TargetKind};

const CLASSES: TargetKind = TargetKind::Classes(None);
const PEOPLE: &str = "age,town,weight,label\n30,Bern,61.5,yes\n50,Köln,,no\n40,Bern,70.25,no\n";

/// Writes `bytes` to a temporary file and calls `open` with a channel for it.
fn with_channel<T>(
    bytes: impl AsRef<[u8]>,
    content_type: Option<&str>,
    open: impl FnOnce(&Channel<'_>) -> Result<T, data::DataError>,
) -> Result<T, String> {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("table");
    std::fs::write(&path, bytes).expect("written");
    open(&Channel { content_type, ..Channel::new("train", &path) }).map_err(|it| it.to_string())
}

fn open_table(bytes: impl AsRef<[u8]>, target: TargetKind) -> Result<Table, String> {
    with_channel(bytes, None, |channel| Table::open(channel, &TableOptions::default(), target))
}

fn all_rows(table: &Table) -> DenseRows {
    table.read_dense(0..table.rows()).expect("rows")
}

fn parse_request(
    preprocessor: &Preprocessor,
    content_type: &str,
    body: impl AsRef<[u8]>,
) -> Result<Vec<f32>, String> {
    let request = InferenceRequest::new(content_type, "", body.as_ref());
    preprocessor.parse_dense(&request).map(|rows| rows.values).map_err(|error| error.to_string())
}

#[track_caller]
fn assert_error_contains<T: std::fmt::Debug>(result: Result<T, String>, expected: &str) {
    let message = result.expect_err(expected);
    assert!(message.contains(expected), "found `{message}`, expected `{expected}`");
}

/// Returns a generator of pseudo-random numbers below a given bound.
fn seeded_rng(mut state: u64) -> impl FnMut(u64) -> u64 {
    move |bound| {
        state =
            state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % bound
    }
}

#[test]
fn strings_are_one_hot_encoded_and_empty_cells_use_the_mean() {
    let table = open_table(PEOPLE, CLASSES).expect("a table");
    let rows = all_rows(&table);
    // Each row is age, weight, town=Bern, town=Köln. The mean weight is 65.875.
    assert_eq!(rows.values, [30., 61.5, 1., 0., 50., 65.875, 0., 1., 40., 70.25, 1., 0.]);
    assert_eq!((rows.labels, table.class_rows()), (vec![1., 0., 0.], &[2, 1][..]));
    assert_eq!(table.preprocessor().feature_name(3), "town=Köln");
    let report = table.report().to_string();
    assert!(report.contains("`town` (2)") && report.contains("`weight` (1)"), "{report}");

    let held_out = "label,note,weight,town,age\nyes,x,,Rom,7\n";
    let held_out =
        with_channel(held_out, None, |it| Table::open_held_out(it, table.preprocessor()))
            .expect("fits");
    assert_eq!(
        (all_rows(&held_out).values, all_rows(&held_out).labels),
        (vec![7., 65.875, 0., 0.], vec![1.])
    );
    assert!(held_out.report().warnings[0].contains("categories not seen in training"));
}

#[test]
fn ambiguous_thousands_separators_are_rejected() {
    let prices = "size;label\n85;850\n263;2.631\n120;1.200\n310;3.105\n";
    let rows = |text: &str| open_table(text, TargetKind::Number).map(|table| table.rows());
    assert_error_contains(rows(prices), "can be read in two ways");
    assert_eq!(rows(&prices.replace("1.200", "1.2")), Ok(4));
    assert_eq!(rows(&prices.replace(';', ",")), Ok(4));

    let table = open_table(prices.replace("85;", "85,5;"), TargetKind::Number)
        .expect("a decimal comma tells");
    assert_eq!(all_rows(&table).labels, [850., 2631., 1200., 3105.]);
}

/// Returns the table's preprocessor after a JSON round trip, as in a saved model.
fn reloaded_preprocessor(table: Result<Table, String>) -> Preprocessor {
    let saved_json = serde_json::json!(table.expect("a table").preprocessor());
    serde_json::from_value(saved_json).expect("as it was stored")
}

#[test]
fn requests_use_the_training_separator_and_decimal_mark() {
    let labelled = reloaded_preprocessor(open_table("1;20,5\n2;21,5\n", TargetKind::Number));
    for (content_type, body) in
        [("text/csv;label_size=0", "20,5"), ("", "20,5"), ("", "20.5"), ("", "1;20,500")]
    {
        assert_eq!(parse_request(&labelled, content_type, body), Ok(vec![20.5]), "{body}");
    }
    assert_eq!(parse_request(&labelled, "", "1;2.631"), Ok(vec![2631.]));
    assert_eq!(
        parse_request(&labelled, "text/csv; exact=1; header=absent", "2.625"),
        Ok(vec![2.625])
    );

    let wide = reloaded_preprocessor(open_table("1,5;20,5\n", TargetKind::None));
    assert_eq!(parse_request(&wide, "text/csv", "20,5"), Ok(vec![20., 5.]));

    let series = reloaded_preprocessor(open_table("heat\n20,5\n21,25\n", TargetKind::None));
    for body in ["7\n20,125", "heat\n7\n20,125"] {
        assert_eq!(parse_request(&series, "", body), Ok(vec![7., 20.125]), "{body}");
    }

    let survey = reloaded_preprocessor(open_table(
        "role,tools,y\nboss,Go;Rust,1\ncook,Java;SQL,2\n",
        TargetKind::Number,
    ));
    assert_eq!(parse_request(&survey, "text/csv", "cook,Go;Rust"), Ok(vec![0., 1., 1., 0.]));
}

#[test]
fn categories_stay_verbatim_and_unknown_ones_are_counted() {
    let text = "region,code,price,y\nNA,038.1,$1.50,1\n,38.1,\"$1,147.25\",2\nEU,38.10,NA,3\n";
    let options = TableOptions { categorical_columns: "CODE".into(), ..TableOptions::default() };
    let preprocessor = reloaded_preprocessor(with_channel(text, None, |it| {
        Table::open(it, &options, TargetKind::Number)
    }));
    let names: Vec<String> =
        (0..preprocessor.features()).map(|index| preprocessor.feature_name(index)).collect();
    assert_eq!(
        names.join(" "),
        "price region= region=EU region=NA code=038.1 code=38.1 code=38.10"
    );

    let request = InferenceRequest::new("text/csv", "", b"NA,38.10,$2\nAS,38.1,3\nAF,9,4\n");
    assert_eq!(
        preprocessor.parse_dense(&request).expect("rows").row(0),
        [2., 0., 0., 1., 0., 0., 1.]
    );
    let unknown =
        request.build_response("all", &[]).expect("an answer").parse_notes.unknown_categories;
    assert_eq!(unknown, [("code".to_owned(), 1), ("region".to_owned(), 2)].into());
}

#[test]
fn legacy_model_keeps_its_parsing_rules() {
    let columns = [("region", "category"), ("", "left_out"), ("price", "number")];
    let columns = columns.map(|(name, kind)| serde_json::json!({ "name": name, "kind": kind }));
    let legacy_model = serde_json::json!({
        "target": "none", "columns": { "list": columns, "has_names": true }, "label": null, "had_labels": false,
        "numbers": 1, "means": [5.0], "categories": [["", "7", "M"]], "classes": [],
    });
    let legacy_model: Preprocessor =
        serde_json::from_value(legacy_model).expect("as it was stored");

    let features = parse_request(&legacy_model, "text/csv", "NA,#DIV/0!\n007,1\nm,2\n");
    assert_eq!(features, Ok(vec![5., 1., 0., 0., 1., 0., 1., 0., 2., 0., 0., 1.]));
    assert_error_contains(
        parse_request(&legacy_model, "text/csv", "M,12 %"),
        "column `price` has amounts",
    );
}

#[test]
fn partition_directories_become_columns() {
    let dir = tempfile::tempdir().expect("a folder");
    for (town, rows) in [("Bern", "x,y\n1,2\n"), ("Rom", "Y;X\n4,5;3\n")] {
        let part = dir.path().join(format!("town={town}"));
        std::fs::create_dir(&part).expect("a folder");
        std::fs::write(part.join("a.csv"), rows).expect("written");
    }

    let channel = Channel::new("train", dir.path());
    let table =
        Table::open(&channel, &TableOptions::default(), TargetKind::Number).expect("a table");
    assert_eq!(
        (all_rows(&table).values, all_rows(&table).labels),
        (vec![1., 1., 0., 3., 0., 1.], vec![2., 4.5])
    );
}

#[test]
fn last_rows_of_a_large_file_are_normalized_too() {
    let count = 4000;
    let filler = "a".repeat(250);
    let rows = format!("2,Bern,{filler},1\n").repeat(count);
    for (last_rows, x, note) in [
        ("2.5,BERN,a,1\n", 2.5, "`BERN` is read as `Bern`"),
        ("2,BERN,a,1\n", 2., "`BERN` is read as `Bern`"),
        ("$3,Bern,a,1\n", 3., "amounts in $"),
        ("3,Bern,a,1\n8003,Total,,4001\n", 3., "totals"),
    ] {
        let options = TableOptions { ignored_columns: "text".into(), ..TableOptions::default() };
        let text = format!("x,town,text,y\n{rows}{last_rows}");
        let table = with_channel(text, None, |it| Table::open(it, &options, TargetKind::Number))
            .expect(last_rows);
        assert_eq!(all_rows(&table).values[2 * count..], [x, 1.], "{last_rows}");
        assert!(table.report().to_string().contains(note), "{}", table.report());
    }
}

#[test]
fn a_single_column_keeps_its_missing_values_in_place() {
    let single_column =
        open_table("heat\n\"\"\n5\n\nNA\n7\n\n\n", TargetKind::None).expect("a table");
    assert_eq!(all_rows(&single_column).values, [6., 5., 6., 6., 7.]);
    assert!(single_column.report().to_string().contains("read as a missing value: table line 4"));

    let parse_request = |body: &str| parse_request(single_column.preprocessor(), "text/csv", body);
    assert_eq!(parse_request("\"\"\n1\n\"\"\n\n"), Ok(vec![6., 1., 6.]));
    assert_eq!(parse_request("heat\n\n1\n"), Ok(vec![6., 1.]));

    let wide = open_table("5,1\n,\n7,2\n", TargetKind::None).expect("a table").report().to_string();
    assert!(wide.contains("only empty cells are skipped: table line 2"), "{wide}");
}

#[test]
fn years_can_be_column_names() {
    let table = open_table(format!("2024,2025\n{}", "9.5,-1\n".repeat(20)), TargetKind::None)
        .expect("a table");
    assert_eq!(table.rows(), 20);
    assert_eq!(
        parse_request(table.preprocessor(), "text/csv", "2025,2024\n1,2\n"),
        Ok(vec![2.0, 1.0])
    );
    let years = open_table("2024,2025\n".repeat(20), TargetKind::None).expect("a table");
    assert_eq!(years.rows(), 20);
}

#[test]
fn column_types_are_inferred_from_all_rows() {
    let row = |index: u32| {
        let late_value = if index < 300 { "" } else { ["a", "b"][index as usize % 2] };
        format!("{},{late_value},name {index},{},{index}\n", index % 2, index % 3)
    };
    let text = format!("label,late,name,shop,id\n{}", (0..1200).map(row).collect::<String>());
    let options =
        TableOptions { categorical_columns: "['shop']".into(), ..TableOptions::default() };
    let table = with_channel(text, None, |it| Table::open(it, &options, CLASSES)).expect("a table");

    let names: Vec<String> =
        (0..table.features()).map(|index| table.preprocessor().feature_name(index)).collect();
    assert_eq!(names, ["late=", "late=a", "late=b", "shop=0", "shop=1", "shop=2"]);
    assert_eq!(
        table.read_dense(&[1199, 0]).expect("rows").values,
        [0., 0., 1., 0., 0., 1., 1., 0., 0., 1., 0., 0.]
    );
    assert!(table.report().warnings[0].contains("`name` is not used"));
}

#[test]
fn unsupervised_features_exclude_the_label() {
    for (text, content_type, feature_dim, features) in [
        ("5,2,7\n", None, None, 3),
        ("5,2,7\n", Some("text/csv;label_size=0"), None, 3),
        ("5,2,7\n", Some("text/csv; label_size=1"), None, 2),
        ("5,2,7\n", Some("text/csv;label_size=2"), None, 1),
        ("5,2,7\n", Some("text/csv"), Some(3), 3),
        ("x,y,label\n5,2,7\n", None, None, 2),
    ] {
        let options = TableOptions { feature_dim, ..TableOptions::default() };
        let table =
            with_channel(text, content_type, |it| Table::open(it, &options, TargetKind::None))
                .expect(text);
        assert_eq!(
            (table.features(), table.has_labels()),
            (features, features < 3),
            "{content_type:?}"
        );
    }

    let narrow_options = TableOptions { feature_dim: Some(2), ..TableOptions::default() };
    let open_narrow = |content_type| {
        with_channel("5,2,7\n", content_type, |it| {
            Table::open(it, &narrow_options, TargetKind::None)
        })
    };
    for content_type in [None, Some("text/csv;label_size=0")] {
        assert_error_contains(open_narrow(content_type), "has 3 features, but `feature_dim` is 2");
    }
    let implicit_label = open_narrow(Some("text/csv"));
    let explicit_label = open_narrow(Some("text/csv;label_size=1"));
    let implicit_label = implicit_label.expect("as SageMaker");
    let explicit_label = explicit_label.expect("a table");
    assert_eq!(
        (all_rows(&implicit_label).values, explicit_label.report().warnings.len()),
        (vec![2., 7.], 0)
    );
    assert!(implicit_label.report().warnings[0].starts_with("column 1 is not used as a feature"));

    let train = open_table("5,2\n", TargetKind::None).expect("a table");
    for text in ["1,6,3\n", "a,b,label\n6,3,1\n", "c,a,b,__index_level_0__\n1,6,3,9\n"] {
        let test = with_channel(text, None, |it| Table::open_held_out(it, train.preprocessor()))
            .expect(text);
        assert_eq!((all_rows(&test).values, all_rows(&test).labels), (vec![6., 3.], vec![1.]));
    }
    assert_error_contains(
        parse_request(train.preprocessor(), "text/csv", "1,6,3"),
        "found 3 columns, expected 2",
    );
}

#[test]
fn requests_are_preprocessed_like_training_data() {
    let saved_json =
        serde_json::json!(open_table(PEOPLE, CLASSES).expect("a table").preprocessor());
    let people: Preprocessor =
        serde_json::from_value(saved_json.clone()).expect("as it was stored");
    for (content_type, body) in [
        ("text/csv", "20,Köln,"),
        ("text/csv", "20,Köln,,no\n"),
        ("", "weight;town;age\r\nNA;Köln;20\r\n"),
        ("text/csv", "Weight,TOWN,Age\n,Köln,20"),
        ("text/csv", "People, by town\n\nweight;town;age\n;Köln;20"),
        ("text/csv", "People,,\n,,\nweight,town,age\n,Köln,20"),
        ("text/csv", "20,KO\u{308}LN,"),
        ("text/csv", "sep=;\n20;Köln;"),
        ("text/csv", "New people\n20,Köln,"),
        ("application/json", r#"{"Town": "Köln", "AGE": 20, "Weight": null}"#),
        ("application/json", r#"{"town": "K\u00f6ln", "age": 20, "weight": null, "other": [1]}"#),
        ("application/json", "[\n{\"age\": 20, \"town\": \"Köln\", \"weight\": null}\n]"),
        ("application/json", r#"{"instances": [{"features": [20, "Köln", null]}]}"#),
    ] {
        assert_eq!(
            parse_request(&people, content_type, body),
            Ok(vec![20., 65.875, 0., 1.]),
            "{body}"
        );
    }

    assert_error_contains(parse_request(&people, "text/csv", b"20,K\xf6ln,"), "not UTF-8");
    let utf16: Vec<u8> = "20,Köln,".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (content_type, body) in [
        ("text/csv; charset=latin1", &b"20,K\xf6ln,"[..]),
        ("text/csv; charset=utf-16le", &utf16),
        ("text/csv; charset=macintosh", b"20,K\x9aln,"),
    ] {
        assert_eq!(
            parse_request(&people, content_type, body),
            Ok(vec![20., 65.875, 0., 1.]),
            "{body:?}"
        );
    }

    assert_error_contains(
        parse_request(&people, "", "1,Bern,2\nage,town,weight\n1,Bern,2"),
        "column `age`",
    );
    assert_error_contains(
        parse_request(&people, "", "Age,AGE,town,weight\n1,2,Bern,2"),
        "missing: `age`",
    );
    assert_eq!(parse_request(&people, "text/csv", ",,\n\n1,Bern,2\n").map(|it| it.len()), Ok(8));
    assert_error_contains(
        parse_request(&people, "", r#"{"age": 20, "town": "Bern"}"#),
        "missing: `weight`",
    );
    assert_error_contains(
        parse_request(&people, "text/csv", "1,Bern,2\nold,Bern,2"),
        "column `age`: it has `old` (request, line 2)",
    );
    assert_error_contains(parse_request(&people, "text/csv", "age,town,weight\n"), "no rows");
    assert_error_contains(parse_request(&people, "image/png", "1"), "expected one of text/csv");

    let numeric_table = open_table("0,1,2,3\n1,4,5,6\n", CLASSES).expect("a table");
    for (content_type, body) in [
        ("text/csv", "0,2.5,0"),
        ("text/libsvm", "1:2.5"),
        ("application/json", "[[0, 2.5, 0]]"),
        ("application/json", "[0, 2.5, 0]"),
        ("application/jsonlines", r#"{"data": {"features": {"values": [0, 2.5, 0]}}}"#),
        (
            "",
            r#"{"instances": [{"data": {"features": {"keys": [1], "shape": [3], "values": [2.5]}}}]}"#,
        ),
    ] {
        assert_eq!(
            parse_request(numeric_table.preprocessor(), content_type, body),
            Ok(vec![0., 2.5, 0.]),
            "{body}"
        );
    }
    assert_error_contains(
        parse_request(numeric_table.preprocessor(), "", "[[1, 2]]"),
        "2 values, expected 3",
    );
    assert_error_contains(
        parse_request(numeric_table.preprocessor(), "text/csv", "1,2,3,"),
        "end with a separator",
    );

    let mut corrupt_json = saved_json;
    corrupt_json["numbers"] = 1.into();
    assert!(serde_json::from_value::<Preprocessor>(corrupt_json).is_err());
}
