//! The stylesheets and scripts that are embedded in the binary.

use std::sync::LazyLock;

use axum::extract::Path;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};

macro_rules! assets {
    ($($path:literal),* $(,)?) => { &[$(($path, include_str!(concat!("../assets/", $path)))),*] };
}

const ASSETS: &[(&str, &str)] = assets![
    "charts.css",
    "charts.js",
    "chat.css",
    "chat.js",
    "console.css",
    "console.js",
    "data.css",
    "data.js",
    "flow.css",
    "flow.js",
    "graph.css",
    "icon.svg",
    "log.js",
    "monitor.css",
    "pictures.css",
    "plot.js",
    "run.css",
    "runs.css",
    "runs.js",
    "theme.js",
    "try.js",
    "tuning.css",
    "vendor/uPlot.iife.min.js",
    "vendor/uPlot.min.css",
];

/// A hash of all assets, added to their URLs so that browsers can cache them indefinitely.
static VERSION: LazyLock<String> = LazyLock::new(|| {
    let mut hasher = blake3::Hasher::new();
    for (_, content) in ASSETS {
        hasher.update(content.as_bytes());
    }
    hasher.finalize().to_hex()[..12].to_owned()
});

/// Returns the URL of the asset with this file name.
pub(crate) fn asset_url(name: &str) -> String {
    format!("/assets/{name}?{}", *VERSION)
}

/// Returns the content of the asset with this file name.
pub(crate) fn asset_content(name: &str) -> Option<&'static str> {
    ASSETS
        .iter()
        .find(|(path, _)| path.rsplit('/').next() == Some(name))
        .map(|(_, content)| *content)
}

pub(crate) async fn serve(Path(name): Path<String>) -> Response {
    let Some(content) = asset_content(&name) else {
        return StatusCode::NOT_FOUND.into_response();
    };

    let content_type = match name.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };

    (
        [
            (header::CONTENT_TYPE, content_type),
            (header::CACHE_CONTROL, "max-age=31536000, immutable"),
        ],
        content,
    )
        .into_response()
}
