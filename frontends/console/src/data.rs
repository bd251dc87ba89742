//! The page Data: the files in the cluster's buckets. The field `uri` names a file, or a folder if it ends with a slash.

pub(crate) mod address;
pub(crate) mod table;
pub(crate) mod upload;

use api::caller::Role;
use api::{count, shown};
use axum::body::Body;
use axum::http::header;
use axum::response::{AppendHeaders, IntoResponse, Redirect, Response};
use history::artifacts::download_headers;
use maud::{Markup, html};
use store::Listed;

use self::address::{Address, PATH};
use crate::page::{Page, Result};
use crate::parts::{self, card, clipped};
use crate::visit::Visit;

const PAGE_ENTRIES: usize = 200;
const NAME_CHARS_MAX: usize = 100;
/// Further columns would make the page slow.
const COLUMNS_MAX: usize = 200;

pub(crate) async fn show(visit: Visit) -> Result<Page> {
    let address = match visit.query.get("uri") {
        Some(uri) => Address::parse(uri)?,
        None => Address::home(&visit)?,
    };
    address.allow(&visit, Role::Viewer).await?;
    let mut page = match address.is_folder() {
        true => folder(&visit, &address).await?,
        false => file(&visit, &address).await?,
    };
    page.body = html! { (trail(&visit, &address)) (page.body) };
    page.section = PATH.to_owned();
    page.assets.push("data.css");
    Ok(page)
}

/// The address, with a link for each folder above it that the visitor may list.
fn trail(visit: &Visit, address: &Address) -> Markup {
    html! {
        nav.lead #trail aria-label="Folders" {
            "s3://"
            @for folder in address.above() {
                @if folder.may(visit, Role::Viewer) { a href=(folder.at(PATH)) { (folder.name()) } } @else { (folder.name()) }
                "/"
            }
            (address.name()) @if address.is_folder() { "/" }
        }
    }
}

async fn folder(visit: &Visit, folder: &Address) -> Result<Page> {
    let page = visit.query.get("page");
    let listing = visit.options.objects.list(folder.uri(), page, PAGE_ENTRIES).await?;
    let rows = html! {
        @for Listed { name, bytes, modified_ms } in &listing.entries {
            @let slash = if bytes.is_none() { "/" } else { "" };
            tr {
                th scope="row" { a href=(folder.join(&format!("{name}{slash}")).at(PATH)) { (clipped(name, NAME_CHARS_MAX)) (slash) } }
                td { (bytes.map(shown::bytes).unwrap_or_default()) }
                td { @if let Some(time) = modified_ms { (parts::ago(*time)) } }
            }
        }
    };
    let places = Address::places(visit)?;
    let body = html! {
        .browser {
            div {
                @if folder.may(visit, Role::Member) { (upload::form(folder)) }
                section.card #files {
                    h2 { "Files" }
                    @if listing.entries.is_empty() { p.muted { "There are no files in this folder." } }
                    @else { (parts::table("Files", ["Name", "Size", "Changed"], rows)) }
                    @if page.is_some() || listing.next.is_some() {
                        p.row {
                            @if page.is_some() { a.button href=(folder.at(PATH)) { "First page" } }
                            @if let Some(next) = &listing.next { a.button href=(folder.fields().with("page", Some(next)).at(PATH)) { "Next page" } }
                        }
                    }
                }
            }
            (card("Places", html! {
                ul #places { @for place in &places { li { a href=(place.at(PATH)) aria-current=[(place == folder).then_some("true")] { (place.uri()) } } } }
                form.row action=(PATH) {
                    input.grow name="uri" required aria-label="Address" placeholder="s3://bucket/folder/";
                    button { "Open" }
                }
            }))
        }
    };
    Ok(Page { assets: vec!["data.js"], ..Page::new("Data", body) })
}

async fn file(visit: &Visit, file: &Address) -> Result<Page> {
    let (bytes, content) = file.open(visit).await?;
    let table = table::read(visit, file, bytes, content).await;
    let body = match &table {
        Ok(table) => {
            let columns = table.columns.iter().take(COLUMNS_MAX);
            let columns = Vec::from_iter(columns.map(|(name, of)| (name.as_str(), of.as_str())));
            html! {
                @for note in &table.notes { p.notice { (parts::sentence(note)) } }
                section.card #rows {
                    h2 { "First rows" }
                    p.muted {
                        @if table.is_whole { (count(table.read, "row")) " and " (count(table.columns.len(), "column")) "." }
                        @else { (count(table.columns.len(), "column")) ". The types are those of the first " (count(table.read, "row")) "; a job reads all." }
                        @if columns.len() < table.columns.len() { " These are the first " (COLUMNS_MAX) " columns." }
                    }
                    (parts::first_rows(&columns, &table.rows))
                }
            }
        }
        Err(none) => {
            html! { p.notice #unread { "There is no preview: " (parts::sentence(&none.why)) } }
        }
    };
    let may_change = file.may(visit, Role::Member);
    let is_table = table.as_ref().map_or_else(|none| none.is_too_large, |it| it.columns.len() > 1);
    let flow = file.fields().with("name", Some(&file.suggested_name())).at("/flows");
    let mut page = Page::new(shown::clip(file.name(), NAME_CHARS_MAX), body);
    page.beside = html! { span.muted { (shown::bytes(bytes)) } };
    page.actions = html! {
        @if may_change && is_table {
            a.button.primary href=(file.at("/train")) { "Train" }
            a.button href=(flow) { "New flow" }
        }
        a.button href=(file.at("/data/download")) { "Download" }
        @if may_change { a.button href=(file.at("/data/delete")) { "Delete" } }
    };
    page.assets.push("flow.css");
    Ok(page)
}

pub(crate) async fn download(visit: Visit) -> Result<Response> {
    let file = Address::file(&visit, Role::Viewer).await?;
    let (bytes, content) = file.open(&visit).await?;
    let headers = AppendHeaders(download_headers(file.name()));
    let mut response = (headers, Body::from_stream(content)).into_response();
    response.headers_mut().insert(header::CONTENT_LENGTH, bytes.into());
    Ok(response)
}

pub(crate) async fn ask_delete(visit: Visit) -> Result<Page> {
    let file = Address::file(&visit, Role::Member).await?;
    let bytes = file.open(&visit).await?.0;
    let body = html! {
        form.card.narrow method="post" {
            p { code { (file.uri()) } " (" (shown::bytes(bytes)) ")" }
            p { "It is deleted for good. Models that were trained on it are kept, but flows, pipelines and monitors that read it will fail." }
            .row { button.danger { "Delete" } a.button href=(file.at(PATH)) { "Cancel" } }
        }
    };
    let title = format!("Delete {}?", shown::clip(file.name(), NAME_CHARS_MAX));
    Ok(Page { section: PATH.to_owned(), ..Page::new(title, body) })
}

pub(crate) async fn delete(visit: Visit) -> Result<Redirect> {
    let file = Address::file(&visit, Role::Member).await?;
    drop(file.open(&visit).await?);
    visit.options.objects.delete(file.uri()).await?;
    visit.pass.changed(file.uri());
    let folder = file.above().pop().filter(|folder| folder.may(&visit, Role::Viewer));
    Ok(Redirect::to(&folder.map_or(PATH.to_owned(), |folder| folder.at(PATH))))
}
