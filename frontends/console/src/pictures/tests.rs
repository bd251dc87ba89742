use serde_json::json;

use super::*;

fn render_plot(mut plot: Value) -> String {
    plot["title"] = "<script>".into();
    let page = draw_all(vec![plot], "/pictures/job/a").into_string();
    assert!(!page.contains("<script>") && !page.contains("cannot be drawn"), "{page}");
    page
}

#[test]
fn captions_summarize_the_data() {
    for (plot, expected) in [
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
        let page = render_plot(plot);
        assert!(page.contains(expected), "{expected}: {page}");
    }
}

#[test]
fn extreme_inputs_produce_a_bounded_page() {
    let numbers = [json!(0), json!(null), json!(3e38), json!(-3e38), json!(1e-44), json!(1e300)];
    let text = format!("\"><script>{}", "é".repeat(300));

    for (seed, length) in [0, 1, 2, 7, 3000].into_iter().enumerate() {
        let number = |index: usize| &numbers[(index * 7 / 3 + seed) % numbers.len()];
        let list =
            |make_item: &dyn Fn(usize) -> Value| Value::from_iter((0..length).map(make_item));
        let points = list(&|index| json!([number(index), number(index + 1)]));
        let labels = list(&|_| json!(text));
        let quantiles =
            list(&|index| json!([number(index), [number(index), 1, number(index + 2)]]));

        for plot in [
            json!({"type": "confusion", "labels": labels, "counts": list(&|index| json!(vec![u64::MAX; index % 5]))}),
            json!({"type": "residuals", "points": points}),
            json!({"type": "roc", "curves": list(&|index| json!({"label": text, "area": 1e300, "points": [[index, 0], [1, -3e38], [1, 1]]}))}),
            json!({"type": "clusters", "points": points, "groups": [u32::MAX], "names": labels, "centres": points}),
            json!({"type": "bars", "bars": list(&|index| json!([text, number(index)]))}),
            json!({"type": "forecast", "values": list(&|index| json!(number(index))), "start": usize::MAX / (seed + 1), "quantiles": quantiles}),
            json!({"type": "anomalies", "points": list(&|index| json!([u64::MAX - index as u64, number(index), number(index + 3)])), "feature": text, "threshold": number(0)}),
            json!({"type": "boxes", "jpeg": text, "size": [u32::MAX * (seed as u32 % 2), 0], "boxes": list(&|index| json!({"label": text, "score": number(index), "corners": [1e300, -1, 0, 1e-9]}))}),
        ] {
            let page = render_plot(plot);
            assert!(page.len() < 300_000, "{} bytes: {page:.300}", page.len());
            for non_finite_marker in ["\"NaN", " NaN", "\"inf", "Minf", "Linf"] {
                assert!(!page.contains(non_finite_marker), "{non_finite_marker}: {page:.2000}");
            }
        }
    }
}

#[test]
fn invalid_plot_does_not_hide_other_plots() {
    let valid_plot = json!({"title": "Good", "type": "bars", "bars": []});
    let page = draw_all(vec![json!({"title": "", "type": "pie"}), json!(null), valid_plot], "")
        .into_string();
    assert!(page.contains("Visualization 1 cannot be drawn: unknown variant `pie`"), "{page}");
    assert!(
        page.contains("Visualization 2 cannot be drawn") && page.contains("<h3>Good</h3>"),
        "{page}"
    );
}
