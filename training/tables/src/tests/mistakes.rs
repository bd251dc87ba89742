//! Data that cannot be used get a message that names the cause.

use super::formats::recordio;
use super::*;

#[test]
fn mistakes_are_named() {
    for (text, target, message) in [
        ("", CLASSES, "holds no rows"),
        ("a,b\n1,2\n", CLASSES, "set the hyperparameter `label` to one of `a`, `b`"),
        ("a,a,label\n1,2,3\n", CLASSES, "two columns named `a`"),
        ("a,b,label\n1,2,3,4\n1,2,3,4\n", CLASSES, "line 2: 4 cells, expected 3"),
        ("1\n0\n", CLASSES, "no column of numbers or categories besides the label"),
        (
            "0,5\n1,6\n7,6\n0,1\n",
            Target::Classes(Some(2)),
            "label `7` (table line 3) is outside the 2",
        ),
        (
            "a,5\nb,6\n",
            Target::Classes(Some(3)),
            "2 different labels (`a`, `b`), but the job expects 3",
        ),
        ("x,label\n1,cat\n", Target::Number, "line 2: the label `cat` is not a number"),
        ("0,5\n\n,6\n", CLASSES, "line 3: the label is missing"),
        ("0,5\n1,6\n1,2,3\n", CLASSES, "line 3: 3 cells, expected 2"),
        ("0,5\n1,inf\n0,6\n", CLASSES, "line 2: column `_c1` has `inf`"),
        ("0,5\n1,1e39\n", CLASSES, "too large for a 32-bit number"),
        (
            "0,5\n1,6\n0,six\n",
            CLASSES,
            "has `six`, expected a whole number (a column of text belongs in",
        ),
        ("0;1,234\n1;5\n", CLASSES, "`1,234` (table, line 1) can be read in two ways"),
        ("0,$5\n1,€6\n", CLASSES, "write all in one unit"),
        ("0,5\n1,\"6\n0,7\n", CLASSES, "line 2: a quote is not closed"),
        ("1 3:1 3:2\n", CLASSES, "feature 3 occurs twice"),
        ("1 4000000000:1\n", CLASSES, "has feature 4000000000, expected 0 to 99999999"),
        (
            r#"{"features": {"keys": [1], "values": [1], "shape": [1000000, 1000000]}}"#,
            Target::None,
            "expected 1 to",
        ),
        ("[1, 2]\n[1, 2, 3]\n", Target::None, "line 2: has 3 features, expected 2"),
        ("\0\u{1}\u{2}\u{3}\0\0", Target::None, "is not text"),
    ] {
        assert_says(open(text, target), message);
    }
}

#[test]
fn the_job_must_fit_the_data() {
    let wide = Options { feature_dim: Some(5), ..Options::default() };
    let open =
        |file: &[u8], options: &Options| with(file, None, |it| Table::open(it, options, CLASSES));
    for file in [b"0,1,2\n1,3,4\n".to_vec(), recordio(&[(0, vec![1., 2.])])] {
        let message = open(&file, &wide).expect_err("two features");
        assert!(
            message.contains("has 2 features") && message.contains("`feature_dim` is 5"),
            "{message}"
        );
    }
    assert_eq!(open(b"1 2:1\n", &wide).expect("sparse").features(), 5);
    assert_says(open(b"1 5:1\n", &wide), "has feature 5, expected 0 to 4");
    let named = Options { label: Some("colour".into()), ..Options::default() };
    assert_says(
        open(PEOPLE.as_bytes(), &named),
        "`label` names the column `colour`, but the columns are `age`",
    );

    let train = open(PEOPLE.as_bytes(), &Options::default()).expect("a table");
    let like = |text: &str| with(text, None, |it| Table::open_like(it, train.preparation()));
    assert_says(like("1,Bern,2,maybe\n"), "`maybe` (table line 1) is not among the classes");
    assert_says(like("age,town,label\n1,Bern,no\n"), "missing: `weight`");
    assert_says(like("1,Bern,2\n"), "found 3 columns, expected 4");
}

#[test]
fn a_cut_recordio_file_is_refused() {
    let file = recordio(&vec![(1, vec![0.5; 5]); 40]);
    let size = file.len() / 40;
    for length in
        (5..file.len()).step_by(37).filter(|length| (1..size - 3).contains(&(length % size)))
    {
        assert_says(
            open(&file[..length], CLASSES),
            &format!("record {}: is cut off", length / size + 1),
        );
    }
    assert_says(open([&file[..4], &[255; 8]].concat(), CLASSES), "declares 4294967295 bytes");
}

#[test]
fn a_few_unusable_rows_are_left_out_and_listed() {
    let table =
        open(format!("{0}1,x,2\n{0}", "1,\"2\",3\n0,4,5\n".repeat(100)), CLASSES).expect("a table");
    assert_eq!(table.rows(), 400);
    assert!(table.report().left_out[0].names[0].starts_with("table line 201: column `_c1`"));
}
