//! Tests that unusable data produces an error that names the cause.

use super::formats::encode_recordio;
use super::*;

#[test]
fn invalid_data_gives_specific_errors() {
    for (text, target, message) in [
        ("", CLASSES, "holds no rows"),
        ("a,b\n1,2\n", CLASSES, "set the hyperparameter `label` to one of `a`, `b`"),
        ("a,a,label\n1,2,3\n", CLASSES, "two columns named `a`"),
        ("a,b,label\n1,2,3,4\n1,2,3,4\n", CLASSES, "line 2: 4 cells, expected 3"),
        ("1\n0\n", CLASSES, "no column of numbers or categories besides the label"),
        (
            "0,5\n1,6\n7,6\n0,1\n",
            TargetKind::Classes(Some(2)),
            "label `7` (table line 3) is outside the 2",
        ),
        (
            "a,5\nb,6\n",
            TargetKind::Classes(Some(3)),
            "2 different labels (`a`, `b`), but the job expects 3",
        ),
        ("x,label\n1,cat\n", TargetKind::Number, "line 2: the label `cat` is not a number"),
        ("cat,Bern\ndog,Bonn\nowl,Rome\n", CLASSES, "a record, add `; header=absent`"),
        ("cat,Bern\ndog,Bonn\nowl,Rome\n", TargetKind::None, "add `; header=present` or"),
        ("0,5\n\n,6\n", CLASSES, "line 3: the label is missing"),
        ("0,5\n1,6\n1,2,3\n", CLASSES, "line 3: 3 cells, expected 2 (a value that contains"),
        ("0,5\n1,inf\n0,6\n", CLASSES, "line 2: column `_c1` has `inf`"),
        ("0,5\n1,1e39\n", CLASSES, "too large for a 32-bit number"),
        (
            "0,5\n1,6\n0,six\n",
            CLASSES,
            "has `six`, expected a whole number (a text column belongs in",
        ),
        ("0;1,234\n1;5\n", CLASSES, "`1,234` (table, line 1) can be read in two ways"),
        ("0,$5\n1,€6\n", CLASSES, "use the same unit for all values"),
        ("0,5\n1,\"6\n0,7\n", CLASSES, "line 2: a quote is not closed"),
        ("1 3:1 3:2\n", CLASSES, "feature 3 occurs twice"),
        ("1 4000000000:1\n", CLASSES, "has feature 4000000000, expected 0 to 99999999"),
        (
            r#"{"features": {"keys": [1], "values": [1], "shape": [1000000, 1000000]}}"#,
            TargetKind::None,
            "expected 1 to",
        ),
        ("[1, 2]\n[1, 2, 3]\n", TargetKind::None, "line 2: has 3 features, expected 2"),
        ("\0\u{1}\u{2}\u{3}\0\0", TargetKind::None, "is not text"),
    ] {
        assert_error_contains(open_table(text, target), message);
    }
}

#[test]
fn job_options_must_match_the_data() {
    let five_features = TableOptions { feature_dim: Some(5), ..TableOptions::default() };
    let open = |file: &[u8], options: &TableOptions| {
        with_channel(file, None, |it| Table::open(it, options, CLASSES))
    };

    for file in [b"0,1,2\n1,3,4\n".to_vec(), encode_recordio(&[(0, vec![1., 2.])])] {
        let message = open(&file, &five_features).expect_err("two features");
        assert!(
            message.contains("has 2 features") && message.contains("`feature_dim` is 5"),
            "{message}"
        );
    }

    assert_eq!(open(b"1 2:1\n", &five_features).expect("sparse").features(), 5);
    assert_error_contains(open(b"1 5:1\n", &five_features), "has feature 5, expected 0 to 4");

    let unknown_label = TableOptions { label: Some("colour".into()), ..TableOptions::default() };
    assert_error_contains(
        open(PEOPLE.as_bytes(), &unknown_label),
        "`label` refers to the column `colour`, but the columns are `age`",
    );

    let train = open(PEOPLE.as_bytes(), &TableOptions::default()).expect("a table");
    let read_held_out =
        |text: &str| with_channel(text, None, |it| Table::open_held_out(it, train.preprocessor()));
    assert_error_contains(
        read_held_out("1,Bern,2,maybe\n"),
        "`maybe` (table line 1) is not among the classes",
    );
    assert_error_contains(read_held_out("age,town,label\n1,Bern,no\n"), "missing: `weight`");
    assert_error_contains(read_held_out("1,Bern,2\n"), "found 3 columns, expected 4");
}

#[test]
fn truncated_recordio_file_is_rejected() {
    let file = encode_recordio(&vec![(1, vec![0.5; 5]); 40]);
    let record_size = file.len() / 40;
    for length in (5..file.len())
        .step_by(37)
        .filter(|length| (1..record_size - 3).contains(&(length % record_size)))
    {
        assert_error_contains(
            open_table(&file[..length], CLASSES),
            &format!("record {}: is cut off", length / record_size + 1),
        );
    }

    assert_error_contains(
        open_table([&file[..4], &[255; 8]].concat(), CLASSES),
        "declares 4294967295 bytes",
    );
}

#[test]
fn a_few_invalid_rows_are_skipped_and_reported() {
    let table = open_table(format!("{0}1,x,2\n{0}", "1,\"2\",3\n0,4,5\n".repeat(100)), CLASSES)
        .expect("a table");
    assert_eq!(table.rows(), 400);
    assert!(table.report().left_out[0].names[0].starts_with("table line 201: column `_c1`"));
}
