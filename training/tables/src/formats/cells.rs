//! Tables of cells, in any format that `sniff` reads. It decides how they were saved; this file gives each cell its role.

use std::ops::Range;

use data::excerpt;
use sniff::split::{Cells, Ends, short_numbers};
use sniff::{Block, Format, Part, Place, Source, Table, Type};

use super::collect;
use crate::cell::{Cell, decimal, short_number};
use crate::collected::Collected;
use crate::columns::{Kind, Role, label_among};
use crate::inputs::Form;
use crate::options::items;
use crate::piece::{Parsed, Piece};
use crate::plan::{Plan, Purpose};

/// Adds the rows of some files. An error names its file.
pub(crate) fn read(
    sources: Vec<Source>,
    plan: &mut Plan<'_>,
    found: &mut Collected,
) -> Result<(), String> {
    let mut options = sniff::Options { names: plan.label_names(), ..plan.told.clone() };
    let form = plan.columns.is_some().then(|| plan.form()).transpose()?;
    match &form {
        Some(form) => options.like = Some(form.inputs.clone()),
        None => declare(&sources, plan, &mut options)?,
    }
    options.is_request = plan.purpose == Purpose::Request;
    // Other rows that do not fit are listed and left out.
    options.drops_misfits = !options.is_request;
    options.merges = form.is_none();
    // Each cell is checked below, and nothing in a clean text is guessed.
    options.limit = (options.is_exact && options.is_request).then_some(1);
    let names: Vec<String> = sources.iter().map(|source| source.name.clone()).collect();
    let table = open(sources, &options, plan.is_thorough || options.is_request)?;
    if table.parts.is_empty() || table.layout.columns.is_empty() {
        names.into_iter().for_each(|name| found.findings.not_data("holds no rows", name));
        return Ok(());
    }
    let roles = match &form {
        Some(form) => roles_like(&table, form, plan),
        None => plan.begin(&table),
    };
    let roles = roles.map_err(|message| format!("{}: {message}", table.parts[0].name))?;
    found.guessed = plan.guessed();
    // The cells of such a column are not read as text here: those that do not fit are listed.
    let mixed = table.layout.columns.iter().filter(|column| column.usual.is_some());
    let mixed: Vec<String> = mixed.map(|column| format!("it is text: {}", column.doubt)).collect();
    let notes = table.notes.iter().filter(|note| !mixed.iter().any(|it| note.ends_with(it)));
    notes.for_each(|note| found.findings.note(note));
    let plan = &*plan;
    for name in names.into_iter().filter(|name| table.parts.iter().all(|it| it.name != *name)) {
        found.findings.not_data("holds no rows", name);
    }
    for part in &table.parts {
        let (mut reader, before) = (Reader::of(&table, part, &roles), found.seen);
        found.begin(&part.name, if part.format == Format::Csv { "line" } else { "row" }, 0);
        found.is_wary = !table.is_sure;
        let wanted = reader.take_numbers(plan);
        part.with_blocks(&wanted, |blocks| {
            collect(blocks, plan, found, |it| reader.parse(it, plan))
        })?;
        found.is_wary = false;
        found.end(before);
    }
    Ok(())
}

/// Adds the rows of a request that has nothing but plain numbers, known categories and commas, and returns whether it has.
/// Nothing about such a text is left to decide, and callers wait for each microsecond.
pub(crate) fn read_plain(
    body: &[u8],
    plan: &Plan<'_>,
    found: &mut Collected,
) -> Result<bool, String> {
    let first = body.split(|byte| *byte == b'\n').next().unwrap_or_default().trim_ascii_end();
    let width = first.iter().filter(|byte| **byte == b',').count() + 1;
    let fits = width > 1
        && first.last() != Some(&b',')
        // Data frames number their columns.
        && !first.starts_with(b"0,1,2")
        && plan.takes_plain_numbers();
    let Some(Ok(roles)) = fits.then(|| plan.by_place(width, plan.label_size)) else {
        return Ok(false);
    };
    let is_plain = |byte: &u8| byte.is_ascii_digit() | matches!(byte, b',' | b'.' | b'-' | b'\n');
    let has_only_numbers =
        plan.categories.is_empty() && body.iter().fold(true, |all, byte| all & is_plain(byte));
    if !(has_only_numbers || str::from_utf8(body).is_ok_and(|text| is_known(text, &roles, plan))) {
        return Ok(false);
    }
    let of = |role| Use { role, is_text: matches!(role, Role::Category(_)), ..Use::default() };
    let uses = roles.into_iter().map(of).collect();
    let reader =
        Reader { part: None, uses, others: Vec::new(), numbers: Vec::new(), is_sure: true };
    found.begin("request", "line", 0);
    let block = Block { text: [body, b"\n"].concat(), line: 1, numbers: Vec::new() };
    found.add(plan, reader.parse(&block, plan)).map(|()| true)
}

/// Whether each line has cells as the model has learnt them, and a number, so that it is no header.
fn is_known(text: &str, roles: &[Role], plan: &Plan<'_>) -> bool {
    let fits = |(cell, role): (&str, &Role)| match role {
        _ if cell.is_empty() => true,
        Role::Number(_) => decimal(cell.as_bytes(), cell.len()).is_some(),
        Role::Category(slot) => plan.categories.get(*slot as usize).is_some_and(|it| it.has(cell)),
        _ => cell.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte)),
    };
    let is_number =
        |(cell, role): (&str, &Role)| matches!(role, Role::Number(_)) && !cell.is_empty();
    !text.contains('"')
        && text.lines().all(|line| {
            let cells = || line.split(',').zip(roles);
            let commas = line.bytes().filter(|byte| *byte == b',').count();
            commas + 1 == roles.len() && cells().any(is_number) && cells().all(fits)
        })
}

fn open(sources: Vec<Source>, options: &sniff::Options, is_whole: bool) -> Result<Table, String> {
    // Later rows can have another unit, or fill a column that seems to be padding.
    let is_settled = |table: &Table| {
        let columns = &table.layout.columns;
        let is_padded = |it: &Part| it.format == Format::Csv && it.width > columns.len();
        table.is_sure
            || !(columns.iter().any(|it| it.unit.is_some()) || table.parts.iter().any(is_padded))
    };
    let first = (!is_whole).then(|| Table::glance(sources.clone(), options)).transpose()?;
    first.filter(is_settled).map_or_else(|| Table::open(sources, options), Ok)
}

/// Declares the columns that the job names as text, so that `007` and `7` stay apart, and unused cells are never wrong.
fn declare(
    sources: &[Source],
    plan: &Plan<'_>,
    options: &mut sniff::Options,
) -> Result<(), String> {
    let named = [&plan.options.categorical_columns, &plan.options.ignored_columns];
    let named: Vec<String> = named.into_iter().flat_map(|list| items(list)).collect();
    if named.is_empty() {
        return Ok(());
    }
    options.names.extend(named.iter().cloned());
    let first = sniff::Options { limit: Some(100), ..options.clone() };
    let first = Table::open(sources.to_vec(), &first)?;
    let columns = crate::columns::Columns::of(&first);
    for at in named.iter().filter_map(|name| columns.find("", name).ok()) {
        options.types.insert(first.layout.columns[at].name.clone(), Type::Text);
    }
    Ok(())
}

/// The role of each column of a table that was read like that of training.
fn roles_like(table: &Table, form: &Form, plan: &Plan<'_>) -> Result<Vec<Role>, String> {
    let (columns, known) = (&table.layout.columns, &form.inputs.layout);
    let fields = table.parts.iter().filter(|part| part.format == Format::Json && !known.has_header);
    if let Some(names) = fields.filter_map(|part| part.header.as_ref()).next() {
        return Err(format!(
            "has the fields {}, but the training data had no names: write `{{\"features\": [1, 2, …]}}`",
            crate::columns::listed(names)
        ));
    }
    let mut roles = form.roles_of(columns.iter().map(|column| column.name.as_str()));
    let is_amount = |(column, role): &(&sniff::Column, &Role)| {
        plan.is_earlier && column.unit.is_some() && matches!(role, Role::Number(_))
    };
    if let Some((column, _)) = columns.iter().zip(&roles).find(is_amount) {
        return Err(format!(
            "column `{}` has amounts, which a model of an earlier release does not read: write numbers \
             as in 1234.5, or train it again",
            excerpt(&column.name)
        ));
    }
    // Only the channel `test` of anomalies has labels.
    let names: Vec<&str> = columns.iter().map(|column| column.name.as_str()).collect();
    let label = label_among(&names, plan.target).filter(|at| roles[*at] == Role::Skip);
    if let Some(at) =
        label.filter(|_| plan.count(Kind::Label) == 0 && !roles.contains(&Role::Label))
    {
        roles[at] = Role::Label;
    }
    Ok(roles)
}

/// Whether a text begins with a 0 and more digits.
#[inline(always)]
fn may_be_code(text: &[u8]) -> bool {
    text.first_chunk().is_some_and(|[first, next]| (*first == b'0') & next.is_ascii_digit())
}

/// The number that the first `length` bytes are, if it is short and needs no cleaning.
#[inline(always)]
fn plain_number(text: &[u8], length: usize, is_formatted: bool) -> Option<f32> {
    if (length > 2) & may_be_code(text) {
        return None;
    }
    match text.first_chunk().and_then(|bytes| short_number(*bytes, length)) {
        None if !(is_formatted && text[..length].contains(&b'.')) => decimal(text, length),
        short => short,
    }
}

/// What becomes of one cell of each row.
#[derive(Clone, Copy, Default)]
struct Use {
    role: Role,
    /// Its column in the table.
    column: usize,
    /// Whether a number with a point must be cleaned, too.
    is_formatted: bool,
    /// Whether it is text, in which `1.0` is not `1`, and `NA` is not missing.
    is_text: bool,
    /// Whether its column has nothing but numbers.
    is_numeric: bool,
}

/// Parses the blocks of one file.
struct Reader<'a> {
    /// Absent for a plain request.
    part: Option<&'a Part>,
    /// One for each cell.
    uses: Vec<Use>,
    /// The columns that no cell has, with their text.
    others: Vec<(Use, &'a str)>,
    /// One for each column of a block's `numbers`.
    numbers: Vec<Use>,
    is_sure: bool,
}

impl<'a> Reader<'a> {
    fn of(table: &Table, part: &'a Part, roles: &[Role]) -> Self {
        let (mut uses, mut others) = (vec![Use::default(); part.width], Vec::new());
        for (column, (place, role)) in part.places.iter().zip(roles).enumerate() {
            let (mut clean, read) = (String::new(), &table.layout.columns[column]);
            let is_formatted =
                part.clean(column, "1.250", true, &mut clean).is_err() || clean != "1.250";
            let is_text = read.usual.unwrap_or(read.kind) == Type::Text;
            let is_numeric = matches!(read.kind, Type::Integer | Type::Number);
            let it = Use { role: *role, column, is_formatted, is_text, is_numeric };
            match place {
                Place::Cell(at) => uses[*at] = it,
                Place::Partition(text) => others.push((it, text.as_str())),
                Place::Absent => others.push((it, "")),
            }
        }
        Self { part: Some(part), uses, others, numbers: Vec::new(), is_sure: table.is_sure }
    }

    /// What is wanted of each cell. Numbers that the file has stored as such are taken without a text.
    fn take_numbers(&mut self, plan: &Plan<'_>) -> Vec<Option<Type>> {
        let wanted = |it: &mut Use| match it.role {
            Role::Skip => None,
            Role::Label if plan.purpose == Purpose::Request => None,
            Role::Label if plan.has_classes() => Some(Type::Text),
            Role::Number(_) | Role::Label
                if self.part.is_some_and(|part| part.has_numbers(it.column)) =>
            {
                self.numbers.push(std::mem::take(it));
                Some(Type::Number)
            }
            _ => Some(Type::Text),
        };
        self.uses.iter_mut().map(wanted).collect()
    }

    /// The first of many cells that fill consecutive slots of numbers, and these slots. It is never the first of a row.
    fn longest_run(&self) -> (usize, Range<usize>) {
        let follows = |a: &Use, b: &Use| matches!((a.role, b.role), (Role::Number(a), Role::Number(b)) if a + 1 == b);
        let run = self.uses[1..].chunk_by(follows).max_by_key(|run| run.len());
        match run.filter(|run| run.len() >= 16) {
            Some(run @ [Use { role: role @ Role::Number(slot), .. }, ..]) => {
                let at = self.uses.iter().position(|it| it.role == *role).expect("one of them");
                (at, *slot as usize..*slot as usize + run.len())
            }
            _ => (usize::MAX, 0..0),
        }
    }

    #[inline(always)]
    fn cell(&self, it: Use, cell: &[u8], is_quoted: bool, piece: &mut Piece<'_>) {
        match it.role {
            Role::Skip => {}
            Role::Label if piece.plan.purpose == Purpose::Request => {}
            Role::Category(_) | Role::Label if it.is_text && piece.recall(it.role, cell) => {}
            _ if Self::plain_cell(it, cell.trim_ascii(), piece) => {}
            _ => self.other_cell(it, cell, is_quoted, piece),
        }
    }

    /// Takes a number that cleaning would not change, and returns whether the cell is one.
    fn plain_cell(it: Use, cell: &[u8], piece: &mut Piece<'_>) -> bool {
        let is_short = || decimal(cell, cell.len()).is_some();
        match it.role {
            _ if may_be_code(cell) || (it.is_formatted && cell.contains(&b'.')) => return false,
            Role::Number(_) if cell.is_empty() => piece.value(it.role, f32::NAN),
            Role::Number(slot) => match Cell::of(cell) {
                Cell::Number(value) if (!it.is_formatted && cell.contains(&b'.')) || is_short() => {
                    piece.values[slot as usize] = value;
                }
                _ => return false,
            },
            _ if it.is_numeric && !cell.starts_with(b"-0") && is_short() => {
                piece.cell(it.role, cell)
            }
            _ => return false,
        }
        true
    }

    fn other_cell(&self, it: Use, cell: &[u8], is_quoted: bool, piece: &mut Piece<'_>) {
        let Ok(text) = str::from_utf8(cell) else {
            return piece.refuse(|| "is not UTF-8, unlike the rest: save the file as UTF-8".into());
        };
        let part = match self.part {
            Some(part) => part,
            None if it.is_text => return piece.text(it.role, cell, text),
            None => return piece.cell(it.role, cell),
        };
        let mut clean = std::mem::take(&mut piece.scratch);
        clean.clear();
        let is_number = match it.role {
            Role::Label => !piece.plan.has_classes(),
            role => matches!(role, Role::Number(_)),
        };
        let is_amount = || {
            let is_sign = |it: char| !(it.is_ascii_digit() || ".,+-eE \r".contains(it));
            text.contains(is_sign) && text.contains(|it: char| it.is_ascii_digit())
        };
        match part.clean(it.column, text, is_quoted, &mut clean) {
            // All rows must tell whether the column has one unit.
            Ok(()) if !self.is_sure && is_number && !clean.is_empty() && is_amount() => {
                piece.refuse(String::new);
            }
            Ok(()) if it.is_text && !is_number => piece.text(it.role, cell, &clean),
            Ok(()) => piece.cell(it.role, clean.as_bytes()),
            Err(_) if self.is_sure && !is_number => piece.cell(it.role, cell),
            Err(_) if it.role == Role::Label && !piece.plan.needs_label() => piece.label(cell),
            Err(reason) => {
                let advice = piece.advice();
                piece.refuse(|| reason + if it.role == Role::Label { "" } else { advice });
            }
        }
        piece.scratch = clean;
    }

    fn parse(&self, block: &Block, plan: &Plan<'_>) -> Parsed {
        ops::vectorized!(self.rows(block, plan))
    }

    #[inline(always)]
    fn rows(&self, block: &Block, plan: &Plan<'_>) -> Parsed {
        let (text, mut line, mut row) = (&block.text[..], block.line, 0);
        let (mut piece, width) = (Piece::new(plan), self.uses.len());
        piece.begin_cells();
        let (separator, quote, least, format) = match self.part {
            Some(part) => (part.separator, part.quote, part.least, part.format),
            None => (b',', b'"', width, Format::Csv),
        };
        let (mut cells, mut ends) =
            (Cells::new(text, separator, quote), Ends::new(text, separator));
        let has_records = width == 1 || matches!(format, Format::Json | Format::Parquet);
        let is_blank = |byte: &&u8| **byte == separator || b" \r\t\"".contains(byte);
        let (mut start, (run_start, run)) = (0, self.longest_run());
        while start < text.len() {
            let blanks = &text[start..start + text[start..].iter().take_while(is_blank).count()];
            if text[start + blanks.len()] == b'\n' {
                let has_cells = blanks.contains(&separator);
                if width == 1 && format == Format::Csv && !blanks.contains(&b'"') {
                    piece.parsed.notes.push(("a blank line is read as a missing value", line));
                }
                // A row of empty cells in a request needs an answer.
                if !(has_records || (has_cells && plan.purpose == Purpose::Request)) {
                    let note = ("rows with only empty cells are skipped", line);
                    piece.parsed.notes.extend(has_cells.then_some(note));
                    (start, line) = (start + blanks.len() + 1, line + 1);
                    ends.seek(start);
                    continue;
                }
            }
            let (mut column, mut has_more) = (0, false);
            loop {
                if column == run_start {
                    let values = &mut piece.values[run.clone()];
                    column += short_numbers(text, &mut start, separator, values);
                    ends.seek(start);
                }
                let (mut end, it) = (ends.next(), self.uses.get(column));
                let (rest, length) = (&text[start..], end - start);
                match it {
                    Some(Use { role: Role::Skip, .. }) if length == 0 => {}
                    Some(Use { role: Role::Number(slot), is_formatted, .. })
                        if let Some(value) = plain_number(rest, length, *is_formatted) =>
                    {
                        piece.values[*slot as usize] = value;
                    }
                    _ => {
                        let Some((cell, after)) = cells.at(start, end) else {
                            piece.fail(line, "a quote is not closed".into());
                            return piece.finish(0);
                        };
                        match it {
                            Some(it) => self.cell(*it, cell, text[start] == quote, &mut piece),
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
            let lacking = self.uses.iter().skip(column).map(|it| (it, ""));
            for (it, text) in lacking.chain(self.others.iter().map(|(it, text)| (it, *text))) {
                self.cell(*it, text.as_bytes(), false, &mut piece);
            }
            for (it, values) in self.numbers.iter().zip(&block.numbers) {
                match values[row] {
                    // The rules for texts know what such a number is.
                    huge if huge.abs() > i64::MAX as f64 => {
                        self.other_cell(*it, format!("{huge:?}").as_bytes(), false, &mut piece);
                    }
                    value => piece.value(it.role, value as f32),
                }
            }
            if column < least || has_more {
                piece.refuse_row(format!("{column} cells, expected {width}"));
            }
            piece.end_row(line);
            (line, row) = (line + 1 + std::mem::take(&mut cells.line_breaks), row + 1);
        }
        piece.finish(0)
    }
}
