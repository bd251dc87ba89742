//! Renders the result plots ("pictures") that an algorithm stores with its model. User code can
//! write them, so no size, number or string is trusted.

mod boxes;
mod plots;
mod tables;

use api::chart::{Figure, ModelChart};
use api::display::truncate;
use api::records::{KIND_MODEL, KIND_WORKLOAD};
use axum::extract::Path;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use coordinator_core::kinds::{RecordOf, model};
use maud::{Html, html};
use serde::Deserialize;
use serde_json::Value;
use store::{FileTree, Store, keys};

use crate::actions;
use crate::context::RequestContext;
use crate::page::{PageError, Result};
use crate::parts::{self, encode_segment};

/// The file that holds the plots of a model produced by user code.
const PLOTS_FILE: &str = "pictures.json";
const MAX_FILE_BYTES: u64 = 32 << 20;
const MAX_PLOTS: usize = 24;
/// The assets needed in addition to `charts.css`. A live page refreshes only its content, so it
/// must load these before any plots appear.
pub(crate) const ASSETS: [&str; 2] = ["tuning.css", "pictures.css"];

/// Renders a model's plots. `kind` and `id` identify the page's record. `model_key` is the model's
/// folder in the store.
pub(crate) async fn render_section(
    context: &RequestContext,
    kind: &str,
    id: &str,
    model_key: &str,
) -> Html {
    let plot_values = match read_plots(&context.options.store, model_key).await {
        Ok(plot_values) if plot_values.is_empty() => return html! {},
        Ok(plot_values) => plot_values,
        Err(error) => return render_read_error(&error.message),
    };
    draw_all(plot_values, &format!("/pictures/{}/{}", encode_segment(kind), encode_segment(id)))
}

/// Serves the JPEG image embedded in a plot.
pub(crate) async fn serve_image(
    context: RequestContext,
    Path((kind, id, number)): Path<(String, String, usize)>,
) -> Result<Response> {
    let model_key = if kind == KIND_MODEL {
        let entry = actions::find_record(&context, &kind, &id).await?;
        model::to_flat_record(&entry.record::<RecordOf<model::Model>>()?).fact.key
    } else {
        let workload = context.client.workload(KIND_WORKLOAD, &format!("@{id}")).await?;
        workload.status.model.map(|model| model.key).unwrap_or_default()
    };

    let plot_values = read_plots(&context.options.store, &model_key).await?;
    let encoded_jpeg = plot_values.get(number).and_then(|plot| plot["jpeg"].as_str());
    let jpeg = encoded_jpeg
        .and_then(|encoded_jpeg| base64::prelude::BASE64_STANDARD.decode(encoded_jpeg).ok());
    let jpeg =
        jpeg.ok_or_else(|| PageError::not_found(format!("visualization {number} has no image")))?;
    Ok(([(header::CONTENT_TYPE, "image/jpeg")], jpeg).into_response())
}

async fn read_plots(store: &Store, model_key: &str) -> Result<Vec<Value>> {
    #[derive(Deserialize)]
    struct ModelDescriptor {
        #[serde(default)]
        pictures: Vec<Value>,
    }

    if model_key.is_empty() {
        return Ok(Vec::new());
    }

    let result = match store
        .get_bounded(&format!("{model_key}/{}", keys::MODEL_DESCRIPTOR), MAX_FILE_BYTES)
        .await
    {
        Err(error) if error.is_not_found() => {
            let tree = FileTree::load_model(store, model_key).await?;
            let Some((_, file)) = tree.files().find(|(path, _)| *path == PLOTS_FILE) else {
                return Ok(Vec::new());
            };
            serde_json::from_slice(&store.get_bounded(&file.key, MAX_FILE_BYTES).await?)
        }
        json => {
            serde_json::from_slice(&json?).map(|descriptor: ModelDescriptor| descriptor.pictures)
        }
    };
    result.map_err(|error| {
        PageError::invalid(format!("expected a list of visualizations in JSON: {error}"))
    })
}

fn render_read_error(reason: &str) -> Html {
    html! { p.notice.warning { "The model's visualizations cannot be read: " (truncate(reason, 300)) } }
}

/// Draws the plots. Their images are served at `path`, followed by the plot's index.
pub(crate) fn draw_all(plot_values: Vec<Value>, path: &str) -> Html {
    let count = plot_values.len();
    html! {
        section #pictures {
            h2 { "Result" }
            .pictures {
                @for (number, plot) in plot_values.into_iter().take(MAX_PLOTS).enumerate() {
                    @match parse_plot(plot) {
                        Ok(plot) => (draw_plot(&plot, &format!("{path}/{number}"))),
                        Err(error) => p.notice.warning { "Visualization " (number + 1) " cannot be drawn: " (truncate(&error.to_string(), 200)) },
                    }
                }
            }
            (truncation_note(MAX_PLOTS, count, "pictures"))
        }
    }
}

/// Parses a plot. JSON encodes non-finite numbers as `null`. Each is replaced with `f64::MAX`,
/// which overflows to infinity as an `f32` and is therefore not drawn.
fn parse_plot(mut plot: Value) -> serde_json::Result<ModelChart> {
    fn replace_nulls(value: &mut Value) {
        match value {
            Value::Null => *value = f64::MAX.into(),
            Value::Array(values) => values.iter_mut().for_each(replace_nulls),
            _ => {}
        }
    }

    plot.as_object_mut().into_iter().flat_map(|fields| fields.values_mut()).for_each(replace_nulls);
    serde_json::from_value(plot)
}

fn draw_plot(ModelChart { title, figure }: &ModelChart, image_url: &str) -> Html {
    let title = truncate(title, 200);
    let content = match figure {
        Figure::Confusion { labels, counts } => {
            tables::draw_confusion_matrix(&title, labels, counts)
        }
        Figure::Bars { bars } => tables::bars(&title, bars),
        Figure::Roc { curves } => plots::draw_roc(curves),
        Figure::Residuals { points } => plots::draw_residuals(points),
        Figure::Clusters { points, groups, names, centres } => {
            plots::draw_clusters(points, groups, names, centres)
        }
        Figure::Forecast { values, start, quantiles } => {
            plots::draw_forecast(values, *start, quantiles)
        }
        Figure::Anomalies { points, feature, threshold } => {
            plots::draw_anomalies(points, feature, *threshold)
        }
        Figure::Boxes { size, boxes, .. } => boxes::draw(image_url, *size, boxes),
    };

    let is_wide = matches!(figure, Figure::Confusion { labels, .. } if labels.len() > 12);
    let is_small = matches!(figure, Figure::Boxes { .. });
    html! { figure.card.picture.wide[is_wide].small[is_small] { h3 { (title) } (content) } }
}

/// Renders a note if only the first `shown_count` items are shown.
fn truncation_note(shown_count: usize, total: usize, noun: &str) -> Html {
    html! { @if total > shown_count { p.muted { "These are the first " (shown_count) " of " (total) " " (noun) "." } } }
}

/// Renders a legend from pairs of swatch CSS classes and labels.
fn render_legend<'a>(entries: impl IntoIterator<Item = (String, &'a str)>) -> Html {
    html! {
        ul.key { @for (classes, name) in entries { li { span class={ "swatch " (classes) } {} (parts::render_truncated(name, 40)) } } }
    }
}

/// Returns the CSS classes for one of the 50 chart colours.
fn colour_classes(number: usize) -> String {
    format!("c{} shade{}", number % 10, number / 10 % 5)
}

#[cfg(test)]
mod tests;
