use serde_json::json;

use super::*;

fn drawn(mut picture: Value) -> String {
    picture["title"] = "<script>".into();
    let page = draw_all(vec![picture], "/pictures/job/a").into_string();
    assert!(!page.contains("<script>") && !page.contains("cannot be drawn"), "{page}");
    page
}

#[test]
fn captions_sum_up_the_data() {
    for (picture, expected) in [
        (
            json!({"type": "confusion", "labels": ["a", "b"], "counts": [[3, 1], [0, 4]]}),
            "87.5 % of 8 samples",
        ),
        (
            json!({"type": "residuals", "points": [[1, 4], [2, -1], [null, 0]]}),
            "2 rows, with a root mean square error of 3.0000",
        ),
        (
            json!({"type": "clusters", "points": [[0, 0], [1, 1]], "groups": [7, 2]}),
            "2 points in 2 groups",
        ),
        (
            json!({"type": "roc", "curves": [{"label": "yes", "area": 0.75, "points": [[0, 0], [0, 0.5], [1, 1]]}]}),
            "yes: AUC 0.7500",
        ),
        (json!({"type": "bars", "bars": [["a", -1], ["b", 3]]}), r#"x="25.0%" width="75.0%""#),
        (
            json!({"type": "forecast", "values": [9, 1, null, 5], "start": 1, "quantiles": [[0.5, [2, 7, 2, 8]]]}),
            "4 steps, with a mean absolute error of 2.0000",
        ),
        (
            json!({"type": "anomalies", "points": [[0, 1, 1], [5, 1, 3]], "feature": "f", "threshold": 2}),
            "1 of 2 rows",
        ),
        (
            json!({"type": "boxes", "jpeg": "", "size": [200, 100], "boxes": [{"label": "a", "corners": [0.5, 0, 1, 0.5]}]}),
            r#"x="150" y="0" width="150" height="75""#,
        ),
    ] {
        let page = drawn(picture);
        assert!(page.contains(expected), "{expected}: {page}");
    }
}

#[test]
fn any_sizes_numbers_and_texts_give_a_bounded_page() {
    let numbers = [json!(0), json!(null), json!(3e38), json!(-3e38), json!(1e-44), json!(1e300)];
    let text = format!("\"><script>{}", "é".repeat(300));
    for (seed, length) in [0, 1, 2, 7, 3000].into_iter().enumerate() {
        let number = |at: usize| &numbers[(at * 7 / 3 + seed) % numbers.len()];
        let list = |each: &dyn Fn(usize) -> Value| Value::from_iter((0..length).map(each));
        let (points, texts) =
            (list(&|at| json!([number(at), number(at + 1)])), list(&|_| json!(text)));
        let levels = list(&|at| json!([number(at), [number(at), 1, number(at + 2)]]));
        for picture in [
            json!({"type": "confusion", "labels": texts, "counts": list(&|at| json!(vec![u64::MAX; at % 5]))}),
            json!({"type": "residuals", "points": points}),
            json!({"type": "roc", "curves": list(&|at| json!({"label": text, "area": 1e300, "points": [[at, 0], [1, -3e38], [1, 1]]}))}),
            json!({"type": "clusters", "points": points, "groups": [u32::MAX], "names": texts, "centres": points}),
            json!({"type": "bars", "bars": list(&|at| json!([text, number(at)]))}),
            json!({"type": "forecast", "values": list(&|at| json!(number(at))), "start": usize::MAX / (seed + 1), "quantiles": levels}),
            json!({"type": "anomalies", "points": list(&|at| json!([u64::MAX - at as u64, number(at), number(at + 3)])), "feature": text, "threshold": number(0)}),
            json!({"type": "boxes", "jpeg": text, "size": [u32::MAX * (seed as u32 % 2), 0], "boxes": list(&|at| json!({"label": text, "score": number(at), "corners": [1e300, -1, 0, 1e-9]}))}),
        ] {
            let page = drawn(picture);
            assert!(page.len() < 300_000, "{} bytes: {page:.300}", page.len());
            for mistake in ["\"NaN", " NaN", "\"inf", "Minf", "Linf"] {
                assert!(!page.contains(mistake), "{mistake}: {page:.2000}");
            }
        }
    }
}

#[test]
fn a_bad_picture_hides_no_other() {
    let good = json!({"title": "Good", "type": "bars", "bars": []});
    let page =
        draw_all(vec![json!({"title": "", "type": "pie"}), json!(null), good], "").into_string();
    assert!(page.contains("Picture 1 cannot be drawn: unknown variant `pie`"), "{page}");
    assert!(page.contains("Picture 2 cannot be drawn") && page.contains("<h3>Good</h3>"), "{page}");
}
