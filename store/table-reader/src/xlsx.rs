//! Converts a sheet of an `.xlsx` workbook, a zip archive of XML (ECMA-376), to CSV.

use std::borrow::Cow;
use std::collections::HashMap;
use std::io::{Cursor, Read};

use quick_xml::events::{BytesStart, Event};
use zip::ZipArchive;

use crate::date::ParsedDate;
use crate::form::is_total;
use crate::source::{CsvBuffer, push_quoted};
use crate::{excerpt, format_names};

/// The size limit for the archive, and for each file in it.
pub(crate) const MAX_BYTES: u64 = 1 << 30;
const MAX_CELLS: usize = 100_000_000;
/// Limits the CSV held in memory: the rows not yet spilled to disk, plus the current row.
const MAX_BUFFERED_BYTES: usize = 256 << 20;

fn corruption_message(reason: impl std::fmt::Display) -> String {
    format!("cannot be read as a workbook: {reason}; save it again as .xlsx or CSV")
}

/// Extracts a file from a zip archive, if it exists. Names in a workbook are case-insensitive.
fn read_zip_entry(
    archive: &mut ZipArchive<Cursor<&[u8]>>,
    name: &str,
) -> Result<Option<String>, String> {
    let index = archive
        .file_names()
        .position(|entry_name| entry_name.is_ok_and(|it| it.eq_ignore_ascii_case(name)));
    let Some(index) = index else { return Ok(None) };

    let entry = archive.by_index(index).map_err(corruption_message)?;
    let too_large =
        || format!("has more than {} MB when unpacked: save it as CSV", MAX_BYTES >> 20);
    if entry.size() > MAX_BYTES {
        return Err(too_large());
    }

    // The declared size may be false.
    let mut text = String::new();
    let length = entry.take(MAX_BYTES + 1).read_to_string(&mut text).map_err(corruption_message)?;
    if length as u64 > MAX_BYTES { Err(too_large()) } else { Ok(Some(text)) }
}

enum XmlEvent<'a> {
    Open(&'a BytesStart<'a>),
    /// Holds the content of the current shared string (`si`) or cell (`c`), gathered from its text
    /// (`t`) and value (`v`) elements.
    Close(&'a str),
}

/// Calls `visit` with each element's name, when it opens and when it closes.
fn walk_xml(xml: &str, visit: &mut dyn FnMut(&str, XmlEvent<'_>)) -> Result<(), String> {
    let mut reader = quick_xml::Reader::from_str(xml);
    let mut text = String::new();
    reader.config_mut().expand_empty_elements = true;
    // `rPh` holds Japanese pronunciation hints, which are not cell content.
    let mut is_text = false;
    let mut is_phonetic = false;

    loop {
        match reader.read_event().map_err(corruption_message)? {
            Event::Start(element) => {
                let name = element.local_name().into_inner();
                is_phonetic |= name == "rPh";
                is_text = matches!(name, "t" | "v") && !is_phonetic;
                if matches!(name, "si" | "c") {
                    text.clear();
                }
                visit(name, XmlEvent::Open(&element));
            }
            Event::End(element) => {
                let name = element.local_name().into_inner();
                is_text = false;
                is_phonetic = is_phonetic && name != "rPh";
                visit(name, XmlEvent::Close(&text));
            }
            Event::Text(fragment) if is_text => text += &fragment.replace("_x000D_", ""),
            Event::CData(fragment) if is_text => text += &fragment,
            Event::GeneralRef(name) if is_text => {
                let entity = format!("&{};", &*name);
                text += &quick_xml::escape::unescape(&entity).map_err(corruption_message)?;
            }
            Event::Eof => return Ok(()),
            _ => {}
        }
    }
}

fn attribute(element: &BytesStart<'_>, name: &str) -> String {
    let mut attributes = element.attributes();
    let matching =
        attributes.with_checks(false).flatten().find(|it| it.key.local_name().into_inner() == name);
    let text = matching.map(|it| it.value).unwrap_or_default();
    quick_xml::escape::unescape(&text).unwrap_or_default().into_owned()
}

/// Returns each cell style's number format, without literal text.
fn parse_number_formats(xml: &str) -> Result<Vec<String>, String> {
    let mut custom_formats = HashMap::new();
    let mut formats = Vec::new();
    let mut is_in_cell_styles = false;
    walk_xml(xml, &mut |name, event| match (name, event) {
        ("cellXfs", event) => is_in_cell_styles = matches!(event, XmlEvent::Open(_)),
        ("numFmt", XmlEvent::Open(element)) => {
            let code = attribute(element, "formatCode").to_lowercase();
            // Bracketed colours and currencies are dropped below. `[h]` means a duration's hours,
            // so unwrap it first.
            let code = code.replace("[h]", "h").replace("[hh]", "h");
            let code = String::from_iter(code.split(['"', '[', ']']).step_by(2));
            let parts = code.split(['\\', '_', '*']).enumerate();
            let code =
                String::from_iter(parts.flat_map(|(index, it)| it.chars().skip(index.min(1))));
            custom_formats.insert(attribute(element, "numFmtId"), code.replace("general", ""));
        }
        ("xf", XmlEvent::Open(element)) if is_in_cell_styles => {
            let id = attribute(element, "numFmtId");
            formats.push(custom_formats.get(&id).cloned().unwrap_or_else(|| match id.parse() {
                // The ids of Excel's built-in date, percent and time formats.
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

/// Appends a number. Applies only formats that change its meaning: dates, times, percentages and
/// zero padding.
fn write_number(text: &str, format: &str, epoch_offset_days: f64, output: &mut String) {
    let value = text.parse::<f64>().ok();
    let date = value
        .filter(|_| format.contains(['d', 'y', 'h', 's']))
        .and_then(|it| ParsedDate::from_spreadsheet_serial(it + epoch_offset_days));

    match date {
        Some(date) if format.contains(['d', 'y']) => {
            date.write_canonical(date.time.is_some(), output)
        }
        Some(date) => {
            let [hour, minute, second, _] = date.time.unwrap_or_default();
            let hour = hour + 24 * value.unwrap_or(0.0) as u32;
            *output += &format!("{hour:02}:{minute:02}:{second:02}");
        }
        // Matches the spreadsheet's own CSV export. Without rounding, 0.07 would give
        // 7.000000000000001.
        None if format.contains('%') && value.is_some() => {
            let percent =
                format!("{:.14e}", value.unwrap_or(0.0) * 100.0).parse().unwrap_or(0.0_f64);
            *output += &format!("{percent}%");
        }
        // Zero-padded numbers, such as postal codes.
        None if format.len() > 1
            && format.bytes().all(|it| it == b'0')
            && text.bytes().all(|it| it.is_ascii_digit()) =>
        {
            *output += &format!("{text:0>0$}", format.len().min(40));
        }
        None if value.is_some() => *output += text,
        None => push_quoted(text, output),
    }
}

fn get_by_index<'a>(items: &'a [String], index: &str) -> Option<&'a str> {
    items.get(index.parse::<usize>().ok()?).map(String::as_str)
}

/// Converts the named sheet, or else the only visible one that has cells. With
/// `keeps_doubtful_data`, takes the first of several.
pub(crate) fn convert_to_csv(
    zip: &[u8],
    sheet_name: Option<&str>,
    keeps_doubtful_data: bool,
    notes: &mut Vec<String>,
) -> Result<CsvBuffer, String> {
    let not_a_workbook =
        "is a zip archive, not an .xlsx workbook: unpack it, or save the table as .xlsx or CSV";
    let mut archive = ZipArchive::new(Cursor::new(zip))
        .map_err(|error| corruption_message(format!("it is truncated or damaged ({error})")))?;
    let workbook_xml = read_zip_entry(&mut archive, "xl/workbook.xml")?.ok_or(not_a_workbook)?;
    let mut read_entry =
        |name: &str| read_zip_entry(&mut archive, name).map(Option::unwrap_or_default);

    let mut sheets = Vec::new();
    let mut epoch_offset_days = 0.0;
    let mut needs_calculation = false;
    let mut sheet_paths = HashMap::new();
    let mut shared_strings = Vec::new();
    let mut collect_metadata = |name: &str, event: XmlEvent<'_>| match (name, event) {
        // "idden" matches both `hidden` and `veryHidden`.
        ("sheet", XmlEvent::Open(element))
            if sheet_name.is_some() || !attribute(element, "state").ends_with("idden") =>
        {
            sheets.push((attribute(element, "name"), attribute(element, "id")));
        }
        ("workbookPr", XmlEvent::Open(element))
            if matches!(&*attribute(element, "date1904"), "1" | "true") =>
        {
            // The days between Excel's 1900 and 1904 date systems.
            epoch_offset_days = 1462.0
        }
        // Libraries that do not compute formulas ask the next program to do so.
        ("calcPr", XmlEvent::Open(element)) => {
            needs_calculation = matches!(&*attribute(element, "fullCalcOnLoad"), "1" | "true")
        }
        ("Relationship", XmlEvent::Open(element)) => {
            _ = sheet_paths.insert(attribute(element, "Id"), attribute(element, "Target"))
        }
        ("si", XmlEvent::Close(text)) => push_quoted(text, shared_strings.push_mut(String::new())),
        _ => {}
    };
    for xml in [
        workbook_xml,
        read_entry("xl/_rels/workbook.xml.rels")?,
        read_entry("xl/sharedStrings.xml")?,
    ] {
        walk_xml(&xml, &mut collect_metadata)?;
    }

    let formats = parse_number_formats(&read_entry("xl/styles.xml")?)?;
    let sheet_names = format_names(sheets.iter().map(|it| &it.0));
    let mut read_sheet = |id: &String| {
        let file = sheet_paths.get(id).ok_or_else(|| corruption_message("a sheet has no file"))?;
        read_entry(&file.strip_prefix('/').map_or(format!("xl/{file}"), String::from))
    };
    for (name, id) in sheets.iter().filter(|it| sheet_name.is_none_or(|name| name == it.0)) {
        let xml = read_sheet(id)?;

        // Each cell is `((row, column), text)`, and `position` is the current `(row, column)`.
        let mut cells = Vec::new();
        let mut position = (0, 0);
        let mut type_and_style = <(String, String)>::default();
        // Libraries save a formula without its value, or with 0. `uncomputed_formulas` lists such
        // cells as `(row, has no value)`.
        let mut is_formula = false;
        let mut has_computed_formula = false;
        let mut uncomputed_formulas = Vec::new();
        walk_xml(&xml, &mut |name, event| match (name, event) {
            ("row", XmlEvent::Open(element)) => {
                position = (
                    attribute(element, "r").parse::<u32>().map_or(position.0 + 1, |it| it as usize),
                    0,
                )
            }
            ("f", _) => is_formula = true,
            ("c", XmlEvent::Open(element)) => {
                let letters = attribute(element, "r")
                    .into_bytes()
                    .into_iter()
                    .take_while(u8::is_ascii_uppercase);
                let column =
                    letters.take(4).fold(0, |value, it| value * 26 + usize::from(it - b'@'));
                position.1 = column.max(position.1 + 1);
                type_and_style = (attribute(element, "t"), attribute(element, "s"));
                is_formula = false;
            }
            ("c", XmlEvent::Close("")) => uncomputed_formulas
                .extend((is_formula && type_and_style.0 != "str").then_some((position.0, true))),
            ("c", XmlEvent::Close(text)) => {
                // Borrow, because any number of cells can share one long string.
                let mut output = Cow::Borrowed("");
                match &*type_and_style.0 {
                    "s" => {
                        output = get_by_index(&shared_strings, text).unwrap_or("\"#REF!\"").into()
                    }
                    "b" => output = if text == "1" { "true" } else { "false" }.into(),
                    "" | "n" => write_number(
                        text,
                        get_by_index(&formats, &type_and_style.1).unwrap_or_default(),
                        epoch_offset_days,
                        output.to_mut(),
                    ),
                    _ => push_quoted(text, output.to_mut()),
                }
                uncomputed_formulas
                    .extend((is_formula && text == "0").then_some((position.0, false)));
                has_computed_formula |= is_formula && text != "0";
                cells.push((position, output));
            }
            _ => {}
        })?;

        let last_row = Vec::from_iter(
            cells
                .iter()
                .rev()
                .take_while(|it| it.0.0 == position.0)
                .map(|it| it.1.trim_matches('"')),
        );
        let has_totals =
            last_row.iter().any(|it| is_total(it)) || last_row.iter().all(|it| *it == "0");
        if has_totals
            && !uncomputed_formulas.is_empty()
            && uncomputed_formulas.iter().all(|it| it.0 == position.0)
        {
            notes.push(format!("row {} is skipped: it contains formulas for totals", position.0));
            cells.truncate(cells.len() - last_row.len());
        } else if let Some((row, _)) = uncomputed_formulas.iter().find(|it| it.1) {
            return Err(format!(
                "has a formula without a value in row {row}: open it in a spreadsheet program, and save it"
            ));
        } else if let Some((row, _)) = uncomputed_formulas.first().filter(|_| !has_computed_formula)
        {
            if needs_calculation && !keeps_doubtful_data {
                return Err(format!(
                    "has formulas that were never computed, from row {row} on: recalculate it in a spreadsheet program, and save it"
                ));
            }
            notes.push(format!(
                "all formulas, from row {row} on, have the value 0: if they were never computed, open the file in a spreadsheet program, and save it"
            ));
        }

        let columns = || cells.iter().map(|it| it.0.1);
        let (Some(first_column), Some(last_column)) = (columns().min(), columns().max()) else {
            continue;
        };
        // In a damaged sheet, row numbers can decrease.
        let rows = || cells.chunk_by(|a, b| a.0.0 == b.0.0);
        let (lines, _) = rows().map(|row| row[0].0.0).fold((0, 0), |(lines, previous_row), row| {
            (lines + row.min(position.0).saturating_sub(previous_row).max(1), row)
        });
        if lines.max(position.0).saturating_mul(last_column + 1 - first_column) > MAX_CELLS {
            return Err(format!(
                "has more than {MAX_CELLS} cells: remove stray cells far outside the table, or save it as CSV"
            ));
        } else if sheets.len() > 1 && sheet_name.is_none() && keeps_doubtful_data {
            notes.push(format!("of the sheets {sheet_names}, only `{}` is read", excerpt(name)));
        } else if sheet_name.is_none() {
            for (_, later_id) in sheets.iter().skip_while(|it| it.1 != *id).skip(1) {
                let mut has_cells = false;
                walk_xml(&read_sheet(later_id)?, &mut |name, event| {
                    has_cells |=
                        name == "c" && matches!(event, XmlEvent::Close(text) if !text.is_empty());
                })?;
                if has_cells {
                    return Err(format!(
                        "has the sheets {sheet_names}, expected one table: name one with `; sheet=NAME` in the content type, --sheet, or `sheet` in a flow"
                    ));
                }
            }
        }

        let mut csv = CsvBuffer::default();
        let mut line = 1;
        for row in rows() {
            csv.text += &"\n".repeat(row[0].0.0.min(position.0).saturating_sub(line));
            let mut column = first_column;
            for ((_, cell_column), text) in row {
                csv.text.extend([",".repeat(cell_column.saturating_sub(column)).as_str(), text]);
                column = *cell_column;
                if csv.text.len() > MAX_BUFFERED_BYTES {
                    return Err(corruption_message(format!("row {} is too long", row[0].0.0)));
                }
            }
            csv.text += &",".repeat(last_column - column);
            csv.end_row()?;
            line = row[0].0.0 + 1;
        }
        return Ok(csv);
    }

    Err(match sheet_name {
        Some(name) => {
            format!("has no non-empty sheet `{}`: its sheets are {sheet_names}", excerpt(name))
        }
        None => "has only empty sheets".into(),
    })
}
