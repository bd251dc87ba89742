//! A model's report as one file of HTML, with the styles and the pictures of the console. It needs no server and has no script.

use maud::{DOCTYPE, PreEscaped, html};

use crate::{assets, parts, pictures};

/// What a report says besides its pictures. All of it is text.
#[derive(Debug)]
pub struct Report {
    /// Its heading.
    pub title: String,
    /// The sentences with which it begins.
    pub summary: Vec<String>,
    /// What the reader must not miss.
    pub warnings: Vec<String>,
    /// Titles with rows, of which the first is the header.
    pub tables: Vec<(&'static str, Vec<Vec<String>>)>,
    /// The sentences at its end.
    pub notes: Vec<String>,
}

impl Report {
    /// `pictures`: the text of a model's pictures.json.
    pub fn html(&self, pictures: &str) -> String {
        let styles = ["console.css", "charts.css"].into_iter().chain(pictures::ASSETS);
        let page = html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width, initial-scale=1";
                    title { (self.title) }
                    style { @for name in styles { (PreEscaped(assets::text(name).unwrap_or_default())) } }
                }
                body {
                    main {
                        .heading { h1 { (self.title) } }
                        @for line in &self.summary { p.lead { (parts::sentence(line)) } }
                        @for line in &self.warnings { p.notice.warning { (parts::sentence(line)) } }
                        @for (title, rows) in &self.tables {
                            @if let Some((header, rows)) = rows.split_first() {
                                (parts::card(title, parts::table(title, header, html! {
                                    @for row in rows { tr { @for cell in row { td { (cell) } } } }
                                })))
                            }
                        }
                        (pictures::draw_all(serde_json::from_str(pictures).unwrap_or_default(), ""))
                        @if !self.notes.is_empty() {
                            (parts::card("Notes", html! { @for line in &self.notes { p { (parts::sentence(line)) } } }))
                        }
                    }
                }
            }
        };
        page.into_string()
    }
}
