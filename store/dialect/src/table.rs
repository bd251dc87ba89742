//! Makes one table of files: matches their columns, looks at their cells, and decides the layout.

use std::collections::HashSet;
use std::sync::Arc;

use crate::columns::Seen;
use crate::head::NO_SEPARATOR;
use crate::layout::{Layout, Type};
use crate::matching::match_columns;
use crate::notes::Notes;
use crate::options::Options;
use crate::part::Part;
use crate::source::{Format, Source};
use crate::tally::Tally;
use crate::{excerpt, tail};

/// What a glance reads.
const GLANCE_BYTES: usize = 1 << 19;

/// Files whose layout is decided.
#[derive(Clone)]
pub struct Table {
    /// How they are read.
    pub layout: Layout,
    /// What was guessed or skipped. Users must see them.
    pub notes: Vec<String>,
    /// The files that have cells.
    pub parts: Vec<Part>,
    /// Whether all rows were looked at.
    pub is_sure: bool,
}

impl Table {
    /// Decides from all rows.
    ///
    /// # Errors
    /// When a file is no table, the files differ, or cells do not fit a declared type or the model.
    pub fn open(sources: Vec<Source>, options: &Options) -> Result<Self, String> {
        Self::new(sources, options, usize::MAX)
    }

    /// Decides from the first rows. If a later one does not fit, [`Table::open`] knows why.
    ///
    /// # Errors
    /// As for `open`.
    pub fn glance(sources: Vec<Source>, options: &Options) -> Result<Self, String> {
        let first = Self::new(sources.clone(), options, GLANCE_BYTES);
        // Later rows may settle a doubt.
        let is_clear = |it: &Self| {
            it.is_sure
                || it.parts.iter().all(|it| it.format == Format::Parquet)
                || it.layout.columns.iter().all(|it| it.usual.is_none() && !it.is_blank)
        };
        first.ok().filter(is_clear).map_or_else(|| Self::open(sources, options), Ok)
    }

    fn new(sources: Vec<Source>, options: &Options, mut bytes: usize) -> Result<Self, String> {
        options.check()?;
        let mut options = options.clone();
        options.missing.extend(options.like.iter().flat_map(|it| it.layout.missing.clone()));
        let given = options.like.iter().flat_map(|it| &it.layout.columns).find_map(|it| {
            it.date_format.clone().filter(|it| !it.contains("%d/%m/%Y") && !it.contains("%m/%d/%Y"))
        });
        options.date_format = options.date_format.or(given);
        let (options, is_glance) = (Arc::new(options), bytes < usize::MAX);
        let (mut notes, mut parts) = (Notes::new(sources.len()), Vec::<Part>::new());
        for source in sources {
            let known = parts.first().map(|first| first.header.as_deref().unwrap_or_default());
            let (name, mut own) = (source.name.clone(), Vec::new());
            let part = Part::open(source, &options, known, (is_glance, b'"'), &mut own);
            parts.extend(
                Some(part.map_err(|error| format!("{name} {error}"))?).filter(|it| it.width > 0),
            );
            notes.add(&name, own);
        }
        let wishes = match_columns(&mut parts, &options, &mut notes)?;
        let wanted = Vec::from_iter(wishes.iter().map(|it| it.wanted));
        let (mut tallies, mut limit) = (Vec::new(), options.limit.unwrap_or(u64::MAX));
        for part in &mut parts {
            let mut own = Vec::new();
            if is_glance && bytes > 0 && part.format == Format::Parquet {
                part.glance()?;
            }
            let tally = look(part, &wanted, limit, bytes, &mut own)?;
            notes.add(&part.name, own);
            limit -= if options.limit.is_some() { tally.rows.min(limit) } else { 0 };
            bytes -= if is_glance { tally.bytes.min(bytes) } else { 0 };
            tallies.push(tally);
        }
        let counts = |at: usize| {
            Vec::from_iter(parts.iter().zip(&tallies).map(|(part, it)| (part, &it.columns[at])))
        };
        let seen = Vec::from_iter(
            wishes.iter().enumerate().map(|(at, wish)| Seen::new(wish, &counts(at), &options)),
        );
        let evidence = Vec::from_iter(HashSet::<(u32, usize)>::from_iter(
            seen.iter().flat_map(Seen::evidence),
        ));
        let (mut columns, mut rules, mut kept) = (Vec::new(), Vec::new(), Vec::new());
        let header = parts.iter().find_map(|part| part.header.as_ref());
        for (at, seen) in seen.iter().enumerate() {
            let (name, mut own) = (excerpt(&wishes[at].name), Vec::new());
            let (mut column, rule) = seen
                .decide(&parts, &evidence, &mut own)
                .map_err(|it| format!("column `{name}`: {it}"))?;
            let is_unnamed = wishes[at].like.is_none()
                && column.name == format!("_c{at}")
                && header.is_none_or(|it| it.get(at) != Some(&column.name));
            // Spreadsheets leave empty columns around a table, and some programs end each line with a separator.
            let is_padding = is_unnamed
                && column.is_blank
                && at + wishes.len() > 1
                && (header.is_some() || at + 1 == wishes.len());
            if !is_padding && !column.name.starts_with("__index_level_") {
                column.is_index =
                    at == 0 && header.is_some() && (is_unnamed || column.name == "Unnamed: 0");
                own.extend(
                    (is_unnamed && header.is_some() && options.like.is_none())
                        .then(|| format!("it is column {}, which has no name", at + 1)),
                );
                own.into_iter().for_each(|note| notes.of_column(&name, note));
                columns.push(column);
                rules.push(rule);
                kept.push(at);
            }
        }
        let styles = Vec::from_iter(seen.into_iter().map(|it| it.styles));
        let first = parts.first().map_or(b',', |part| part.separator);
        let has_commas = columns.iter().any(|it| it.decimal == Some(','));
        let separator =
            if first == NO_SEPARATOR { if has_commas { ';' } else { ',' } } else { first.into() };
        let layout = Layout {
            separator,
            has_header: header.is_some(),
            missing: options.missing.clone(),
            columns,
        };
        let rules = Arc::new(rules);
        for (index, part) in parts.iter_mut().enumerate() {
            part.places = kept.iter().map(|at| part.places[*at].clone()).collect();
            (part.styles, part.rules) =
                (kept.iter().map(|at| styles[*at][index]).collect(), rules.clone());
            part.is_clean = part.is_clean_with(&tallies[index], &kept);
        }
        Ok(Self {
            layout,
            notes: notes.finish(),
            is_sure: parts.iter().all(|part| part.is_sure),
            parts,
        })
    }
}

/// Counts the cells of a part, without what turns out to be no row.
fn look(
    part: &mut Part,
    wanted: &[Option<Type>],
    limit: u64,
    bytes: usize,
    notes: &mut Vec<String>,
) -> Result<Tally, String> {
    let mut tally = Tally::of(part, wanted, limit, bytes);
    // Most files with tabs have no quoting, so a quote is a letter like any other.
    if part.separator == b'\t'
        && tally.as_ref().map_or_else(|it| it.contains("quote"), |it| it.swallowed.is_some())
    {
        part.quote = b'\n';
        notes.push("a quote is not closed in its line, so all quotes are read as text".into());
        tally = Tally::of(part, wanted, limit, bytes);
    }
    let mut tally = tally?;
    notes.extend(tally.swallowed.map(|line| {
        format!("a quote in line {line} makes one cell of several lines that look like rows")
    }));
    notes.extend(
        tally
            .encoding
            .filter(|_| part.options.encoding.is_none())
            .map(|it| format!("the text is not UTF-8, and is converted from {it}")),
    );
    notes.extend(
        tally.headers.first().map(|line| format!("line {line} is skipped: it is the header again")),
    );
    part.holes = tally.headers.iter().map(|line| *line..line + 1).collect();
    if tally.is_whole && tally.rows < limit {
        let end = tail::end_of(part, &tally.last, tally.empty, notes)?;
        part.holes.retain(|hole| end.is_none_or(|end| hole.end <= end));
        part.holes.extend(end.map(|end| end..u64::MAX));
    }
    if !part.holes.is_empty() {
        tally = Tally::of(part, wanted, limit, bytes)?;
    }
    part.is_recoded = tally.encoding.is_some();
    part.is_sure = tally.is_whole || (bytes == usize::MAX);
    Ok(tally)
}
