//! The files of a run or a logged model: folders, previews and downloads.
//!
//! They come from users, so none is ever a page of the console. HTML is shown as text, and SVG only as an image.

mod text;

use api::records::KIND_WORKLOAD;
use api::tracking::{KIND_LOGGED_MODEL, KIND_RUN, RUN_KINDS};
use api::{Name, shown};
use axum::body::Body;
use axum::extract::Path;
use axum::http::{HeaderValue, header};
use axum::response::{AppendHeaders, IntoResponse, Response};
use client::Entry;
use futures::TryStreamExt;
use history::artifacts::{ArtifactError, Artifacts, download_headers};
use maud::{Markup, html};

use crate::actions;
use crate::page::{Page, Problem, Result};
use crate::parts::{self, segment};
use crate::visit::{Fields, Visit};

const PAGE_FILES: usize = 200;
const TEXT_BYTES_MAX: u64 = 256 << 10;
const IMAGE_BYTES_MAX: u64 = 32 << 20;

impl From<ArtifactError> for Problem {
    fn from(error: ArtifactError) -> Self {
        match error {
            ArtifactError::Invalid(message) => Self::invalid(message),
            ArtifactError::NotFound(message) => Self::missing(message),
            ArtifactError::Store(error) => error.into(),
        }
    }
}

async fn find(visit: &Visit, kind: &str, id: &str) -> Result<Artifacts> {
    if kind != KIND_LOGGED_MODEL && !RUN_KINDS.contains(&kind) {
        return Err(Problem::missing(format!("a `{kind:.80}` has no artifacts")));
    }
    let store = &visit.options.store;
    if ![KIND_RUN, KIND_LOGGED_MODEL].contains(&kind) {
        let found = visit.client.workload(KIND_WORKLOAD, &format!("@{id}")).await?;
        let model = found.status.model.as_ref().map(|model| model.key.as_str());
        return Ok(Artifacts::of_run(store, &found.id).with_saved(model));
    }
    let id = actions::find(visit, kind, id).await?.envelope.id;
    let id = id.parse::<Name>().map_err(|error| Problem::invalid(error.to_string()))?;
    Ok(if kind == KIND_RUN {
        Artifacts::of_run(store, &id)
    } else {
        Artifacts::of_logged_model(store, &id)
    })
}

fn extension(path: &str) -> String {
    path.rsplit_once('.').map(|(_, end)| end.to_ascii_lowercase()).unwrap_or_default()
}

fn image_type(path: &str) -> Option<&'static str> {
    Some(match extension(path).as_str() {
        "png" => "image/png",
        "jpg" | "jpeg" => "image/jpeg",
        "gif" => "image/gif",
        "webp" => "image/webp",
        "bmp" => "image/bmp",
        "svg" => "image/svg+xml",
        _ => return None,
    })
}

/// A file as an attachment in a sandbox. An `img` shows it nevertheless.
pub(crate) async fn download(
    visit: Visit,
    Path((kind, id)): Path<(String, String)>,
) -> Result<Response> {
    let path = visit.query.get("path").unwrap_or_default();
    let file = find(&visit, &kind, &id).await?.open(path).await?;
    let body = Body::from_stream(file.read(0..file.bytes));
    let mut response = (AppendHeaders(download_headers(path)), body).into_response();
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_LENGTH, file.bytes.into());
    if let Some(image) = image_type(path) {
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(image));
    }
    Ok(response)
}

/// The folder that the address names, and the preview of its `file`. Nothing if there are no artifacts at all.
pub(crate) async fn browser(visit: &Visit, kind: &str, id: &str) -> Result<Option<Markup>> {
    let (artifacts, chosen) = (find(visit, kind, id).await?, visit.query.get("file"));
    let parent = chosen.map(|path| path.rsplit_once('/').map_or("", |(folder, _)| folder));
    let (folder, after) =
        (parent.or(visit.query.get("folder")).unwrap_or_default(), visit.query.get("after"));
    let listing = artifacts.list(folder, after, PAGE_FILES).await?;
    if listing.entries.is_empty() && visit.query.0.is_empty() {
        return Ok(None);
    }
    let field = |name: &str, value: &str| Fields::default().with(name, Some(value));
    let source =
        |path: &str| field("path", path).at(&format!("/files/{}/{}", segment(kind), segment(id)));
    let name = |path: &str| path.rsplit('/').next().unwrap_or_default().to_owned();
    let shown = match chosen {
        Some(path) => Some(
            preview(&artifacts, path, &source(path))
                .await
                .unwrap_or_else(|it| parts::mistake(&it.message)),
        ),
        None => None,
    };
    let ends =
        folder.match_indices('/').map(|(at, _)| at).chain([folder.len()]).filter(|end| *end > 0);
    Ok(Some(html! {
        .files #files {
            section.card {
                nav.path aria-label="Folders" {
                    a href="?" { "Artifacts" }
                    @for end in ends { " / " a href=(field("folder", &folder[..end]).at("")) { (name(&folder[..end])) } }
                }
                ul {
                    @for entry in &listing.entries {
                        @let path = entry.path.as_str();
                        li {
                            @match entry.bytes {
                                None => a.folder href=(field("folder", path).at("")) { (name(path)) "/" },
                                Some(bytes) => a href=(field("file", path).with("after", after).at("")) aria-current=[(chosen == Some(path)).then_some("true")] {
                                    span { (name(path)) } small.muted { (shown::bytes(bytes)) }
                                },
                            }
                        }
                    }
                }
                @if listing.entries.is_empty() { p.muted { "There are no files in this folder." } }
                .row {
                    @if after.is_some() { a.button href=(field("folder", folder).at("")) { "First page" } }
                    @if let Some(next) = &listing.next { a.button href=(field("folder", folder).with("after", Some(next)).at("")) { "Next page" } }
                }
            }
            @if let Some((path, shown)) = chosen.zip(shown) {
                section.card #preview { .row { h2.grow { (name(path)) } a.button href=(source(path)) { "Download" } } (shown) }
            } @else { section.card.empty { p.muted { "Choose a file to see it here." } } }
        }
    }))
}

/// The files of a logged model.
pub(crate) async fn pictures(visit: &Visit, entry: &Entry, page: &mut Page) -> Result<()> {
    page.body = browser(visit, &entry.kind, &entry.envelope.id).await?.unwrap_or_default();
    page.assets.push("run.css");
    Ok(())
}

async fn preview(artifacts: &Artifacts, path: &str, source: &str) -> Result<Markup> {
    let file = artifacts.open(path).await?;
    let size = shown::bytes(file.bytes);
    if image_type(path).is_some() && (1..=IMAGE_BYTES_MAX).contains(&file.bytes) {
        return Ok(html! { img src=(source) alt={ "The image " (path) }; });
    }
    let bytes = file.read(0..TEXT_BYTES_MAX).try_collect::<Vec<_>>().await?.concat();
    let is_whole = file.bytes <= TEXT_BYTES_MAX;
    let extension = extension(path);
    // Detecting an older encoding takes a while.
    let text = tokio::task::spawn_blocking(move || text::preview(&extension, &bytes, is_whole));
    let text = text.await.ok().flatten();
    Ok(html! {
        @if file.bytes == 0 { p.muted { "The file is empty." } }
        @else if let Some(text) = text {
            @if !is_whole { p.notice { "This is only the beginning of " (size) ". Download the file to see all of it." } }
            (text)
        } @else { p.muted { "There is no preview for this file of " (size) "." } }
    })
}
