//! Says what the bare numbers of an answer are, from the model's layout.

use std::time::Duration;

use reqwest::{Method, RequestBuilder};
use serde_json::Value;

use crate::output;

/// The answer is printed already, so the note is not worth a long wait.
const LAYOUT_TIMEOUT: Duration = Duration::from_secs(3);

/// Prints a note if the answer has nothing but numbers. `request`: a copy of the one that got this answer.
pub(super) async fn tell(answer: &str, request: RequestBuilder) {
    let is_number = |cell: &str| cell.trim().parse::<f64>().is_ok();
    let Some(first) = answer.lines().next() else { return };
    if answer.lines().flat_map(|line| line.split(',')).all(is_number) {
        let layout = layout(request).await.unwrap_or_default();
        let text = meaning(&layout["answers"], first.split(',').count());
        eprintln!("note: {}", output::cell(&text));
    }
}

/// Asks the same server, with the same credentials.
async fn layout(request: RequestBuilder) -> Option<Value> {
    let (client, request) = request.timeout(LAYOUT_TIMEOUT).build_split();
    let mut request = request.ok()?;
    *request.url_mut() = request.url().join("layout").ok()?;
    *request.method_mut() = Method::GET;
    *request.body_mut() = None;
    let answer = client.execute(request).await.ok()?.error_for_status().ok()?;
    serde_json::from_slice(&answer.bytes().await.ok()?).ok()
}

/// `width`: how many numbers a line has.
fn meaning(answers: &Value, width: usize) -> String {
    let name = |class: &Value| {
        format!("`{}`", class.as_str().map_or_else(|| class.to_string(), str::to_owned))
    };
    let classes = Vec::from_iter(answers["classes"].as_array().into_iter().flatten().map(name));
    let (has_scores, all) = (!answers["score"].is_null(), output::clip(&classes.join(", "), 200));
    match (answers["kind"].as_str(), &classes[..]) {
        (Some("regression"), _) => "each number is a predicted value".to_owned(),
        (Some("classification"), [other, positive]) if has_scores && width == 1 => format!(
            "each number is the score of one row for the class {positive} rather than {other}, usually its probability"
        ),
        (Some("classification"), _) if has_scores && width == classes.len() => {
            format!("each line has the scores of one row for the classes {all}, usually their probabilities")
        }
        (Some("classification"), _) if !has_scores => format!("each number is a predicted class, one of {all}"),
        _ => "these are the model's predictions; it does not say whether they are probabilities, classes or amounts".to_owned(),
    }
}
