//! The Data page, a browser for the cluster's buckets. The `uri` parameter selects a file, or a
//! folder if it ends in a slash.

pub(crate) mod address;
pub(crate) mod table;
pub(crate) mod upload;

use api::caller::Role;
use api::{display, format_count};
use axum::body::Body;
use axum::http::header;
use axum::response::{AppendHeaders, IntoResponse, Redirect, Response};
use history::artifacts::download_headers;
use maud::{Html, html};
use store::FolderEntry;

use self::address::{DATA_PATH, DataUri};
use crate::context::RequestContext;
use crate::page::{Page, Result};
use crate::parts::{self, card, render_truncated};

const ENTRIES_PER_PAGE: usize = 200;
const MAX_NAME_CHARS: usize = 100;
/// More columns would make the page slow.
const MAX_COLUMNS: usize = 200;

pub(crate) async fn show(context: RequestContext) -> Result<Page> {
    let data_uri = match context.query.get("uri") {
        Some(uri) => DataUri::parse(uri)?,
        None => DataUri::upload_folder(&context)?,
    };
    data_uri.authorize(&context, Role::Viewer).await?;

    let mut page = match data_uri.is_folder() {
        true => folder_page(&context, &data_uri).await?,
        false => file_page(&context, &data_uri).await?,
    };

    page.body = html! { (breadcrumbs(&context, &data_uri)) (page.body) };
    page.section = DATA_PATH.to_owned();
    page.assets.push("data.css");
    Ok(page)
}

/// Renders a URI with a link for each parent folder that the user may list.
fn breadcrumbs(context: &RequestContext, data_uri: &DataUri) -> Html {
    html! {
        nav.lead #trail aria-label="Folders" {
            "s3://"
            @for folder in data_uri.ancestors() {
                @if folder.is_allowed(context, Role::Viewer) { a href=(folder.link_to(DATA_PATH)) { (folder.name()) } } @else { (folder.name()) }
                "/"
            }
            (data_uri.name()) @if data_uri.is_folder() { "/" }
        }
    }
}

async fn folder_page(context: &RequestContext, folder: &DataUri) -> Result<Page> {
    let page_token = context.query.get("page");
    let listing = context.options.objects.list(folder.uri(), page_token, ENTRIES_PER_PAGE).await?;
    let rows = html! {
        @for FolderEntry { name, bytes, modified_ms } in &listing.entries {
            @let slash = if bytes.is_none() { "/" } else { "" };
            tr {
                th scope="row" { a href=(folder.join(&format!("{name}{slash}")).link_to(DATA_PATH)) { (render_truncated(name, MAX_NAME_CHARS)) (slash) } }
                td { (bytes.map(display::format_bytes).unwrap_or_default()) }
                td { @if let Some(time) = modified_ms { (parts::time_ago(*time)) } }
            }
        }
    };

    let shortcuts = DataUri::shortcuts(context)?;
    let body = html! {
        .browser {
            div {
                @if folder.is_allowed(context, Role::Member) { (upload::form(folder)) }
                section.card #files {
                    h2 { "Files" }
                    @if listing.entries.is_empty() { p.muted { "There are no files in this folder." } }
                    @else { (parts::table("Files", ["Name", "Size", "Changed"], rows)) }
                    @if page_token.is_some() || listing.next_token.is_some() {
                        p.row {
                            @if page_token.is_some() { a.button href=(folder.link_to(DATA_PATH)) { "First page" } }
                            @if let Some(next) = &listing.next_token { a.button href=(folder.to_query().with("page", Some(next)).to_url(DATA_PATH)) { "Next page" } }
                        }
                    }
                }
            }
            (card("Places", html! {
                ul #places { @for shortcut in &shortcuts { li { a href=(shortcut.link_to(DATA_PATH)) aria-current=[(shortcut == folder).then_some("true")] { (shortcut.uri()) } } } }
                form.row action=(DATA_PATH) {
                    input.grow name="uri" required aria-label="Address" placeholder="s3://bucket/folder/";
                    button { "Open" }
                }
            }))
        }
    };
    Ok(Page { assets: vec!["data.js"], ..Page::new("Data", body) })
}

async fn file_page(context: &RequestContext, file: &DataUri) -> Result<Page> {
    let (bytes, content) = file.open(context).await?;
    let table = table::read_preview(context, file, bytes, content).await;
    let body = match &table {
        Ok(table) => {
            let columns = table.columns.iter().take(MAX_COLUMNS);
            let columns = Vec::from_iter(
                columns.map(|(name, data_type)| (name.as_str(), data_type.as_str())),
            );
            html! {
                @for note in &table.notes { p.notice { (parts::render_message(note)) } }
                section.card #rows {
                    h2 { "First rows" }
                    p.muted {
                        @if table.is_complete { (format_count(table.rows_read, "row")) " and " (format_count(table.columns.len(), "column")) "." }
                        @else { (format_count(table.columns.len(), "column")) ". Types are inferred from the first " (format_count(table.rows_read, "row")) "; a job reads all rows." }
                        @if columns.len() < table.columns.len() { " These are the first " (MAX_COLUMNS) " columns." }
                    }
                    (parts::table_preview(&columns, &table.rows))
                }
            }
        }
        Err(error) => {
            html! { p.notice #unread { "There is no preview: " (parts::render_message(&error.reason)) } }
        }
    };

    let may_change = file.is_allowed(context, Role::Member);
    // A file that is too large to preview may still be a table.
    let is_table =
        table.as_ref().map_or_else(|error| error.is_too_large, |it| it.columns.len() > 1);
    let new_flow_url = file.to_query().with("name", Some(&file.suggested_name())).to_url("/flows");

    let mut page = Page::new(display::truncate(file.name(), MAX_NAME_CHARS), body);
    page.title_badge = html! { span.muted { (display::format_bytes(bytes)) } };
    page.actions = html! {
        @if may_change && is_table {
            a.button.primary href=(file.link_to("/train")) { "Train" }
            a.button href=(new_flow_url) { "New flow" }
        }
        a.button href=(file.link_to("/data/download")) { "Download" }
        @if may_change { a.button href=(file.link_to("/data/delete")) { "Delete" } }
    };
    page.assets.push("flow.css");
    Ok(page)
}

pub(crate) async fn download(context: RequestContext) -> Result<Response> {
    let file = DataUri::authorized_file(&context, Role::Viewer).await?;
    let (bytes, content) = file.open(&context).await?;
    let headers = AppendHeaders(download_headers(file.name()));
    let mut response = (headers, Body::from_stream(content)).into_response();
    response.headers_mut().insert(header::CONTENT_LENGTH, bytes.into());
    Ok(response)
}

pub(crate) async fn confirm_delete(context: RequestContext) -> Result<Page> {
    let file = DataUri::authorized_file(&context, Role::Member).await?;
    let bytes = file.open(&context).await?.0;
    let body = html! {
        form.card.narrow method="post" {
            p { code { (file.uri()) } " (" (display::format_bytes(bytes)) ")" }
            p { "It is permanently deleted. Models that were trained on it are kept, but flows, pipelines and monitors that read it will fail." }
            .row { button.danger { "Delete" } a.button href=(file.link_to(DATA_PATH)) { "Cancel" } }
        }
    };

    let title = format!("Delete {}?", display::truncate(file.name(), MAX_NAME_CHARS));
    Ok(Page { section: DATA_PATH.to_owned(), ..Page::new(title, body) })
}

pub(crate) async fn delete(context: RequestContext) -> Result<Redirect> {
    let file = DataUri::authorized_file(&context, Role::Member).await?;
    // Fail if the file does not exist.
    drop(file.open(&context).await?);
    context.options.objects.delete(file.uri()).await?;
    context.authorization.audit_change(file.uri());

    let folder = file.ancestors().pop().filter(|folder| folder.is_allowed(&context, Role::Viewer));
    Ok(Redirect::to(&folder.map_or(DATA_PATH.to_owned(), |folder| folder.link_to(DATA_PATH))))
}
