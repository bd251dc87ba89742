//! `.lst` files, which name the pictures of a channel with their classes, as SageMaker's image classification reads them.

use std::path::{Component, Path};

use crate::error::DataError;
use crate::files::source::Source;
use crate::files::walk::walk;
use crate::findings::Findings;
use crate::images::pictures::{Content, Picture};

/// Largest list: about ten million pictures.
const BYTES_MAX: u64 = 512 << 20;

/// The pictures of `source` that the files of `lists` name. They are in the same order as in folders of their classes.
pub(crate) fn read(source: &Source<'_>, lists: &Source<'_>) -> Result<Vec<Picture>, DataError> {
    let files = match lists.is_folder()? {
        true => walk(lists, &mut Findings::new(lists))?,
        false => vec![lists.path.to_owned()],
    };
    let mut pictures = Vec::new();
    for path in &files {
        let list = lists.at(path);
        for (line, number) in list.text(BYTES_MAX)?.lines().zip(1..) {
            if !line.trim().is_empty() {
                let wrong = |problem| list.malformed(format!("line {number}: {problem}"));
                pictures.push(picture(source.path, line).map_err(wrong)?);
            }
        }
    }
    if pictures.is_empty() {
        return Err(lists.malformed("names no picture"));
    }
    pictures.sort_by(|a, b| a.label.cmp(&b.label));
    Ok(pictures)
}

fn picture(folder: &Path, line: &str) -> Result<Picture, String> {
    let cells: Vec<&str> = line.split('\t').map(str::trim).collect();
    let class = cells.get(1).and_then(|label| label.parse::<f64>().ok());
    let class = class.filter(|class| *class >= 0.0 && class.fract() == 0.0);
    let ([_, _, name], Some(class)) = (&cells[..], class) else {
        return Err(format!(
            "expected a number, the number of one class and a path, separated by tabs: {:?}",
            format!("{line:.80}")
        ));
    };
    let mut parts = Path::new(name).components();
    let is_inside = parts.all(|part| matches!(part, Component::Normal(_) | Component::CurDir));
    let path = folder.join(name);
    if !is_inside || !path.is_file() {
        return Err(format!(
            "the channel with the pictures has no file {:?}",
            format!("{name:.200}")
        ));
    }
    let label = (class as u64).to_string();
    Ok(Picture { label, name: (*name).to_owned(), content: Content::File(path) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Folder;

    #[test]
    fn a_list_names_pictures_of_its_channel() {
        let read = |list: &str| {
            let folder =
                Folder::of(&[("in/a.png", b"x"), ("out.png", b"x"), ("l", list.as_bytes())]);
            let (pictures, list) = (folder.path("in"), folder.path("l"));
            match read(&Source::channel("train", &pictures), &Source::channel("train_lst", &list)) {
                Ok(all) => Vec::from_iter(all.into_iter().map(|it| it.label)).join(" "),
                Err(error) => error.to_string(),
            }
        };
        assert_eq!(read("7\t1.000\ta.png\r\n\n8\t0\t./a.png"), "0 1");
        for (list, expected) in [
            ("1\t0\ta.png\n2 0 a.png", "line 2: expected a number"),
            ("1\t0\t1\ta.png", "one class"),
            ("1\t0.5\ta.png", "one class"),
            ("1\t0\tb.png", "has no file \"b.png\""),
            ("1\t0\t../out.png", "has no file"),
            ("\n", "names no picture"),
        ] {
            assert!(read(list).contains(expected), "{}", read(list));
        }
    }
}
