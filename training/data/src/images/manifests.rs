//! Reads image references and their classes from a SageMaker augmented manifest.

use std::io::BufRead;
use std::path::Path;

use serde_json::Value;

use crate::error::DataError;
use crate::files::source::DataSource;
use crate::findings::ChannelFindings;
use crate::images::encoded_images::{EncodedImage, ImageContent};
use crate::images::labels::excerpt;
use crate::manifest::{ManifestReader, format_attributes};

/// Returns the manifest's images, sorted by label as if they were read from class folders. Unusable
/// lines are recorded in `findings`.
pub(crate) fn read(
    source: &DataSource<'_>,
    manifest: &ManifestReader<'_>,
    path: &Path,
    findings: &mut ChannelFindings,
) -> Result<Vec<EncodedImage>, DataError> {
    let file = source.with_path(path);
    let mut images = Vec::new();
    // The manifest's size was already checked when its files were collected.
    for (line, line_number) in file.utf8_reader()?.lines().zip(1_u64..) {
        let line = line.map_err(|error| file.unreadable(error))?;
        if line.trim().is_empty() {
            continue;
        }

        match parse_line(manifest, &line) {
            Ok(image) => images.push(image),
            Err(reason) => {
                let location = format!("`{}` line {line_number}", source.relative_name(path));
                findings.record_unusable_sample(&reason, location);
            }
        }
    }

    images.sort_by(|a, b| a.label.cmp(&b.label));
    Ok(images)
}

fn parse_line(manifest: &ManifestReader<'_>, line: &str) -> Result<EncodedImage, String> {
    let line = ManifestReader::parse_line(line)?;
    let label = match manifest.label(&line)? {
        None => return Err(format!("has no label{}", format_attributes(&line))),
        Some(Value::String(name)) => name.clone(),
        // Dataframe libraries write 1 as 1.0 if a column has missing values.
        Some(Value::Number(number)) => number.to_string().trim_end_matches(".0").to_owned(),
        Some(other) => {
            let label_excerpt = excerpt(&other.to_string());
            return Err(format!("has the label `{label_excerpt}`, expected one class"));
        }
    };

    let (uri, path) = manifest.resolve_file(&line)?;
    Ok(EncodedImage { label, name: uri.to_owned(), content: ImageContent::File(path) })
}
