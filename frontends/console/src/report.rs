//! Renders a model report as a self-contained HTML file with the console's styles and plots. The
//! file needs no server and contains no scripts.

use maud::{DOCTYPE, Html, html};

use crate::{assets, parts, pictures};

/// The plain-text content of a report, without its plots.
#[derive(Debug)]
pub struct ModelReport {
    /// The report's heading.
    pub title: String,
    /// The opening sentences.
    pub summary: Vec<String>,
    /// Warnings, highlighted below the summary.
    pub warnings: Vec<String>,
    /// The title and rows of each table. The first row is the header.
    pub tables: Vec<(&'static str, Vec<Vec<String>>)>,
    /// The closing sentences.
    pub notes: Vec<String>,
}

impl ModelReport {
    /// Renders the report. `plots_json` is the content of the model's `pictures.json`.
    pub fn render_html(&self, plots_json: &str) -> String {
        let styles = ["console.css", "charts.css"].into_iter().chain(pictures::ASSETS);
        let page = html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width, initial-scale=1";
                    title { (self.title) }
                    style { @for name in styles { (Html::from_already_escaped_const(assets::asset_content(name).unwrap_or_default())) } }
                }
                body {
                    main {
                        .heading { h1 { (self.title) } }
                        @for line in &self.summary { p.lead { (parts::render_message(line)) } }
                        @for line in &self.warnings { p.notice.warning { (parts::render_message(line)) } }
                        @for (title, rows) in &self.tables {
                            @if let Some((header, rows)) = rows.split_first() {
                                (parts::card(title, parts::table(title, header, html! {
                                    @for row in rows { tr { @for cell in row { td { (cell) } } } }
                                })))
                            }
                        }
                        (pictures::draw_all(serde_json::from_str(plots_json).unwrap_or_default(), ""))
                        @if !self.notes.is_empty() {
                            (parts::card("Notes", html! { @for line in &self.notes { p { (parts::render_message(line)) } } }))
                        }
                    }
                }
            }
        };
        page.into_string()
    }
}
