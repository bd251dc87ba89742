//! Decides the type and the style of a column from the forms of its cells.

use std::collections::HashMap;

use crate::date::{DAY_FIRST, MONTH_FIRST};
use crate::form::*;
use crate::layout::{Column, Type};
use crate::number::{UNITS, number};
use crate::options::Options;
use crate::part::Part;
use crate::rule::Rule;
use crate::source::Format;
use crate::tally::{Counts, Group};
use crate::{excerpt, spelling};

const FAMILIES: [Form; 3] = [NUMBER, DATE, BOOLEAN];
const NOTHING: Form = EMPTY | MISSING | ERROR;

fn family(kind: Type) -> Form {
    match kind {
        Type::Text => 0,
        Type::Integer | Type::Number => NUMBER,
        Type::Boolean => BOOLEAN,
        Type::Date | Type::Timestamp => DATE,
    }
}

/// What is known of a column before its cells are seen.
#[derive(Clone, Default)]
pub(crate) struct Wish<'a> {
    pub(crate) name: String,
    /// The type that the user or the model gives it.
    pub(crate) wanted: Option<Type>,
    pub(crate) is_declared: bool,
    /// Whether a cell of another type is an error.
    pub(crate) is_strict: bool,
    /// The model's column.
    pub(crate) like: Option<&'a Column>,
    /// That of Parquet.
    pub(crate) stored: Option<Column>,
}

/// A column with its cells in all parts.
pub(crate) struct Seen<'a> {
    wish: &'a Wish<'a>,
    options: &'a Options,
    /// Each with the index of its part.
    groups: Vec<(usize, Group)>,
    texts: Counts,
    family: Form,
    /// For each part, the style that most of its cells must have.
    pub(crate) styles: Vec<Option<usize>>,
}

impl<'a> Seen<'a> {
    pub(crate) fn new(
        wish: &'a Wish<'a>,
        counts: &[(&Part, &Counts)],
        options: &'a Options,
    ) -> Self {
        let (mut groups, mut texts) = (Vec::new(), Counts::default());
        for (at, (part, counts)) in counts.iter().enumerate() {
            texts.add_texts(counts);
            groups.extend(counts.groups.iter().cloned().map(|mut group| {
                let is_stored = part.format == Format::Parquet
                    && group.form & STRING != 0
                    && wish.wanted.is_none();
                if is_stored && (options.is_earlier || group.form & (DATE | MISSING) == 0) {
                    group.form = 0;
                }
                (at, group)
            }));
        }
        let mut it =
            Self { wish, options, groups, texts, family: 0, styles: vec![None; counts.len()] };
        let usual = FAMILIES
            .into_iter()
            .find(|family| it.count(*family) * 2 > it.values().map(|it| it.1.count).sum());
        let are_days = usual.is_some() && it.values().all(|it| it.1.form & CONVERTIBLE != 0);
        let usual = if are_days { Some(DATE) } else { usual };
        let stored = wish.stored.as_ref().map(|it| family(it.kind)).filter(|it| *it != 0);
        it.family = wish.wanted.map(family).or(stored).or(usual).unwrap_or(0);
        let told = match it.family {
            _ if options.is_exact => Some(0),
            NUMBER => options.decimal.map(|mark| usize::from(mark == ',')),
            _ => options.date_format.as_ref().map(|_| 0),
        };
        let mut only = vec![[0; 2]; counts.len()];
        for (part, group) in it.groups.iter().filter(|(_, group)| group.form & it.family != 0) {
            let style =
                STYLES.iter().position(|style| group.form & (STYLES[0] | STYLES[1]) == *style);
            style.into_iter().for_each(|style| only[*part][style] += group.count);
        }
        it.styles =
            only.iter().map(|[a, b]| told.or((a + b > 0).then_some(usize::from(b > a)))).collect();
        it
    }

    fn values(&self) -> impl Iterator<Item = &(usize, Group)> {
        self.groups.iter().filter(|(_, group)| group.form & NOTHING == 0)
    }

    fn find(&self, form: Form) -> Option<&(usize, Group)> {
        self.groups.iter().find(|(_, group)| group.form & form == form)
    }

    fn count(&self, form: Form) -> u64 {
        self.groups.iter().filter(|(_, it)| it.form & form == form).map(|it| it.1.count).sum()
    }

    /// Its family and style, if its own cells tell one.
    pub(crate) fn evidence(&self) -> impl Iterator<Item = (Form, usize)> {
        let is_clear =
            self.values().all(|(_, group)| group.form & self.family != 0 && group.form & CODE == 0);
        self.styles.iter().flatten().filter(move |_| is_clear).map(|style| (self.family, *style))
    }

    /// The style of the parts whose cells tell none, and the reason if that is a guess. `others`: the evidence of all columns.
    fn style(
        &self,
        parts: &[Part],
        others: &[(Form, usize)],
    ) -> Result<(Option<usize>, Option<String>), String> {
        let one = |styles: Vec<usize>| {
            styles.first().copied().filter(|first| styles.iter().all(|it| it == first))
        };
        let own = one(self.styles.iter().flatten().copied().collect());
        let other = one(others.iter().filter(|it| it.0 == self.family).map(|it| it.1).collect());
        let is_open = |(part, group): &&(usize, Group)| {
            group.form & TWO_WAYS != 0
                && group.form & self.family != 0
                && self.styles[*part].is_none()
        };
        let Some((part, group)) = self.values().find(is_open).filter(|_| own.is_none()) else {
            return Ok((own.or(other), None));
        };
        let model = self.wish.like.and_then(|it| match self.family {
            NUMBER => it.decimal.map(|mark| usize::from(mark == ',')),
            _ => it.date_format.as_ref().map(|format| usize::from(format.starts_with("%m"))),
        });
        let (separator, is_number) = (char::from(parts[*part].separator), self.family == NUMBER);
        let is_point = is_number && group.form & WHOLE[0] == 0;
        // Between commas a point is a decimal point. Commas in another column may be those of a list.
        let is_plain = is_point
            && separator == ','
            && parts[*part].format == Format::Csv
            && parts[*part].width > 1;
        let is_as_model =
            self.options.like.as_ref().is_some_and(|it| it.layout.separator == separator);
        let is_mixed = self.find(WHOLE[0] | WHOLE[1]).is_some();
        let is_dollars = matches!(group.form >> UNIT_SHIFT, 2 | 4 | 5);
        let two_ways = format!(
            "`{}` ({}) can be read in two ways",
            excerpt(&group.example),
            parts[*part].place(group.line)
        );
        let (advice, setting) = match is_number {
            true => (
                "with a decimal mark or one between thousands: write numbers as in 1234.5",
                "decimal",
            ),
            false => {
                ("with the day or the month first: write dates as in 2024-01-31", "date_format")
            }
        };
        let advice = format!("{advice}, or set `{setting}` for a flow or a feature group");
        let has_no_groups = is_number && self.wish.like.is_some_and(|it| it.has_no_groups);
        let (style, is_guess) = match (other, model) {
            _ if has_no_groups && (is_point || separator != ',') => (usize::from(!is_point), false),
            (Some(style), _) if other == model => (style, false),
            (None, Some(style)) if is_as_model || !is_number => (style, false),
            (None, Some(1)) if !is_plain => (1, true),
            (None, Some(0)) if is_point => (0, separator == ';'),
            (None, Some(0)) if separator == ';' && !is_dollars => {
                return Err(format!("{two_ways}, {advice}"));
            }
            (None, Some(0)) => (0, !is_dollars),
            _ if is_plain => (
                0,
                other == Some(1)
                    || model == Some(1)
                    || (group.form >> UNIT_SHIFT > 1 && !is_dollars)
                    || (is_mixed && self.find(TWO_WAYS | PADDED).is_some()),
            ),
            (Some(style), _) => (style, true),
            _ if is_number && is_dollars => (0, false),
            _ if is_number && separator == ';' && !is_mixed => (usize::from(!is_point), true),
            _ if is_point && separator != ';' => (0, is_mixed || separator != ','),
            _ => return Err(format!("{two_ways}, {advice}")),
        };
        if self.options.asks && is_guess && is_number && model == Some(1) {
            return Err(format!(
                "{two_ways}, because the model has learnt decimal commas: write thousands without a mark, or add a zero to the fraction"
            ));
        }
        let how = [["the day first", "the month first"], ["a decimal point", "a decimal comma"]]
            [usize::from(is_number)][style];
        Ok((Some(style), is_guess.then(|| format!("{two_ways}, and is read with {how}"))))
    }

    /// The unit of its amounts.
    fn unit(&self) -> Result<Option<String>, String> {
        let unit = |group: &Group| {
            (group.form >> UNIT_SHIFT).checked_sub(1).map(|at| UNITS[at as usize][0])
        };
        let numbers =
            || self.values().map(|it| &it.1).filter(|it| it.form & self.family & NUMBER != 0);
        let Some((first, own)) = numbers().find_map(|it| Some((it, unit(it)?))) else {
            return Ok(None);
        };
        // 0.12 may be 12 %.
        let is_other =
            |it: &&Group| unit(it).map_or(own == "%" && it.form & ROUND == 0, |other| other != own);
        let (example, model) =
            (excerpt(&first.example), self.wish.like.and_then(|it| it.unit.as_ref()));
        match (numbers().find(is_other), model.filter(|it| *it != own)) {
            _ if self.wish.like.is_some_and(|it| it.has_no_groups) => Err(format!(
                "it has `{example}`, but a model of an earlier release reads no amounts: write numbers as in 1234.5, or train it again"
            )),
            (Some(other), _) => Err(format!(
                "it has `{example}`, but also `{}`: write all in one unit",
                excerpt(&other.example)
            )),
            (_, Some(model)) => {
                Err(format!("it has `{example}`, but the model has learnt amounts in {model}"))
            }
            _ => Ok(Some(own.into())),
        }
    }

    /// Two codes such as 1.1 and 1.10.
    fn twins(&self, decimal: char) -> Option<String> {
        let mut texts = Vec::from_iter(
            self.texts.texts.keys().filter_map(|it| Some((number(it, decimal)?.to_bits(), it))),
        );
        texts.sort_unstable();
        let two = texts
            .windows(2)
            .find(|two| two[0].0 == two[1].0 && two[1].1.starts_with(&**two[0].1))?;
        Some(format!("`{}` and `{}` are the same number", excerpt(two[0].1), excerpt(two[1].1)))
    }

    fn as_text(&self, column: &Column, notes: &mut Vec<String>) -> HashMap<String, String> {
        let mut counts =
            Vec::from_iter(self.texts.texts.iter().map(|(text, count)| (&**text, *count)));
        counts.sort_unstable();
        if let Some((text, _)) =
            counts.iter().find(|(text, _)| is_total(text)).filter(|_| column.doubt.is_empty())
        {
            notes.push(format!(
                "it has `{}`: remove rows of totals, if these are any",
                excerpt(text)
            ));
        }
        let pairs = if self.texts.has_more_texts { Vec::new() } else { spelling::merged(&counts) };
        if let Some((rare, usual)) =
            pairs.first().map(|(a, b)| (excerpt(counts[*a].0), excerpt(counts[*b].0)))
        {
            let verb =
                if self.options.merges { "is read as" } else { "seems to be another spelling of" };
            let more = if pairs.len() > 1 {
                format!(", and so for {} more", pairs.len() - 1)
            } else {
                String::new()
            };
            notes.push(format!("`{rare}` {verb} `{usual}`{more}"));
        }
        pairs
            .iter()
            .filter(|_| self.options.merges)
            .map(|(a, b)| (counts[*a].0.into(), counts[*b].0.into()))
            .collect()
    }

    /// The column and the rule for its cells. Notes and errors do not name it.
    pub(crate) fn decide(
        &self,
        parts: &[Part],
        others: &[(Form, usize)],
        notes: &mut Vec<String>,
    ) -> Result<(Column, Rule), String> {
        let (wish, options, is_wanted) = (self.wish, self.options, self.wish.wanted.is_some());
        let stored = wish.stored.clone().unwrap_or_default();
        let is_blank = self.groups.iter().all(|(_, group)| group.form == EMPTY);
        let mut column = Column { name: wish.name.clone(), is_blank, ..Column::default() };
        let mut rule = Rule {
            name: wish.name.clone(),
            categories: wish.like.and_then(|it| it.categories.clone()),
            ..Rule::default()
        };
        let at = |(part, group): &(usize, Group)| {
            format!("`{}` ({})", excerpt(&group.example), parts[*part].place(group.line))
        };
        let twins = self.twins('.').filter(|_| self.family == NUMBER && !is_wanted);
        let is_string = self.find(NUMBER | STRING).is_some();
        let code = self.find(CODE).map(|it| format!("{} would change as a number", at(it)));
        let code = code
            .or(twins.clone().filter(|_| is_string))
            .filter(|_| self.family == NUMBER && !is_wanted && stored.kind != Type::Number);
        if self.family == 0 || code.is_some() || stored.usual.is_some() {
            let is_almost = self.values().all(|(_, it)| it.form & ALMOST != 0) && !is_wanted;
            let almost = self
                .values()
                .next()
                .filter(|_| is_almost)
                .map(|it| format!("{} is no known form of numbers or dates", at(it)));
            (column.usual, column.doubt) = (stored.usual, code.or(almost).unwrap_or(stored.doubt));
            notes.extend(
                (!column.doubt.is_empty()).then(|| format!("it is text: {}", column.doubt)),
            );
            rule.spellings = self.as_text(&column, notes);
            return Ok((column, rule));
        }
        let (style, unit) = (self.style(parts, others), self.unit());
        let common = style.as_ref().ok().and_then(|it| it.0);
        let style_of = |part: &usize| self.styles[*part].or(common).unwrap_or(0);
        let fits = |(part, group): &&(usize, Group)| {
            let is_styled = self.family == BOOLEAN || group.form & STYLES[style_of(part)] != 0;
            (group.form & self.family != 0 && is_styled)
                || group.form & CONVERTIBLE != 0
                || (is_wanted && self.family == NUMBER && group.form & BOOLEAN != 0)
        };
        let is_whole = |(part, group): &&(usize, Group)| {
            group.form & (WHOLE[style_of(part)] | BOOLEAN | CONVERTIBLE) != 0
        };
        let is_round = |it: &&(usize, Group)| is_whole(it) || it.1.form & ROUND != 0;
        let fitting = || self.values().filter(fits);
        let are_whole = fitting().all(|it| is_whole(&it));
        let are_round =
            fitting().all(|it| is_round(&it) && it.1.form & (CODE | LONG) != CODE | LONG);
        rule.kind =
            match (self.family, wish.wanted.unwrap_or(stored.kind)) {
                (BOOLEAN, _) => Type::Boolean,
                (_, kind) if kind != Type::Text && (wish.is_declared || kind != Type::Integer) => {
                    kind
                }
                (NUMBER, kind) if kind == Type::Integer || self.find(LONG).is_some() => {
                    if are_round { Type::Integer } else { Type::Number }
                }
                (NUMBER, _) if are_whole => Type::Integer,
                (NUMBER, _) => Type::Number,
                _ if are_whole => Type::Date,
                _ => Type::Timestamp,
            };
        let is_too_fine = |it: &&(usize, Group)| match rule.kind {
            Type::Integer => !is_round(it),
            Type::Date => !is_whole(it) && wish.is_declared,
            _ => false,
        };
        let misfit = self
            .values()
            .filter(|it| !fits(it) || is_too_fine(it))
            .min_by_key(|(part, it)| (*part, it.line));
        let misfit = misfit.map(|it| {
            match self.values().find(|other| {
                fits(other) && other.1.form & (STYLES[0] | STYLES[1]) != STYLES[0] | STYLES[1]
            }) {
                Some(other) if it.1.form & self.family != 0 && !fits(&it) => format!(
                    "its forms are mixed: it has {}, but also {}; write all in one form",
                    at(it),
                    at(other)
                ),
                _ if it.1.example.parse().is_ok_and(f64::is_infinite) => {
                    format!("{} is infinite, expected {}", at(it), rule.kind.expected())
                }
                _ => format!(
                    "it has {}, expected {}",
                    at(it),
                    if rule.kind == Type::Integer && !wish.is_declared {
                        "a number"
                    } else {
                        rule.kind.expected()
                    }
                ),
            }
        });
        // A spreadsheet converts the dates whose day can be a month, and leaves the others.
        let unslashed = self.values().find(|it| it.1.form & (DATE | SLASHED) == DATE);
        let halved = self
            .find(SLASHED)
            .zip(unslashed)
            .filter(|(a, b)| a.0 == b.0 && !is_wanted && options.date_format.is_none());
        let halved = halved.map(|(a, b)| {
            format!(
                "its forms are mixed: it has {}, but also {}; write all in one form",
                at(a),
                at(b)
            )
        });
        let unreadable = style.clone().err().or(unit.clone().err()).or(halved);
        rule.style = common.unwrap_or(0);
        rule.doubt = unreadable.clone();
        rule.has_zone = wish.like.is_some_and(|it| it.zone.is_some());
        rule.keeps_codes = !is_wanted && stored.kind == Type::Text;
        rule.date_format = options.date_format.clone().or_else(|| {
            wish.like?.date_format.clone().filter(|it| ![DAY_FIRST, MONTH_FIRST].contains(&&**it))
        });
        if let Some(doubt) = unreadable.or(misfit.filter(|_| !(is_wanted && options.drops_misfits)))
        {
            if wish.is_strict {
                return Err(doubt);
            }
            // Nobody asked for a column that the model does not use.
            notes.extend(
                (options.like.is_none() || options.is_lenient)
                    .then(|| format!("it is text: {doubt}")),
            );
            return Ok((Column { usual: Some(rule.kind), doubt, ..column }, rule));
        }
        column.kind = rule.kind;
        column.unit = unit?;
        notes.extend(style?.1);
        let first = self.styles.iter().flatten().next().copied().or(common);
        if self.family == NUMBER {
            column.decimal = first.map(|style| ['.', ','][style]);
        } else if self.family == DATE {
            let order = first
                .filter(|_| self.find(SLASHED).is_some())
                .map(|style| [DAY_FIRST, MONTH_FIRST][style].into());
            column.date_format = rule.date_format.clone().or(order);
            column.zone = stored.zone.or_else(|| {
                self.find(ZONED)
                    .or(self.find(NUMBER | CONVERTIBLE).filter(|_| rule.has_zone))
                    .map(|_| "offset".into())
            });
        }
        let model = wish.like.cloned().unwrap_or_default();
        let tells_order = |format: &String| format.starts_with("%d") || format.starts_with("%m");
        let remarks = [
            self.find(SHORT_YEAR).map(|it| format!("{} has no century, so its years are read as 1969 to 2068", at(it))),
            self.find(SLASHED).zip(rule.date_format.as_ref().filter(|it| !tells_order(it))).map(|(it, format)| format!("{} is not written as {format}, and is read with the day first", at(it))),
            (column.decimal == Some(',') && self.styles.contains(&Some(1)) && model.decimal != Some(',')).then(|| "its numbers have a decimal comma".into()),
            column.unit.as_ref().filter(|_| model.unit.is_none()).map(|unit| format!("its amounts in {unit} are read as numbers")),
            model.date_format.zip(column.date_format.as_ref()).filter(|(a, b)| a != *b).map(|(a, b)| format!("its dates are read as {b}, although the model has learnt {a}")),
            self.values().find(|it| model.unit.as_deref() == Some("%") && column.unit.is_none() && it.1.form & ROUND == 0 && it.1.example.starts_with('0')).map(|it| format!("the model has learnt percent, so {} is less than 1 %", at(it))),
            self.find(ERROR).map(|it| format!("{} is an error of a spreadsheet, and is read as missing", at(it))),
            self.find(NUMBER | CONVERTIBLE).filter(|_| self.family == DATE && rule.date_format.is_none()).map(|it| format!("the number {} is read as a date", at(it))),
            self.values().find(|it| rule.kind == Type::Date && !is_whole(it)).map(|it| format!("only the day of {} is used", at(it))),
            self.values().find(|it| column.zone.is_some() && model.zone.as_ref().is_none_or(|it| it == "offset") && it.1.form & (ZONED | NUMBER) == 0).map(|it| format!("{} has no zone, unlike other times, and counts as UTC", at(it))),
            twins.map(|it| format!("{it}: if they are codes, declare the column as text")),
            (is_string && !is_wanted).then(|| "it is text in the source, and is read as numbers: if they are codes, declare the column as text".into()),
        ];
        notes.extend(remarks.into_iter().flatten());
        Ok((column, rule))
    }
}
