//! Rows of cells between separators.

mod head;
mod split;

use std::io::Read;
use std::ops::Range;

use self::head::Head;
use self::split::{Cells, Ends, short_numbers, whole_rows};
use super::Pieces;
use crate::cell::short_number;
use crate::collected::Collected;
use crate::columns::Role;
use crate::piece::{Parsed, Piece};
use crate::plan::{Plan, Purpose};

/// Skipping it would move all later values of a series, and all later answers.
const BLANK: &str = "is blank, which may be a missing value in a table of one column: write `NA` there, or remove the line";

pub(super) fn read(
    text: impl Read + Send,
    plan: &mut Plan<'_>,
    found: &mut Collected,
) -> Result<(), String> {
    let mut pieces = Pieces { endless: "a quote is not closed", ..Pieces::of_text(text) };
    let mut first = Vec::new();
    let head = loop {
        let more = pieces.next(super::whole_lines)?;
        first.extend(&more);
        if let Some(head) = Head::find(&first, more.is_empty(), plan) {
            break head;
        }
        if more.is_empty() {
            return Ok(());
        }
    };
    let roles = head.roles(plan).map_err(|message| format!("line {}: {message}", head.top))?;
    head.describe(found);
    found.place = head.line;
    // The last lines may end inside a quoted cell.
    first.drain(..head.offset);
    let whole = |text: &[u8]| match whole_rows(text, head.separator) {
        // Blank lines stay with the row after them, so only the last piece ends with any.
        end if head.width == 1 => match text[..end].trim_ascii_end().len() {
            0 => 0,
            last => last + text[last..].iter().take_while(|byte| **byte != b'\n').count() + 1,
        },
        end => end,
    };
    pieces.rest.splice(..0, first.split_off(whole(&first)));
    let plan = &*plan;
    pieces
        .parse(first, plan, found, whole, |text| ops::vectorized!(parse(text, &head, &roles, plan)))
}

/// The first of many columns that fill consecutive slots of numbers, and these slots. It is never the first of a row.
fn longest_run(roles: &[Role]) -> (usize, Range<usize>) {
    let runs = roles[1..]
        .chunk_by(|a, b| matches!((a, b), (Role::Number(a), Role::Number(b)) if a + 1 == *b));
    match runs.max_by_key(|run| run.len()).filter(|run| run.len() >= 16) {
        Some(run @ [Role::Number(slot), ..]) => {
            let column = roles.iter().position(|role| *role == run[0]).expect("one of them");
            (column, *slot as usize..*slot as usize + run.len())
        }
        _ => (usize::MAX, 0..0),
    }
}

/// Parses whole rows. The text ends with a line end.
#[inline(always)]
fn parse(text: &[u8], head: &Head, roles: &[Role], plan: &Plan<'_>) -> Parsed {
    let mut piece = Piece::new(plan);
    piece.point = head.point;
    piece.begin_cells();
    let (mut cells, mut ends) = (Cells::new(text, head.separator), Ends::new(text, head.separator));
    // A row of empty cells in a request needs an answer. With one column, `""` is always a missing value.
    let keeps_empty = plan.purpose == Purpose::Request || head.width == 1;
    let (filler, quote) = if keeps_empty { (b' ', b' ') } else { (head.separator, b'"') };
    let last = text.trim_ascii_end().len();
    let is_blank =
        |byte: u8| byte == filler || byte == quote || matches!(byte, b' ' | b'\r' | b'\t');
    let (run_start, run) = longest_run(roles);
    let (mut start, mut line) = (0, 0);
    while start < text.len() {
        let blanks = text[start..].iter().take_while(|byte| is_blank(**byte)).count();
        if text.get(start + blanks) == Some(&b'\n')
            && (filler == head.separator || !text[start..start + blanks].contains(&head.separator))
        {
            if head.width == 1 && start < last {
                piece.refuse_row(BLANK.into());
                piece.end_row(line);
            } else if text[start..start + blanks].contains(&head.separator) {
                piece.parsed.empty.push(line);
            }
            (start, line) = (start + blanks + 1, line + 1);
            ends.seek(start);
            continue;
        }
        let (mut column, mut has_more) = (0, false);
        loop {
            if column == run_start {
                let values = &mut piece.values[run.clone()];
                column += short_numbers(text, &mut start, head.separator, values);
                ends.seek(start);
            }
            let mut end = ends.next();
            let role = roles.get(column);
            let bytes = text.get(start..).and_then(<[u8]>::first_chunk);
            match (role, bytes.and_then(|bytes| short_number(*bytes, end - start))) {
                (Some(Role::Number(slot)), Some(value)) => piece.values[*slot as usize] = value,
                _ => {
                    let Some((cell, after)) = cells.at(start, end) else {
                        piece.fail(line, "a quote is not closed".into());
                        return piece.finish(line);
                    };
                    match role {
                        Some(role) => piece.cell(*role, cell),
                        None => has_more |= !cell.trim_ascii().is_empty(),
                    }
                    if after != end {
                        end = after;
                        ends.seek(end + 1);
                    }
                }
            }
            (start, column) = (end + 1, column + 1);
            if text[end] == b'\n' {
                break;
            }
        }
        let is_short = column < roles.len();
        if is_short || has_more || column > head.width {
            piece.refuse_row(format!("{column} cells, expected {}", head.width));
        }
        piece.end_row(line);
        line += 1 + std::mem::take(&mut cells.line_breaks);
    }
    piece.finish(line)
}
