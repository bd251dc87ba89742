//! The cells of a sheet of an `.xlsx` workbook, which is a zip archive of XML (ECMA-376).

use std::borrow::Cow;
use std::collections::HashMap;
use std::io::Read;

use quick_xml::events::{BytesStart, Event};

use crate::date::Moment;
use crate::form::is_total;
use crate::source::{Converted, quote};
use crate::{excerpt, listed};

/// Of the archive, and of each file in it.
pub(crate) const BYTES_MAX: u64 = 1 << 30;
const CELLS_MAX: usize = 100_000_000;
/// Of the text in memory: the rows that are not in a file yet, and one that is far too long to be read.
const TEXT_BYTES_MAX: usize = 256 << 20;

fn damaged(what: impl std::fmt::Display) -> String {
    format!("cannot be read as a workbook: {what}; save it again as .xlsx or CSV")
}

/// A file of a zip archive, if it has one with this name.
fn unzip(zip: &[u8], name: &str) -> Result<Option<String>, String> {
    let field = |at: usize, length: usize| {
        let bytes = zip.get(at..at + length).ok_or_else(|| damaged("it is cut off"))?;
        Ok::<_, String>(bytes.iter().rev().fold(0, |all, byte| all << 8 | usize::from(*byte)))
    };
    let end = zip
        .windows(4)
        .rposition(|it| it == b"PK\x05\x06")
        .ok_or_else(|| damaged("it is cut off"))?;
    let mut at = field(end + 16, 4)?;
    while zip.get(at..at + 4) == Some(b"PK\x01\x02") {
        let length = field(at + 28, 2)?;
        if zip
            .get(at + 46..at + 46 + length)
            .is_some_and(|it| it.eq_ignore_ascii_case(name.as_bytes()))
        {
            let local = field(at + 42, 4)?;
            let start = local + 30 + field(local + 26, 2)? + field(local + 28, 2)?;
            let packed = zip
                .get(start..start + field(at + 20, 4)?)
                .ok_or_else(|| damaged("it is cut off"))?;
            if field(at + 24, 4)? as u64 > BYTES_MAX {
                return Err(format!(
                    "has more than {} MB when unpacked: save it as CSV",
                    BYTES_MAX >> 20
                ));
            }
            let bytes: Box<dyn Read> = match field(at + 10, 2)? {
                0 => Box::new(packed),
                _ => Box::new(flate2::read::DeflateDecoder::new(packed)),
            };
            let (mut bytes, mut text) =
                (flate2::CrcReader::new(bytes.take(BYTES_MAX)), String::new());
            bytes.read_to_string(&mut text).map_err(damaged)?;
            let is_whole = bytes.crc().sum() as usize == field(at + 16, 4)?;
            return if is_whole { Ok(Some(text)) } else { Err(damaged("a checksum is wrong")) };
        }
        at += 46 + length + field(at + 30, 2)? + field(at + 32, 2)?;
    }
    Ok(None)
}

enum Step<'a> {
    Open(&'a BytesStart<'a>),
    /// With the text of the elements `t` and `v` since the last `si` or `c` began.
    Close(&'a str),
}

/// Calls `each` with the name of each element, when it begins and ends.
fn walk(xml: &str, each: &mut dyn FnMut(&[u8], Step<'_>)) -> Result<(), String> {
    let (mut reader, mut text) = (quick_xml::Reader::from_str(xml), String::new());
    reader.config_mut().expand_empty_elements = true;
    // `rPh` has the pronunciation of Japanese.
    let (mut is_text, mut is_hint) = (false, false);
    loop {
        match reader.read_event().map_err(damaged)? {
            Event::Start(element) => {
                let name = element.local_name().into_inner();
                is_hint |= name == b"rPh";
                is_text = matches!(name, b"t" | b"v") && !is_hint;
                if matches!(name, b"si" | b"c") {
                    text.clear();
                }
                each(name, Step::Open(&element));
            }
            Event::End(element) => {
                let name = element.local_name().into_inner();
                (is_text, is_hint) = (false, is_hint && name != b"rPh");
                each(name, Step::Close(&text));
            }
            Event::Text(more) if is_text => {
                text += &more.decode().map_err(damaged)?.replace("_x000D_", "")
            }
            Event::CData(more) if is_text => text += &more.decode().map_err(damaged)?,
            Event::GeneralRef(name) if is_text => {
                let entity = format!("&{};", name.decode().map_err(damaged)?);
                text += &quick_xml::escape::unescape(&entity).map_err(damaged)?;
            }
            Event::Eof => return Ok(()),
            _ => {}
        }
    }
}

fn attribute(element: &BytesStart<'_>, name: &str) -> String {
    let mut all = element.attributes();
    let found = all
        .with_checks(false)
        .flatten()
        .find(|it| it.key.local_name().into_inner() == name.as_bytes());
    let text = found.as_ref().map(|it| String::from_utf8_lossy(&it.value)).unwrap_or_default();
    quick_xml::escape::unescape(&text).unwrap_or_default().into_owned()
}

/// The format of each style of cells, without its literal texts.
fn formats(xml: &str) -> Result<Vec<String>, String> {
    let (mut own, mut formats, mut is_of_cells) = (HashMap::new(), Vec::new(), false);
    walk(xml, &mut |name, step| match (name, step) {
        (b"cellXfs", step) => is_of_cells = matches!(step, Step::Open(_)),
        (b"numFmt", Step::Open(it)) => {
            let code = attribute(it, "formatCode").to_lowercase();
            // Durations have their hours in brackets, as colours and currencies have their names.
            let code = code.replace("[h]", "h").replace("[hh]", "h");
            let code = String::from_iter(code.split(['"', '[', ']']).step_by(2));
            let parts = code.split(['\\', '_', '*']).enumerate();
            let code = String::from_iter(parts.flat_map(|(at, it)| it.chars().skip(at.min(1))));
            own.insert(attribute(it, "numFmtId"), code.replace("general", ""));
        }
        (b"xf", Step::Open(it)) if is_of_cells => {
            let id = attribute(it, "numFmtId");
            formats.push(own.get(&id).cloned().unwrap_or_else(|| match id.parse() {
                Ok(14..=17 | 22 | 27..=31 | 34..=36 | 50..=58) => "d".into(),
                Ok(9 | 10) => "%".into(),
                Ok(18..=21 | 45..=47) => "h".into(),
                _ => String::new(),
            }));
        }
        _ => {}
    })?;
    Ok(formats)
}

/// Appends a number as its format shows it, as far as that changes its meaning.
fn write_number(text: &str, format: &str, first_day: f64, to: &mut String) {
    let value = text.parse::<f64>().ok();
    let moment = value
        .filter(|_| format.contains(['d', 'y', 'h', 's']))
        .and_then(|it| Moment::of_serial(it + first_day));
    match moment {
        Some(it) if format.contains(['d', 'y']) => it.write(it.time.is_some(), to),
        Some(it) => {
            let [hour, minute, second, _] = it.time.unwrap_or_default();
            let hour = hour + 24 * value.unwrap_or(0.0) as u32;
            *to += &format!("{hour:02}:{minute:02}:{second:02}");
        }
        // As in the CSV that it is saved as. Without the rounding, 0.07 would give 7.000000000000001.
        None if format.contains('%') && value.is_some() => {
            let percent =
                format!("{:.14e}", value.unwrap_or(0.0) * 100.0).parse().unwrap_or(0.0_f64);
            *to += &format!("{percent}%");
        }
        // Such as postal codes.
        None if format.len() > 1
            && format.bytes().all(|it| it == b'0')
            && text.bytes().all(|it| it.is_ascii_digit()) =>
        {
            *to += &format!("{text:0>0$}", format.len().min(40));
        }
        None if value.is_some() => *to += text,
        None => quote(text, to),
    }
}

fn nth<'a>(all: &'a [String], at: &str) -> Option<&'a str> {
    all.get(at.parse::<usize>().ok()?).map(String::as_str)
}

/// The named sheet, or else the first visible one with cells.
pub(crate) fn convert(
    zip: &[u8],
    wanted: Option<&str>,
    notes: &mut Vec<String>,
) -> Result<Converted, String> {
    let other =
        "is a zip archive, and no .xlsx workbook: unpack it, or save the table as .xlsx or CSV";
    let book = unzip(zip, "xl/workbook.xml")?.ok_or(other)?;
    let part = |name: &str| unzip(zip, name).map(Option::unwrap_or_default);
    let (mut sheets, mut first_day, mut files, mut texts) =
        (Vec::new(), 0.0, HashMap::new(), Vec::new());
    let mut note = |name: &[u8], step: Step<'_>| match (name, step) {
        (b"sheet", Step::Open(it))
            if wanted.is_some() || !attribute(it, "state").ends_with("idden") =>
        {
            sheets.push((attribute(it, "name"), attribute(it, "id")));
        }
        (b"workbookPr", Step::Open(it)) if matches!(&*attribute(it, "date1904"), "1" | "true") => {
            first_day = 1462.0
        }
        (b"Relationship", Step::Open(it)) => {
            _ = files.insert(attribute(it, "Id"), attribute(it, "Target"))
        }
        (b"si", Step::Close(text)) => quote(text, texts.push_mut(String::new())),
        _ => {}
    };
    for xml in [book, part("xl/_rels/workbook.xml.rels")?, part("xl/sharedStrings.xml")?] {
        walk(&xml, &mut note)?;
    }
    let (formats, names) =
        (formats(&part("xl/styles.xml")?)?, listed(sheets.iter().map(|it| &it.0)));
    for (name, id) in sheets.iter().filter(|it| wanted.is_none_or(|name| name == it.0)) {
        let file = files.get(id).ok_or_else(|| damaged("a sheet has no file"))?;
        let xml = part(&file.strip_prefix('/').map_or(format!("xl/{file}"), String::from))?;
        let (mut cells, mut place, mut cell) = (Vec::new(), (0, 0), <(String, String)>::default());
        // Libraries save a formula without its value, or with 0.
        let (mut is_formula, mut has_results, mut uncomputed) = (false, false, Vec::new());
        walk(&xml, &mut |name, step| match (name, step) {
            (b"row", Step::Open(it)) => {
                place = (attribute(it, "r").parse::<u32>().map_or(place.0 + 1, |it| it as usize), 0)
            }
            (b"f", _) => is_formula = true,
            (b"c", Step::Open(it)) => {
                let letters =
                    attribute(it, "r").into_bytes().into_iter().take_while(u8::is_ascii_uppercase);
                let column = letters.take(4).fold(0, |all, it| all * 26 + usize::from(it - b'@'));
                place.1 = column.max(place.1 + 1);
                (cell, is_formula) = ((attribute(it, "t"), attribute(it, "s")), false);
            }
            (b"c", Step::Close("")) => {
                uncomputed.extend((is_formula && cell.0 != "str").then_some((place.0, true)))
            }
            (b"c", Step::Close(text)) => {
                // Not a copy: any number of cells can share a long text.
                let mut to = Cow::Borrowed("");
                match &*cell.0 {
                    "s" => to = nth(&texts, text).unwrap_or("\"#REF!\"").into(),
                    "b" => to = if text == "1" { "true" } else { "false" }.into(),
                    "" | "n" => write_number(
                        text,
                        nth(&formats, &cell.1).unwrap_or_default(),
                        first_day,
                        to.to_mut(),
                    ),
                    _ => quote(text, to.to_mut()),
                }
                uncomputed.extend((is_formula && text == "0").then_some((place.0, false)));
                has_results |= is_formula && text != "0";
                cells.push((place, to));
            }
            _ => {}
        })?;
        let last = Vec::from_iter(
            cells.iter().rev().take_while(|it| it.0.0 == place.0).map(|it| it.1.trim_matches('"')),
        );
        let has_totals = last.iter().any(|it| is_total(it)) || last.iter().all(|it| *it == "0");
        if has_totals && !uncomputed.is_empty() && uncomputed.iter().all(|it| it.0 == place.0) {
            notes.push(format!("row {} is skipped: it has the formulas of totals", place.0));
            cells.truncate(cells.len() - last.len());
        } else if let Some((row, _)) = uncomputed.iter().find(|it| it.1) {
            return Err(format!(
                "has a formula without a value in row {row}: open it in a spreadsheet program, and save it"
            ));
        } else if let Some((row, _)) = uncomputed.first().filter(|_| !has_results) {
            notes.push(format!(
                "all formulas, from row {row} on, have the value 0: if they were never computed, open the file in a spreadsheet program, and save it"
            ));
        }
        let columns = || cells.iter().map(|it| it.0.1);
        let (Some(left), Some(right)) = (columns().min(), columns().max()) else { continue };
        // In a damaged sheet, the numbers of the rows can go down again.
        let rows = || cells.chunk_by(|a, b| a.0.0 == b.0.0);
        let (lines, _) = rows().map(|row| row[0].0.0).fold((0, 0), |(lines, before), row| {
            (lines + row.min(place.0).saturating_sub(before).max(1), row)
        });
        if lines.max(place.0).saturating_mul(right + 1 - left) > CELLS_MAX {
            return Err(format!(
                "has more than {CELLS_MAX} cells: remove what stands far from the table, or save it as CSV"
            ));
        } else if sheets.len() > 1 && wanted.is_none() {
            notes.push(format!("of the sheets {names}, only `{}` is read", excerpt(name)));
        }
        let (mut all, mut line) = (Converted::default(), 1);
        for row in rows() {
            all.text += &"\n".repeat(row[0].0.0.min(place.0).saturating_sub(line));
            let mut column = left;
            for ((_, at), text) in row {
                all.text.extend([",".repeat(at.saturating_sub(column)).as_str(), text]);
                column = *at;
                if all.text.len() > TEXT_BYTES_MAX {
                    return Err(damaged(format!("row {} is too long", row[0].0.0)));
                }
            }
            all.text += &",".repeat(right - column);
            all.end_row()?;
            line = row[0].0.0 + 1;
        }
        return Ok(all);
    }
    Err(match wanted {
        Some(name) => {
            format!("has no sheet `{}` with cells: its sheets are {names}", excerpt(name))
        }
        None => "has no sheet with cells".into(),
    })
}
