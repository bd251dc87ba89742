//! Tables are read from files and requests, as learners read them.

mod answers;
mod formats;
mod mistakes;

use data::Channel;

use crate::{Dense, Options, Preparation, Request, Table, Target};

const CLASSES: Target = Target::Classes(None);
const PEOPLE: &str = "age,town,weight,label\n30,Bern,61.5,yes\n50,Köln,,no\n40,Bern,70.25,no\n";

/// Opens a file with this content.
fn with<T>(
    bytes: impl AsRef<[u8]>,
    content_type: Option<&str>,
    open: impl FnOnce(&Channel<'_>) -> Result<T, data::DataError>,
) -> Result<T, String> {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("table");
    std::fs::write(&path, bytes).expect("written");
    open(&Channel { content_type, ..Channel::new("train", &path) }).map_err(|it| it.to_string())
}

fn open(bytes: impl AsRef<[u8]>, target: Target) -> Result<Table, String> {
    with(bytes, None, |channel| Table::open(channel, &Options::default(), target))
}

fn all(table: &Table) -> Dense {
    table.dense(0..table.rows()).expect("rows")
}

fn ask(
    preparation: &Preparation,
    content_type: &str,
    body: impl AsRef<[u8]>,
) -> Result<Vec<f32>, String> {
    let request = Request::new(content_type, "", body.as_ref());
    preparation.dense(&request).map(|rows| rows.values).map_err(|refusal| refusal.to_string())
}

#[track_caller]
fn assert_says<T: std::fmt::Debug>(result: Result<T, String>, expected: &str) {
    let message = result.expect_err(expected);
    assert!(message.contains(expected), "found `{message}`, expected `{expected}`");
}

/// Seeded numbers below a bound.
fn random(mut state: u64) -> impl FnMut(u64) -> u64 {
    move |bound| {
        state =
            state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % bound
    }
}

#[test]
fn texts_become_categories_and_empty_cells_the_mean() {
    let table = open(PEOPLE, CLASSES).expect("a table");
    let rows = all(&table);
    assert_eq!(rows.values, [30., 61.5, 1., 0., 50., 65.875, 0., 1., 40., 70.25, 1., 0.]);
    assert_eq!((rows.labels, table.class_rows()), (vec![1., 0., 0.], &[2, 1][..]));
    assert_eq!(table.preparation().feature_name(3), "town=Köln");
    let report = table.report().to_string();
    assert!(report.contains("`town` (2)") && report.contains("`weight` (1)"), "{report}");

    let other = "label,note,weight,town,age\nyes,x,,Rom,7\n";
    let other = with(other, None, |it| Table::open_like(it, table.preparation())).expect("fits");
    assert_eq!((all(&other).values, all(&other).labels), (vec![7., 65.875, 0., 0.], vec![1.]));
    assert!(other.report().warnings[0].contains("categories that training lacks"));
}

#[test]
fn points_between_thousands_need_a_sign() {
    let prices = "size;label\n85;850\n263;2.631\n120;1.200\n310;3.105\n";
    let rows = |text: &str| open(text, Target::Number).map(|table| table.rows());
    assert_says(rows(prices), "can be read in two ways");
    assert_eq!(rows(&prices.replace("1.200", "1.2")), Ok(4));
    assert_eq!(rows(&prices.replace(';', ",")), Ok(4));
    let table =
        open(prices.replace("85;", "85,5;"), Target::Number).expect("a decimal comma tells");
    assert_eq!(all(&table).labels, [850., 2631., 1200., 3105.]);
}

/// As a model has it.
fn stored(table: Result<Table, String>) -> Preparation {
    let stored = serde_json::json!(table.expect("a table").preparation());
    serde_json::from_value(stored).expect("as it was stored")
}

#[test]
fn requests_have_the_separator_and_the_decimal_mark_of_training() {
    let labelled = stored(open("1;20,5\n2;21,5\n", Target::Number));
    for (content_type, body) in
        [("text/csv;label_size=0", "20,5"), ("", "20,5"), ("", "20.5"), ("", "1;20,500")]
    {
        assert_eq!(ask(&labelled, content_type, body), Ok(vec![20.5]), "{body}");
    }
    assert_eq!(ask(&labelled, "", "1;2.631"), Ok(vec![2631.]));
    assert_eq!(ask(&labelled, "text/csv; exact=1; header=absent", "2.625"), Ok(vec![2.625]));
    let wide = stored(open("1,5;20,5\n", Target::None));
    assert_eq!(ask(&wide, "text/csv", "20,5"), Ok(vec![20., 5.]));
    let series = stored(open("heat\n20,5\n21,25\n", Target::None));
    for body in ["7\n20,125", "heat\n7\n20,125"] {
        assert_eq!(ask(&series, "", body), Ok(vec![7., 20.125]), "{body}");
    }
    let survey = stored(open("role,tools,y\nboss,Go;Rust,1\ncook,Java;SQL,2\n", Target::Number));
    assert_eq!(ask(&survey, "text/csv", "cook,Go;Rust"), Ok(vec![0., 1., 1., 0.]));
}

#[test]
fn texts_stay_texts_and_unknown_ones_are_counted() {
    let text = "region,code,price,y\nNA,038.1,$1.50,1\n,38.1,\"$1,147.25\",2\nEU,38.10,NA,3\n";
    let options = Options { categorical_columns: "CODE".into(), ..Options::default() };
    let table = stored(with(text, None, |it| Table::open(it, &options, Target::Number)));
    let names: Vec<String> = (0..table.features()).map(|at| table.feature_name(at)).collect();
    assert_eq!(
        names.join(" "),
        "price region= region=EU region=NA code=038.1 code=38.1 code=38.10"
    );
    let request = Request::new("text/csv", "", b"NA,38.10,$2\nAS,38.1,3\nAF,9,4\n");
    assert_eq!(table.dense(&request).expect("rows").row(0), [2., 0., 0., 1., 0., 0., 1.]);
    let unknown = request.answer("all", &[]).expect("an answer").remarks.unknown;
    assert_eq!(unknown, [("code".to_owned(), 1), ("region".to_owned(), 2)].into());
}

#[test]
fn a_model_of_an_earlier_release_keeps_its_reading() {
    let columns = [("region", "category"), ("", "left_out"), ("price", "number")];
    let columns = columns.map(|(name, kind)| serde_json::json!({ "name": name, "kind": kind }));
    let earlier = serde_json::json!({
        "target": "none", "columns": { "list": columns, "has_names": true }, "label": null, "had_labels": false,
        "numbers": 1, "means": [5.0], "categories": [["", "7", "M"]], "classes": [],
    });
    let earlier: Preparation = serde_json::from_value(earlier).expect("as it was stored");
    let found = ask(&earlier, "text/csv", "NA,#DIV/0!\n007,1\nm,2\n");
    assert_eq!(found, Ok(vec![5., 1., 0., 0., 1., 0., 1., 0., 2., 0., 0., 1.]));
    assert_says(ask(&earlier, "text/csv", "M,12 %"), "column `price` has amounts");
}

#[test]
fn folders_are_columns() {
    let folder = tempfile::tempdir().expect("a folder");
    for (town, rows) in [("Bern", "x,y\n1,2\n"), ("Rom", "Y;X\n4,5;3\n")] {
        let part = folder.path().join(format!("town={town}"));
        std::fs::create_dir(&part).expect("a folder");
        std::fs::write(part.join("a.csv"), rows).expect("written");
    }
    let channel = Channel::new("train", folder.path());
    let table = Table::open(&channel, &Options::default(), Target::Number).expect("a table");
    assert_eq!(
        (all(&table).values, all(&table).labels),
        (vec![1., 1., 0., 3., 0., 1.], vec![2., 4.5])
    );
}

#[test]
fn the_end_of_a_large_file_counts_as_its_beginning_does() {
    let (count, filler) = (4000, "a".repeat(250));
    let rows = format!("2,Bern,{filler},1\n").repeat(count);
    for (end, x, note) in [
        ("2.5,BERN,a,1\n", 2.5, "`BERN` is read as `Bern`"),
        ("2,BERN,a,1\n", 2., "`BERN` is read as `Bern`"),
        ("$3,Bern,a,1\n", 3., "amounts in $"),
        ("3,Bern,a,1\n8003,Total,,4001\n", 3., "totals"),
    ] {
        let options = Options { ignored_columns: "text".into(), ..Options::default() };
        let text = format!("x,town,text,y\n{rows}{end}");
        let table = with(text, None, |it| Table::open(it, &options, Target::Number)).expect(end);
        assert_eq!(all(&table).values[2 * count..], [x, 1.], "{end}");
        assert!(table.report().to_string().contains(note), "{}", table.report());
    }
}

#[test]
fn a_single_column_keeps_its_missing_values_in_place() {
    let single = open("heat\n\"\"\n5\n\nNA\n7\n\n\n", Target::None).expect("a table");
    assert_eq!(all(&single).values, [6., 5., 6., 6., 7.]);
    assert!(single.report().to_string().contains("read as a missing value: table line 4"));
    let ask = |body: &str| ask(single.preparation(), "text/csv", body);
    assert_eq!(ask("\"\"\n1\n\"\"\n\n"), Ok(vec![6., 1., 6.]));
    assert_eq!(ask("heat\n\n1\n"), Ok(vec![6., 1.]));
    let wide = open("5,1\n,\n7,2\n", Target::None).expect("a table").report().to_string();
    assert!(wide.contains("only empty cells are skipped: table line 2"), "{wide}");
}

#[test]
fn years_can_name_columns() {
    let table =
        open(format!("2024,2025\n{}", "9.5,-1\n".repeat(20)), Target::None).expect("a table");
    assert_eq!(table.rows(), 20);
    assert_eq!(ask(table.preparation(), "text/csv", "2025,2024\n1,2\n"), Ok(vec![2.0, 1.0]));
    let years = open("2024,2025\n".repeat(20), Target::None).expect("a table");
    assert_eq!(years.rows(), 20);
}

#[test]
fn all_rows_decide_what_a_column_holds() {
    let row = |at: u32| {
        let late = if at < 300 { "" } else { ["a", "b"][at as usize % 2] };
        format!("{},{late},name {at},{},{at}\n", at % 2, at % 3)
    };
    let text = format!("label,late,name,shop,id\n{}", (0..1200).map(row).collect::<String>());
    let options = Options { categorical_columns: "['shop']".into(), ..Options::default() };
    let table = with(text, None, |it| Table::open(it, &options, CLASSES)).expect("a table");
    let names: Vec<String> =
        (0..table.features()).map(|at| table.preparation().feature_name(at)).collect();
    assert_eq!(names, ["late=", "late=a", "late=b", "shop=0", "shop=1", "shop=2"]);
    assert_eq!(
        table.dense(&[1199, 0]).expect("rows").values,
        [0., 0., 1., 0., 0., 1., 1., 0., 0., 1., 0., 0.]
    );
    assert!(table.report().warnings[0].contains("`name` is left out"));
}

#[test]
fn a_label_is_no_feature_where_none_is_needed() {
    for (text, content_type, feature_dim, features) in [
        ("5,2,7\n", None, None, 3),
        ("5,2,7\n", Some("text/csv;label_size=0"), None, 3),
        ("5,2,7\n", Some("text/csv; label_size=1"), None, 2),
        ("5,2,7\n", Some("text/csv;label_size=2"), None, 1),
        ("5,2,7\n", Some("text/csv"), Some(3), 3),
        ("x,y,label\n5,2,7\n", None, None, 2),
    ] {
        let options = Options { feature_dim, ..Options::default() };
        let table =
            with(text, content_type, |it| Table::open(it, &options, Target::None)).expect(text);
        assert_eq!(
            (table.features(), table.has_labels()),
            (features, features < 3),
            "{content_type:?}"
        );
    }
    let fewer = Options { feature_dim: Some(2), ..Options::default() };
    let narrow = |kind| with("5,2,7\n", kind, |it| Table::open(it, &fewer, Target::None));
    for kind in [None, Some("text/csv;label_size=0")] {
        assert_says(narrow(kind), "has 3 features, but `feature_dim` is 2");
    }
    let (implied, stated) = (narrow(Some("text/csv")), narrow(Some("text/csv;label_size=1")));
    let (implied, stated) = (implied.expect("as SageMaker"), stated.expect("a table"));
    assert_eq!((all(&implied).values, stated.report().warnings.len()), (vec![2., 7.], 0));
    assert!(implied.report().warnings[0].starts_with("column 1 is not learned"));

    let train = open("5,2\n", Target::None).expect("a table");
    for text in ["1,6,3\n", "a,b,label\n6,3,1\n", "c,a,b,__index_level_0__\n1,6,3,9\n"] {
        let test = with(text, None, |it| Table::open_like(it, train.preparation())).expect(text);
        assert_eq!((all(&test).values, all(&test).labels), (vec![6., 3.], vec![1.]));
    }
    assert_says(ask(train.preparation(), "text/csv", "1,6,3"), "found 3 columns, expected 2");
}

#[test]
fn requests_are_prepared_as_the_training_data_were() {
    let stored = serde_json::json!(open(PEOPLE, CLASSES).expect("a table").preparation());
    let people: Preparation = serde_json::from_value(stored.clone()).expect("as it was stored");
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
        assert_eq!(ask(&people, content_type, body), Ok(vec![20., 65.875, 0., 1.]), "{body}");
    }
    let utf16: Vec<u8> = "20,Köln,".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (content_type, body) in [
        ("text/csv", &b"20,K\xf6ln,"[..]),
        ("text/csv", &utf16),
        ("text/csv; charset=macintosh", b"20,K\x9aln,"),
    ] {
        assert_eq!(ask(&people, content_type, body), Ok(vec![20., 65.875, 0., 1.]), "{body:?}");
    }
    assert_says(ask(&people, "", "1,Bern,2\nage,town,weight\n1,Bern,2"), "column `age`");
    assert_says(ask(&people, "", "Age,AGE,town,weight\n1,2,Bern,2"), "missing: `age`");
    assert_eq!(ask(&people, "text/csv", ",,\n\n1,Bern,2\n").map(|it| it.len()), Ok(8));
    assert_says(ask(&people, "", r#"{"age": 20, "town": "Bern"}"#), "missing: `weight`");
    assert_says(
        ask(&people, "text/csv", "1,Bern,2\nold,Bern,2"),
        "column `age`: it has `old` (request, line 2)",
    );
    assert_says(ask(&people, "text/csv", "age,town,weight\n"), "no rows");
    assert_says(ask(&people, "image/png", "1"), "expected one of text/csv");

    let plain = open("0,1,2,3\n1,4,5,6\n", CLASSES).expect("a table");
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
        assert_eq!(ask(plain.preparation(), content_type, body), Ok(vec![0., 2.5, 0.]), "{body}");
    }
    assert_says(ask(plain.preparation(), "", "[[1, 2]]"), "2 values, expected 3");
    assert_says(ask(plain.preparation(), "text/csv", "1,2,3,"), "end with a separator");

    let mut damaged = stored;
    damaged["numbers"] = 1.into();
    assert!(serde_json::from_value::<Preparation>(damaged).is_err());
}
