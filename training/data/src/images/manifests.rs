//! The pictures of an augmented manifest, with their classes.

use std::io::BufRead;
use std::path::Path;

use serde_json::Value;

use crate::error::DataError;
use crate::files::source::Source;
use crate::findings::Findings;
use crate::images::labels::excerpt;
use crate::images::pictures::{Content, Picture};
use crate::manifest::{Manifest, keys};

/// They are in the same order as in folders of their classes. Lines that cannot be used are in the findings.
pub(crate) fn read(
    source: &Source<'_>,
    manifest: &Manifest<'_>,
    path: &Path,
    findings: &mut Findings,
) -> Result<Vec<Picture>, DataError> {
    let (file, mut pictures) = (source.at(path), Vec::new());
    // The size of a manifest was checked when its files were gathered.
    for (line, number) in file.decoded()?.lines().zip(1_u64..) {
        let line = line.map_err(|error| file.unreadable(error))?;
        if line.trim().is_empty() {
            continue;
        }
        match picture(manifest, &line) {
            Ok(picture) => pictures.push(picture),
            Err(reason) => {
                let place = format!("`{}` line {number}", source.name_of(path));
                findings.unusable_sample(&reason, place);
            }
        }
    }
    pictures.sort_by(|a, b| a.label.cmp(&b.label));
    Ok(pictures)
}

fn picture(manifest: &Manifest<'_>, line: &str) -> Result<Picture, String> {
    let line = Manifest::parse(line)?;
    let label = match manifest.label(&line)? {
        None => return Err(format!("has no label{}", keys(&line))),
        Some(Value::String(name)) => name.clone(),
        // Tables write 1 as 1.0 if a column has gaps.
        Some(Value::Number(number)) => number.to_string().trim_end_matches(".0").to_owned(),
        Some(other) => {
            let found = excerpt(&other.to_string());
            return Err(format!("has the label `{found}`, expected one class"));
        }
    };
    let (uri, path) = manifest.file(&line)?;
    Ok(Picture { label, name: uri.to_owned(), content: Content::File(path) })
}
