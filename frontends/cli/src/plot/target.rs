//! Shows charts in the terminal, or writes them to a file.

use std::io::IsTerminal;
use std::path::Path;

use super::Chart;
use crate::error::{CliError, ErrorContext, Result};
use crate::output;

/// The width in columns when the output is not a terminal.
const DEFAULT_WIDTH: usize = 80;
const MAX_WIDTH: usize = 160;

/// Where charts are drawn.
pub enum PlotTarget<'a> {
    /// The terminal, with its width in columns.
    Terminal { width: usize },
    /// An SVG file.
    Svg(&'a Path),
    /// A PNG file.
    Png(&'a Path),
}

impl<'a> PlotTarget<'a> {
    /// Chooses the format from the file's extension, or the terminal if there is no file.
    pub fn from_file(file: Option<&'a Path>) -> Result<Self> {
        let Some(file) = file else {
            let width = terminal::Term::stdout().size_checked().map(|(_, columns)| columns.into());
            let width = width.or_else(|| std::env::var("COLUMNS").ok()?.parse().ok());
            return Ok(Self::Terminal {
                width: width.unwrap_or(DEFAULT_WIDTH).clamp(40, MAX_WIDTH),
            });
        };

        match file.extension().map(|it| it.to_ascii_lowercase()).as_ref().and_then(|it| it.to_str())
        {
            Some("svg") => Ok(Self::Svg(file)),
            Some("png") => Ok(Self::Png(file)),
            _ => {
                let text = format!(
                    "--plot `{}`: expected a file that ends with .svg or .png",
                    file.display()
                );
                Err(CliError::usage(text)
                    .with_hint("to draw in the terminal, put --plot after the names"))
            }
        }
    }

    /// Returns the output file, or `None` for the terminal.
    pub fn file(&self) -> Option<&'a Path> {
        match self {
            Self::Terminal { .. } => None,
            Self::Svg(file) | Self::Png(file) => Some(file),
        }
    }

    /// Draws the charts to this target.
    pub fn show(&self, charts: &[Chart]) -> Result<()> {
        let (file, bytes) = match self {
            Self::Svg(file) => (file, super::image::render_svg(charts)?.into_bytes()),
            Self::Png(file) => (file, super::image::render_png(charts)?),
            Self::Terminal { width } => {
                let is_coloured = std::io::stdout().is_terminal()
                    && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
                let rendered_charts =
                    charts.iter().map(|it| super::terminal::draw(it, *width, is_coloured));
                output::print_line(&rendered_charts.collect::<Vec<_>>().join("\n\n"));
                return Ok(());
            }
        };
        std::fs::write(file, bytes).or_usage(format!("cannot write `{}`", file.display()))
    }
}
