//! Reads `.lst` files, which list image paths and classes in the format of SageMaker's image
//! classification algorithm.

use std::path::{Component, Path};

use crate::error::DataError;
use crate::files::source::DataSource;
use crate::files::walk::walk_files;
use crate::findings::ChannelFindings;
use crate::images::encoded_images::{EncodedImage, ImageContent};

/// Enough for about ten million images.
const MAX_LIST_BYTES: u64 = 512 << 20;

/// Returns the images in `source` that `lists` refers to, sorted by label as if they were read from
/// class folders.
pub(crate) fn read(
    source: &DataSource<'_>,
    lists: &DataSource<'_>,
) -> Result<Vec<EncodedImage>, DataError> {
    let mut images = Vec::new();
    for_each_entry(lists, &mut |name, label| {
        let mut components = Path::new(name).components();
        let is_inside =
            components.all(|part| matches!(part, Component::Normal(_) | Component::CurDir));
        let path = Some(source.path.join(name)).filter(|path| is_inside && path.is_file())?;

        images.push(EncodedImage { label, name: name.into(), content: ImageContent::File(path) });
        Some(())
    })?;

    images.sort_by(|a, b| a.label.cmp(&b.label));
    Ok(images)
}

/// Calls `add_image` with each line's path and label. Fails if that returns `None`,
/// which means that there is no such image.
pub(crate) fn for_each_entry(
    lists: &DataSource<'_>,
    add_image: &mut dyn FnMut(&str, String) -> Option<()>,
) -> Result<(), DataError> {
    let files = match lists.is_folder()? {
        true => walk_files(lists, &mut ChannelFindings::new(lists))?,
        false => vec![lists.path.to_owned()],
    };

    let mut has_images = false;
    for path in &files {
        let list = lists.with_path(path);
        for (line, line_number) in list.read_text(MAX_LIST_BYTES)?.lines().zip(1..) {
            if line.trim().is_empty() {
                continue;
            }

            let line_error = |problem| list.malformed(format!("line {line_number}: {problem}"));
            let (name, label) = parse_line(line).map_err(line_error)?;
            add_image(name, label).ok_or_else(|| {
                line_error(format!("the image channel has no file {:?}", format!("{name:.200}")))
            })?;
            has_images = true;
        }
    }

    if has_images { Ok(()) } else { Err(lists.malformed("lists no images")) }
}

/// Returns a line's path and label.
fn parse_line(line: &str) -> Result<(&str, String), String> {
    let cells: Vec<&str> = line.split('\t').map(str::trim).collect();
    let class = cells.get(1).and_then(|label| label.parse::<f64>().ok());
    let class = class.filter(|class| *class >= 0.0 && class.fract() == 0.0);
    let ([_, _, name], Some(class)) = (&cells[..], class) else {
        return Err(format!(
            "expected a number, the number of one class and a path, separated by tabs: {:?}",
            format!("{line:.80}")
        ));
    };
    Ok((name, (class as u64).to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestFolder;

    #[test]
    fn list_refers_only_to_images_in_its_channel() {
        let read_labels = |list: &str| {
            let folder = TestFolder::with_files(&[
                ("in/a.png", b"x"),
                ("out.png", b"x"),
                ("l", list.as_bytes()),
            ]);
            let image_folder = folder.path("in");
            let list = folder.path("l");
            match read(
                &DataSource::channel("train", &image_folder),
                &DataSource::channel("train_lst", &list),
            ) {
                Ok(images) => Vec::from_iter(images.into_iter().map(|it| it.label)).join(" "),
                Err(error) => error.to_string(),
            }
        };

        assert_eq!(read_labels("7\t1.000\ta.png\r\n\n8\t0\t./a.png"), "0 1");
        for (list, expected) in [
            ("1\t0\ta.png\n2 0 a.png", "line 2: expected a number"),
            ("1\t0\t1\ta.png", "one class"),
            ("1\t0.5\ta.png", "one class"),
            ("1\t0\tb.png", "has no file \"b.png\""),
            ("1\t0\t../out.png", "has no file"),
            ("\n", "lists no images"),
        ] {
            assert!(read_labels(list).contains(expected), "{}", read_labels(list));
        }
    }
}
