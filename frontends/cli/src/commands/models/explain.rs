//! Explains a response that contains only numbers. The explanation comes from the model's *layout*,
//! the description of its inputs and outputs that the server provides.

use std::time::Duration;

use reqwest::{Method, RequestBuilder};
use serde_json::Value;

use crate::output;

/// The timeout is short, because the response has already been printed and the note is optional.
const LAYOUT_TIMEOUT: Duration = Duration::from_secs(3);

/// Prints a note if the response contains only numbers. `request` is a copy of the request that
/// produced it.
pub(super) async fn explain_numeric_response(response: &str, request: RequestBuilder) {
    let is_number = |cell: &str| cell.trim().parse::<f64>().is_ok();
    let Some(first_line) = response.lines().next() else { return };
    if response.lines().flat_map(|line| line.split(',')).all(is_number) {
        let layout = fetch_layout(request).await.unwrap_or_default();
        let explanation = describe_numbers(&layout["answers"], first_line.split(',').count());
        eprintln!("note: {}", output::sanitize(&explanation));
    }
}

/// Fetches the model's layout from the same server, with the same credentials.
async fn fetch_layout(request: RequestBuilder) -> Option<Value> {
    let (client, request) = request.timeout(LAYOUT_TIMEOUT).build_split();
    let mut request = request.ok()?;
    *request.url_mut() = request.url().join("layout").ok()?;
    *request.method_mut() = Method::GET;
    *request.body_mut() = None;

    let response = client.execute(request).await.ok()?.error_for_status().ok()?;
    serde_json::from_slice(&response.bytes().await.ok()?).ok()
}

/// Describes what the numbers in each line of the response mean.
fn describe_numbers(output_layout: &Value, numbers_per_line: usize) -> String {
    let quote_class = |class: &Value| {
        format!("`{}`", class.as_str().map_or_else(|| class.to_string(), str::to_owned))
    };
    let classes =
        Vec::from_iter(output_layout["classes"].as_array().into_iter().flatten().map(quote_class));
    let has_scores = !output_layout["score"].is_null();
    let class_list = output::truncate(&classes.join(", "), 200);

    match (output_layout["kind"].as_str(), &classes[..]) {
        (Some("regression"), _) => "each number is a predicted value".to_owned(),
        (Some("classification"), [negative, positive]) if has_scores && numbers_per_line == 1 => format!(
            "each number is the score of one row for the class {positive} rather than {negative}, usually its probability"
        ),
        (Some("classification"), _) if has_scores && numbers_per_line == classes.len() => {
            format!("each line has the scores of one row for the classes {class_list}, usually their probabilities")
        }
        (Some("classification"), _) if !has_scores => format!("each number is a predicted class, one of {class_list}"),
        _ => "these are the model's predictions; it does not say whether they are probabilities, classes or amounts".to_owned(),
    }
}
