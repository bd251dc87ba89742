//! Browsing, previews and downloads for the files of a run or logged model.
//!
//! The files are untrusted, so they are never served as console pages. HTML is shown as text, and
//! SVG only as an image.

mod text;

use api::records::KIND_WORKLOAD;
use api::tracking::{KIND_LOGGED_MODEL, KIND_RUN, RUN_KINDS};
use api::{Name, display};
use axum::body::Body;
use axum::extract::Path;
use axum::http::{HeaderValue, header};
use axum::response::{AppendHeaders, IntoResponse, Response};
use client::ListEntry;
use futures::TryStreamExt;
use history::artifacts::{ArtifactError, ArtifactStore, download_headers};
use maud::{Html, html};

use crate::actions;
use crate::context::{FormFields, RequestContext};
use crate::page::{Page, PageError, Result};
use crate::parts::{self, encode_segment};

const FILES_PER_PAGE: usize = 200;
const MAX_TEXT_PREVIEW_BYTES: u64 = 256 << 10;
const MAX_IMAGE_PREVIEW_BYTES: u64 = 32 << 20;

impl From<ArtifactError> for PageError {
    fn from(error: ArtifactError) -> Self {
        match error {
            ArtifactError::Invalid(message) => Self::invalid(message),
            ArtifactError::NotFound(message) => Self::not_found(message),
            ArtifactError::Store(error) => error.into(),
        }
    }
}

async fn open_artifacts(context: &RequestContext, kind: &str, id: &str) -> Result<ArtifactStore> {
    if kind != KIND_LOGGED_MODEL && !RUN_KINDS.contains(&kind) {
        return Err(PageError::not_found(format!("a `{kind:.80}` has no artifacts")));
    }

    let store = &context.options.store;
    if ![KIND_RUN, KIND_LOGGED_MODEL].contains(&kind) {
        let workload = context.client.workload(KIND_WORKLOAD, &format!("@{id}")).await?;
        let model = workload.status.model.as_ref().map(|model| model.key.as_str());
        return Ok(ArtifactStore::for_run(store, &workload.id).with_saved_files(model));
    }

    let id = actions::find_record(context, kind, id).await?.envelope.id;
    let id = id.parse::<Name>().map_err(|error| PageError::invalid(error.to_string()))?;
    Ok(if kind == KIND_RUN {
        ArtifactStore::for_run(store, &id)
    } else {
        ArtifactStore::for_logged_model(store, &id)
    })
}

fn file_extension(path: &str) -> String {
    path.rsplit_once('.').map(|(_, suffix)| suffix.to_ascii_lowercase()).unwrap_or_default()
}

fn image_content_type(path: &str) -> Option<&'static str> {
    Some(match file_extension(path).as_str() {
        "png" => "image/png",
        "jpg" | "jpeg" => "image/jpeg",
        "gif" => "image/gif",
        "webp" => "image/webp",
        "bmp" => "image/bmp",
        "svg" => "image/svg+xml",
        _ => return None,
    })
}

/// Serves a file as a sandboxed attachment, which an `img` element can still display.
pub(crate) async fn download(
    context: RequestContext,
    Path((kind, id)): Path<(String, String)>,
) -> Result<Response> {
    let path = context.query.get("path").unwrap_or_default();
    let file = open_artifacts(&context, &kind, &id).await?.open(path).await?;
    let body = Body::from_stream(file.read(0..file.bytes));

    let mut response = (AppendHeaders(download_headers(path)), body).into_response();
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_LENGTH, file.bytes.into());
    if let Some(content_type) = image_content_type(path) {
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    }
    Ok(response)
}

/// Renders the folder in the query and a preview of the selected `file`. Returns `None` if there
/// are no artifacts at all.
pub(crate) async fn file_browser(
    context: &RequestContext,
    kind: &str,
    id: &str,
) -> Result<Option<Html>> {
    let artifacts = open_artifacts(context, kind, id).await?;
    let selected_file = context.query.get("file");
    let parent = selected_file.map(|path| path.rsplit_once('/').map_or("", |(folder, _)| folder));
    let folder = parent.or(context.query.get("folder")).unwrap_or_default();
    let after = context.query.get("after");
    let listing = artifacts.list(folder, after, FILES_PER_PAGE).await?;
    if listing.entries.is_empty() && context.query.0.is_empty() {
        return Ok(None);
    }

    let query_with = |name: &str, value: &str| FormFields::default().with(name, Some(value));
    let download_url = |path: &str| {
        query_with("path", path).to_url(&format!(
            "/files/{}/{}",
            encode_segment(kind),
            encode_segment(id)
        ))
    };
    let base_name = |path: &str| path.rsplit('/').next().unwrap_or_default().to_owned();

    let preview_markup = match selected_file {
        Some(path) => Some(
            render_preview(&artifacts, path, &download_url(path))
                .await
                .unwrap_or_else(|error| parts::error_notice(&error.message)),
        ),
        None => None,
    };

    let breadcrumb_ends = folder
        .match_indices('/')
        .map(|(index, _)| index)
        .chain([folder.len()])
        .filter(|end| *end > 0);
    Ok(Some(html! {
        .files #files {
            section.card {
                nav.path aria-label="Folders" {
                    a href="?" { "Artifacts" }
                    @for end in breadcrumb_ends { " / " a href=(query_with("folder", &folder[..end]).to_url("")) { (base_name(&folder[..end])) } }
                }
                ul {
                    @for entry in &listing.entries {
                        @let path = entry.path.as_str();
                        li {
                            @match entry.bytes {
                                // An entry without a size is a folder.
                                None => a.folder href=(query_with("folder", path).to_url("")) { (base_name(path)) "/" },
                                Some(bytes) => a href=(query_with("file", path).with("after", after).to_url("")) aria-current=[(selected_file == Some(path)).then_some("true")] {
                                    span { (base_name(path)) } small.muted { (display::format_bytes(bytes)) }
                                },
                            }
                        }
                    }
                }
                @if listing.entries.is_empty() { p.muted { "There are no files in this folder." } }
                .row {
                    @if after.is_some() { a.button href=(query_with("folder", folder).to_url("")) { "First page" } }
                    @if let Some(next) = &listing.next_cursor { a.button href=(query_with("folder", folder).with("after", Some(next)).to_url("")) { "Next page" } }
                }
            }
            @if let Some((path, preview_markup)) = selected_file.zip(preview_markup) {
                section.card #preview { .row { h2.grow { (base_name(path)) } a.button href=(download_url(path)) { "Download" } } (preview_markup) }
            } @else { section.card.empty { p.muted { "Choose a file to see it here." } } }
        }
    }))
}

/// Fills a logged model's page with its file browser.
pub(crate) async fn fill_page(
    context: &RequestContext,
    entry: &ListEntry,
    page: &mut Page,
) -> Result<()> {
    page.body = file_browser(context, &entry.kind, &entry.envelope.id).await?.unwrap_or_default();
    page.assets.push("run.css");
    Ok(())
}

async fn render_preview(artifacts: &ArtifactStore, path: &str, download_url: &str) -> Result<Html> {
    let file = artifacts.open(path).await?;
    let size = display::format_bytes(file.bytes);
    if image_content_type(path).is_some() && (1..=MAX_IMAGE_PREVIEW_BYTES).contains(&file.bytes) {
        return Ok(html! { img src=(download_url) alt={ "The image " (path) }; });
    }

    let bytes = file.read(0..MAX_TEXT_PREVIEW_BYTES).try_collect::<Vec<_>>().await?.concat();
    let is_complete = file.bytes <= MAX_TEXT_PREVIEW_BYTES;
    let extension = file_extension(path);
    // Detecting a legacy encoding is slow, so run it off the async runtime.
    let preview_task =
        tokio::task::spawn_blocking(move || text::preview(&extension, &bytes, is_complete));
    let text = preview_task.await.ok().flatten();

    Ok(html! {
        @if file.bytes == 0 { p.muted { "The file is empty." } }
        @else if let Some(text) = text {
            @if !is_complete { p.notice { "This is only the beginning of " (size) ". Download the file to see all of it." } }
            (text)
        } @else { p.muted { "There is no preview for this file of " (size) "." } }
    })
}
