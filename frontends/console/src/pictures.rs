//! The pictures that an algorithm has stored with its model. Any program can write them, so no size, number or text is trusted.

mod boxes;
mod plots;
mod tables;

use api::picture::{Figure, Picture};
use api::records::{KIND_MODEL, KIND_WORKLOAD};
use api::shown::clip;
use axum::extract::Path;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use coordinator_core::kinds::{RecordOf, model};
use maud::{Markup, html};
use serde::Deserialize;
use serde_json::Value;
use store::{Store, Tree, keys};

use crate::actions;
use crate::page::{Problem, Result};
use crate::parts::{self, segment};
use crate::visit::Visit;

/// The pictures of a program's model.
const FILE: &str = "pictures.json";
const BYTES_MAX: u64 = 32 << 20;
const PICTURES_MAX: usize = 24;
/// What a page needs besides `charts.css`. A live page needs them before it has pictures.
pub(crate) const ASSETS: [&str; 2] = ["tuning.css", "pictures.css"];

/// `kind` and `id` are the page's record; `model` is the folder of its model in the store.
pub(crate) async fn section(visit: &Visit, (kind, id): (&str, &str), model: &str) -> Markup {
    let listed = match read(&visit.options.store, model).await {
        Ok(listed) if listed.is_empty() => return html! {},
        Ok(listed) => listed,
        Err(problem) => return unreadable(&problem.message),
    };
    draw_all(listed, &format!("/pictures/{}/{}", segment(kind), segment(id)))
}

/// The JPEG file of a picture.
pub(crate) async fn image(
    visit: Visit,
    Path((kind, id, number)): Path<(String, String, usize)>,
) -> Result<Response> {
    let model = if kind == KIND_MODEL {
        let entry = actions::find(&visit, &kind, &id).await?;
        model::flat(&entry.record::<RecordOf<model::Model>>()?).fact.key
    } else {
        let found = visit.client.workload(KIND_WORKLOAD, &format!("@{id}")).await?;
        found.status.model.map(|model| model.key).unwrap_or_default()
    };
    let listed = read(&visit.options.store, &model).await?;
    let text = listed.get(number).and_then(|picture| picture["jpeg"].as_str());
    let jpeg = text.and_then(|text| base64::prelude::BASE64_STANDARD.decode(text).ok());
    let jpeg = jpeg.ok_or_else(|| Problem::missing(format!("picture {number} has no image")))?;
    Ok(([(header::CONTENT_TYPE, "image/jpeg")], jpeg).into_response())
}

async fn read(store: &Store, model: &str) -> Result<Vec<Value>> {
    #[derive(Deserialize)]
    struct Descriptor {
        #[serde(default)]
        pictures: Vec<Value>,
    }
    if model.is_empty() {
        return Ok(Vec::new());
    }
    let parsed =
        match store.get_bounded(&format!("{model}/{}", keys::MODEL_DESCRIPTOR), BYTES_MAX).await {
            Err(error) if error.is_not_found() => {
                let tree = Tree::of_model(store, model).await?;
                let Some((_, file)) = tree.files().find(|(path, _)| *path == FILE) else {
                    return Ok(Vec::new());
                };
                serde_json::from_slice(&store.get_bounded(&file.key, BYTES_MAX).await?)
            }
            json => serde_json::from_slice(&json?).map(|found: Descriptor| found.pictures),
        };
    parsed.map_err(|error| Problem::invalid(format!("expected a list of them in JSON: {error}")))
}

fn unreadable(why: &str) -> Markup {
    html! { p.notice.warning { "The model's pictures cannot be read: " (clip(why, 300)) } }
}

/// `path`: where their images are, by number.
pub(crate) fn draw_all(listed: Vec<Value>, path: &str) -> Markup {
    let count = listed.len();
    html! {
        section #pictures {
            h2 { "Result" }
            .pictures {
                @for (number, picture) in listed.into_iter().take(PICTURES_MAX).enumerate() {
                    @match parse(picture) {
                        Ok(picture) => (draw(&picture, &format!("{path}/{number}"))),
                        Err(error) => p.notice.warning { "Picture " (number + 1) " cannot be drawn: " (clip(&error.to_string(), 200)) },
                    }
                }
            }
            (cut(PICTURES_MAX, count, "pictures"))
        }
    }
}

/// JSON has `null` for a number that is not finite. It becomes an infinite `f32`, which no picture shows.
fn parse(mut picture: Value) -> serde_json::Result<Picture> {
    fn mend(value: &mut Value) {
        match value {
            Value::Null => *value = f64::MAX.into(),
            Value::Array(values) => values.iter_mut().for_each(mend),
            _ => {}
        }
    }
    picture.as_object_mut().into_iter().flat_map(|fields| fields.values_mut()).for_each(mend);
    serde_json::from_value(picture)
}

fn draw(Picture { title, figure }: &Picture, image: &str) -> Markup {
    let title = clip(title, 200);
    let content = match figure {
        Figure::Confusion { labels, counts } => tables::confusion(&title, labels, counts),
        Figure::Bars { bars } => tables::bars(&title, bars),
        Figure::Roc { curves } => plots::roc(curves),
        Figure::Residuals { points } => plots::residuals(points),
        Figure::Clusters { points, groups, names, centres } => {
            plots::clusters(points, groups, names, centres)
        }
        Figure::Forecast { values, start, quantiles } => plots::forecast(values, *start, quantiles),
        Figure::Anomalies { points, feature, threshold } => {
            plots::anomalies(points, feature, *threshold)
        }
        Figure::Boxes { size, boxes, .. } => boxes::draw(image, *size, boxes),
    };
    let is_wide = matches!(figure, Figure::Confusion { labels, .. } if labels.len() > 12);
    let is_small = matches!(figure, Figure::Boxes { .. });
    html! { figure.card.picture.wide[is_wide].small[is_small] { h3 { (title) } (content) } }
}

/// Says so if only the first of something are shown.
fn cut(shown: usize, all: usize, what: &str) -> Markup {
    html! { @if all > shown { p.muted { "These are the first " (shown) " of " (all) " " (what) "." } } }
}

/// A legend: the classes of each swatch, and what it means.
fn legend<'a>(entries: impl IntoIterator<Item = (String, &'a str)>) -> Markup {
    html! {
        ul.key { @for (classes, name) in entries { li { span class={ "swatch " (classes) } {} (parts::clipped(name, 40)) } } }
    }
}

/// The classes of one of the 50 colours of charts.
fn colour(number: usize) -> String {
    format!("c{} shade{}", number % 10, number / 10 % 5)
}

#[cfg(test)]
mod tests;
