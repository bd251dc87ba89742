//! Infers a column's type and style from the forms of its cells.
//!
//! A cell's *form* is a bit set of the ways it can be parsed (`form.rs`). A *family* is number,
//! date or boolean. *Style* 0 means a decimal point or day-first dates, and style 1 a decimal comma
//! or month-first dates. A *part* is one file of the table.

use std::collections::HashMap;

use crate::date::{DAY_FIRST, MONTH_FIRST};
use crate::form::*;
use crate::layout::{Column, ColumnType};
use crate::number::{UNITS, parse_number};
use crate::options::ReadOptions;
use crate::part::TablePart;
use crate::rule::NormalizationRule;
use crate::source::TableFormat;
use crate::tally::{ColumnCounts, FormGroup};
use crate::{excerpt, spelling};

const FAMILIES: [CellForm; 3] = [NUMBER, DATE, BOOLEAN];
const NO_VALUE: CellForm = EMPTY | MISSING | SPREADSHEET_ERROR;

/// Returns the family's bit, or 0 for text.
fn family_of(kind: ColumnType) -> CellForm {
    match kind {
        ColumnType::Text => 0,
        ColumnType::Integer | ColumnType::Number => NUMBER,
        ColumnType::Boolean => BOOLEAN,
        ColumnType::Date | ColumnType::Timestamp => DATE,
    }
}

/// Everything known about a column before its cells are read.
#[derive(Clone, Default)]
pub(crate) struct ColumnHints<'a> {
    pub(crate) name: String,
    /// The type set by the user or the model.
    pub(crate) expected_type: Option<ColumnType>,
    /// Whether `expected_type` comes from the user.
    pub(crate) is_declared: bool,
    /// Whether a cell of another type is an error.
    pub(crate) is_strict: bool,
    /// The matching column of the table on which the model was trained.
    pub(crate) model_column: Option<&'a Column>,
    /// The column as declared in a Parquet schema.
    pub(crate) source_column: Option<Column>,
}

/// A summary of a column's cells across all parts.
pub(crate) struct ColumnProfile<'a> {
    hints: &'a ColumnHints<'a>,
    options: &'a ReadOptions,
    /// Groups of cells with the same form, each with its part's index.
    groups: Vec<(usize, FormGroup)>,
    text_counts: ColumnCounts,
    family: CellForm,
    /// For each part, the majority style among cells that fit only one style.
    pub(crate) styles: Vec<Option<usize>>,
}

impl<'a> ColumnProfile<'a> {
    pub(crate) fn new(
        hints: &'a ColumnHints<'a>,
        counts: &[(&TablePart, &ColumnCounts)],
        options: &'a ReadOptions,
    ) -> Self {
        let mut groups = Vec::new();
        let mut text_counts = ColumnCounts::default();
        for (index, (part, counts)) in counts.iter().enumerate() {
            text_counts.merge_texts(counts);
            groups.extend(counts.groups.iter().cloned().map(|mut group| {
                let is_parquet_string = part.format == TableFormat::Parquet
                    && group.form & TYPED_STRING != 0
                    && hints.expected_type.is_none();
                if is_parquet_string
                    && (options.uses_legacy_rules || group.form & (DATE | MISSING) == 0)
                {
                    // Form 0 is plain text.
                    group.form = 0;
                }
                (index, group)
            }));
        }

        let mut profile = Self {
            hints,
            options,
            groups,
            text_counts,
            family: 0,
            styles: vec![None; counts.len()],
        };
        let majority_family = FAMILIES.into_iter().find(|family| {
            profile.count_cells(*family) * 2 > profile.value_groups().map(|it| it.1.count).sum()
        });
        let are_numeric_dates = majority_family.is_some()
            && profile.value_groups().all(|it| it.1.form & CONVERTIBLE != 0);
        let majority_family = if are_numeric_dates { Some(DATE) } else { majority_family };
        let source_family =
            hints.source_column.as_ref().map(|it| family_of(it.kind)).filter(|it| *it != 0);
        profile.family =
            hints.expected_type.map(family_of).or(source_family).or(majority_family).unwrap_or(0);

        let configured_style = match profile.family {
            _ if options.is_exact => Some(0),
            NUMBER => options.decimal.map(|mark| usize::from(mark == ',')),
            _ => options.date_format.as_ref().map(|_| 0),
        };

        // For each part and style, the number of cells that are valid in only that style.
        let mut exclusive_counts = vec![[0; 2]; counts.len()];
        for (part, group) in
            profile.groups.iter().filter(|(_, group)| group.form & profile.family != 0)
        {
            let style =
                STYLES.iter().position(|style| group.form & (STYLES[0] | STYLES[1]) == *style);
            style.into_iter().for_each(|style| exclusive_counts[*part][style] += group.count);
        }
        profile.styles = exclusive_counts
            .iter()
            .map(|[a, b]| configured_style.or((a + b > 0).then_some(usize::from(b > a))))
            .collect();
        profile
    }

    fn value_groups(&self) -> impl Iterator<Item = &(usize, FormGroup)> {
        self.groups.iter().filter(|(_, group)| group.form & NO_VALUE == 0)
    }

    fn find_group(&self, form: CellForm) -> Option<&(usize, FormGroup)> {
        self.groups.iter().find(|(_, group)| group.form & form == form)
    }

    fn count_cells(&self, form: CellForm) -> u64 {
        self.groups.iter().filter(|(_, it)| it.form & form == form).map(|it| it.1.count).sum()
    }

    /// Returns the family and styles that this column's own cells establish.
    pub(crate) fn unambiguous_styles(&self) -> impl Iterator<Item = (CellForm, usize)> {
        let is_consistent = self
            .value_groups()
            .all(|(_, group)| group.form & self.family != 0 && group.form & CODE == 0);
        self.styles
            .iter()
            .flatten()
            .filter(move |_| is_consistent)
            .map(|style| (self.family, *style))
    }

    /// Chooses the style for parts whose cells are ambiguous. Also returns a note for the user if
    /// the style is a guess. `table_evidence` holds the `unambiguous_styles` of all columns.
    fn resolve_style(
        &self,
        parts: &[TablePart],
        table_evidence: &[(CellForm, usize)],
    ) -> Result<(Option<usize>, Option<String>), String> {
        let unanimous = |styles: Vec<usize>| {
            styles.first().copied().filter(|first| styles.iter().all(|it| it == first))
        };
        let column_style = unanimous(self.styles.iter().flatten().copied().collect());
        let table_style = unanimous(
            table_evidence.iter().filter(|it| it.0 == self.family).map(|it| it.1).collect(),
        );

        let is_ambiguous = |(part, group): &&(usize, FormGroup)| {
            group.form & AMBIGUOUS != 0
                && group.form & self.family != 0
                && self.styles[*part].is_none()
        };
        let Some((part, group)) =
            self.value_groups().find(is_ambiguous).filter(|_| column_style.is_none())
        else {
            return Ok((column_style.or(table_style), None));
        };

        let model_style = self.hints.model_column.and_then(|it| match self.family {
            NUMBER => it.decimal.map(|mark| usize::from(mark == ',')),
            _ => it.date_format.as_ref().map(|format| usize::from(format.starts_with("%m"))),
        });

        let separator = char::from(parts[*part].separator);
        let is_number = self.family == NUMBER;
        let has_decimal_point = is_number && group.form & WHOLE[0] == 0;
        // In a comma-separated file a point is a decimal point. Commas in another column may just
        // separate a list.
        let is_point_in_csv = has_decimal_point
            && separator == ','
            && parts[*part].format == TableFormat::Csv
            && parts[*part].width > 1;
        let has_model_separator =
            self.options.model.as_ref().is_some_and(|it| it.layout.separator == separator);
        let has_plain_integers = self.find_group(WHOLE[0] | WHOLE[1]).is_some();
        // The one-based positions in `UNITS` of dollars, pounds and yen, which are written with a
        // decimal point.
        let is_point_currency = matches!(group.form >> UNIT_SHIFT, 2 | 4 | 5);

        let ambiguity = format!(
            "`{}` ({}) can be read in two ways",
            excerpt(&group.example),
            parts[*part].describe_line(group.line)
        );
        let (advice, setting) = match is_number {
            true => (
                "with a decimal separator or a thousands separator: write numbers as in 1234.5",
                "decimal",
            ),
            false => {
                ("with the day or the month first: write dates as in 2024-01-31", "date_format")
            }
        };
        let advice = format!("{advice}, or set `{setting}` for a flow or a feature group");

        let has_no_digit_groups =
            is_number && self.hints.model_column.is_some_and(|it| it.has_no_digit_groups);
        let (style, is_guess) = match (table_style, model_style) {
            _ if has_no_digit_groups && (has_decimal_point || separator != ',') => {
                (usize::from(!has_decimal_point), false)
            }
            (Some(style), _) if table_style == model_style => (style, false),
            (None, Some(style)) if has_model_separator || !is_number => (style, false),
            (None, Some(1)) if !is_point_in_csv => (1, true),
            (None, Some(0)) if has_decimal_point => (0, separator == ';'),
            (None, Some(0)) if separator == ';' && !is_point_currency => {
                return Err(format!("{ambiguity}, {advice}"));
            }
            (None, Some(0)) => (0, !is_point_currency),
            _ if is_point_in_csv => (
                0,
                table_style == Some(1)
                    || model_style == Some(1)
                    || (group.form >> UNIT_SHIFT > 1 && !is_point_currency)
                    || (has_plain_integers && self.find_group(AMBIGUOUS | TRAILING_ZERO).is_some()),
            ),
            (Some(style), _) => (style, true),
            _ if is_number && is_point_currency => (0, false),
            _ if is_number && separator == ';' && !has_plain_integers => {
                (usize::from(!has_decimal_point), true)
            }
            _ if has_decimal_point && separator != ';' => {
                (0, has_plain_integers || separator != ',')
            }
            _ => return Err(format!("{ambiguity}, {advice}")),
        };

        if self.options.rejects_ambiguity && is_guess && is_number && model_style == Some(1) {
            return Err(format!(
                "{ambiguity}, because the model was trained with decimal commas: write thousands without a separator, or add a zero to the fraction"
            ));
        }

        let interpretation =
            [["the day first", "the month first"], ["a decimal point", "a decimal comma"]]
                [usize::from(is_number)][style];
        Ok((
            Some(style),
            is_guess.then(|| format!("{ambiguity}, and is read with {interpretation}")),
        ))
    }

    /// Returns the column's currency or percent sign. Fails if units conflict.
    fn resolve_unit(&self) -> Result<Option<String>, String> {
        let unit_of = |group: &FormGroup| {
            (group.form >> UNIT_SHIFT).checked_sub(1).map(|index| UNITS[index as usize][0])
        };
        let numbers =
            || self.value_groups().map(|it| &it.1).filter(|it| it.form & self.family & NUMBER != 0);
        let Some((first, first_unit)) = numbers().find_map(|it| Some((it, unit_of(it)?))) else {
            return Ok(None);
        };

        // In a column of percentages, a bare fraction counts as another unit: 0.12 may mean 12 %.
        let has_other_unit = |it: &&FormGroup| {
            unit_of(it)
                .map_or(first_unit == "%" && it.form & ROUND == 0, |other| other != first_unit)
        };
        let example = excerpt(&first.example);
        let model_unit = self.hints.model_column.and_then(|it| it.unit.as_ref());
        match (numbers().find(has_other_unit), model_unit.filter(|it| *it != first_unit)) {
            _ if self.hints.model_column.is_some_and(|it| it.has_no_digit_groups) => Err(format!(
                "it has `{example}`, but a model from an earlier release cannot read amounts: write numbers as in 1234.5, or retrain it"
            )),
            (Some(other), _) => Err(format!(
                "it has `{example}`, but also `{}`: use the same unit for all values",
                excerpt(&other.example)
            )),
            (_, Some(model_unit)) => Err(format!(
                "it has `{example}`, but the model was trained on amounts in {model_unit}"
            )),
            _ => Ok(Some(first_unit.into())),
        }
    }

    /// Describes two cells that differ as text but are equal as numbers, such as 1.1 and 1.10.
    fn describe_numeric_collision(&self, decimal: char) -> Option<String> {
        let mut numbers = Vec::from_iter(
            self.text_counts
                .texts
                .keys()
                .filter_map(|it| Some((parse_number(it, decimal)?.to_bits(), it))),
        );
        numbers.sort_unstable();
        let pair = numbers
            .windows(2)
            .find(|pair| pair[0].0 == pair[1].0 && pair[1].1.starts_with(&**pair[0].1))?;
        Some(format!("`{}` and `{}` are the same number", excerpt(pair[0].1), excerpt(pair[1].1)))
    }

    /// Returns a map from rare spellings in a text column to their common spelling. Adds notes
    /// about such spellings, and about cells such as `Total`.
    fn merge_spellings(&self, column: &Column, notes: &mut Vec<String>) -> HashMap<String, String> {
        let mut counts =
            Vec::from_iter(self.text_counts.texts.iter().map(|(text, count)| (&**text, *count)));
        counts.sort_unstable();
        if let Some((text, _)) =
            counts.iter().find(|(text, _)| is_total(text)).filter(|_| column.text_reason.is_empty())
        {
            notes.push(format!(
                "it has `{}`: remove rows of totals, if that is what these are",
                excerpt(text)
            ));
        }

        let pairs = if self.text_counts.has_more_texts {
            Vec::new()
        } else {
            spelling::find_variants(&counts)
        };
        if let Some((rare_spelling, common_spelling)) =
            pairs.first().map(|(a, b)| (excerpt(counts[*a].0), excerpt(counts[*b].0)))
        {
            let verb = if self.options.merges_spellings {
                "is read as"
            } else {
                "seems to be another spelling of"
            };
            let suffix = if pairs.len() > 1 {
                format!(", and likewise for {} more", pairs.len() - 1)
            } else {
                String::new()
            };
            notes.push(format!("`{rare_spelling}` {verb} `{common_spelling}`{suffix}"));
        }

        pairs
            .iter()
            .filter(|_| self.options.merges_spellings)
            .map(|(a, b)| (counts[*a].0.into(), counts[*b].0.into()))
            .collect()
    }

    /// Infers the column and the rule for normalizing its cells. Notes and errors omit the column's
    /// name.
    pub(crate) fn infer_column(
        &self,
        parts: &[TablePart],
        table_evidence: &[(CellForm, usize)],
        notes: &mut Vec<String>,
    ) -> Result<(Column, NormalizationRule), String> {
        let hints = self.hints;
        let options = self.options;
        let has_expected_type = self.hints.expected_type.is_some();
        let source_column = hints.source_column.clone().unwrap_or_default();
        let is_blank = self.groups.iter().all(|(_, group)| group.form == EMPTY);
        let mut column = Column { name: hints.name.clone(), is_blank, ..Column::default() };
        let mut rule = NormalizationRule {
            name: hints.name.clone(),
            categories: hints.model_column.and_then(|it| it.categories.clone()),
            ..NormalizationRule::default()
        };

        let describe_cell = |(part, group): &(usize, FormGroup)| {
            format!("`{}` ({})", excerpt(&group.example), parts[*part].describe_line(group.line))
        };

        let collision = self
            .describe_numeric_collision('.')
            .filter(|_| self.family == NUMBER && !has_expected_type);
        let is_string = self.find_group(NUMBER | TYPED_STRING).is_some();
        // A code is an identifier such as `007`. A column of codes stays text.
        let code_reason = self
            .find_group(CODE)
            .map(|it| format!("{} would change if parsed as a number", describe_cell(it)));
        let code_reason = code_reason.or(collision.clone().filter(|_| is_string)).filter(|_| {
            self.family == NUMBER && !has_expected_type && source_column.kind != ColumnType::Number
        });

        if self.family == 0 || code_reason.is_some() || source_column.majority_type.is_some() {
            let looks_numeric =
                self.value_groups().all(|(_, it)| it.form & NUMBER_LIKE != 0) && !has_expected_type;
            let unparsed_reason =
                self.value_groups().next().filter(|_| looks_numeric).map(|it| {
                    format!("{} is not a known number or date format", describe_cell(it))
                });
            column.majority_type = source_column.majority_type;
            column.text_reason =
                code_reason.or(unparsed_reason).unwrap_or(source_column.text_reason);
            notes.extend(
                (!column.text_reason.is_empty())
                    .then(|| format!("it is text: {}", column.text_reason)),
            );
            rule.spelling_fixes = self.merge_spellings(&column, notes);
            return Ok((column, rule));
        }

        let style = self.resolve_style(parts, table_evidence);
        let unit = self.resolve_unit();
        let default_style = style.as_ref().ok().and_then(|it| it.0);
        let style_of = |part: &usize| self.styles[*part].or(default_style).unwrap_or(0);
        let fits = |(part, group): &&(usize, FormGroup)| {
            let matches_style = self.family == BOOLEAN || group.form & STYLES[style_of(part)] != 0;
            (group.form & self.family != 0 && matches_style)
                || group.form & CONVERTIBLE != 0
                || (has_expected_type && self.family == NUMBER && group.form & BOOLEAN != 0)
        };
        let is_whole = |(part, group): &&(usize, FormGroup)| {
            group.form & (WHOLE[style_of(part)] | BOOLEAN | CONVERTIBLE) != 0
        };
        let is_round = |it: &&(usize, FormGroup)| is_whole(it) || it.1.form & ROUND != 0;

        let fitting_groups = || self.value_groups().filter(fits);
        let are_whole = fitting_groups().all(|it| is_whole(&it));
        let are_round = fitting_groups().all(|it| {
            is_round(&it) && it.1.form & (CODE | TOO_MANY_DIGITS) != CODE | TOO_MANY_DIGITS
        });
        rule.kind = match (self.family, hints.expected_type.unwrap_or(source_column.kind)) {
            (BOOLEAN, _) => ColumnType::Boolean,
            (_, kind)
                if kind != ColumnType::Text
                    && (hints.is_declared || kind != ColumnType::Integer) =>
            {
                kind
            }
            (NUMBER, kind)
                if kind == ColumnType::Integer || self.find_group(TOO_MANY_DIGITS).is_some() =>
            {
                if are_round {
                    ColumnType::Integer
                } else {
                    ColumnType::Number
                }
            }
            (NUMBER, _) if are_whole => ColumnType::Integer,
            (NUMBER, _) => ColumnType::Number,
            _ if are_whole => ColumnType::Date,
            _ => ColumnType::Timestamp,
        };

        let is_too_precise = |entry: &&(usize, FormGroup)| match rule.kind {
            ColumnType::Integer => !is_round(entry),
            ColumnType::Date => !is_whole(entry) && hints.is_declared,
            _ => false,
        };
        let mismatch = self
            .value_groups()
            .filter(|it| !fits(it) || is_too_precise(it))
            .min_by_key(|(part, it)| (*part, it.line));
        let mismatch = mismatch.map(|offender| {
            match self.value_groups().find(|other| {
                fits(other) && other.1.form & (STYLES[0] | STYLES[1]) != STYLES[0] | STYLES[1]
            }) {
                Some(other) if offender.1.form & self.family != 0 && !fits(&offender) => format!(
                    "its formats are mixed: it has {}, but also {}; use one format for all values",
                    describe_cell(offender),
                    describe_cell(other)
                ),
                _ if offender.1.example.parse().is_ok_and(f64::is_infinite) => {
                    format!(
                        "{} is infinite, expected {}",
                        describe_cell(offender),
                        rule.kind.description()
                    )
                }
                _ => format!(
                    "it has {}, expected {}",
                    describe_cell(offender),
                    if rule.kind == ColumnType::Integer && !hints.is_declared {
                        "a number"
                    } else {
                        rule.kind.description()
                    }
                ),
            }
        });

        // A spreadsheet converts only the dates whose day is a valid month, leaving a mix of
        // formats.
        let other_format_date =
            self.value_groups().find(|it| it.1.form & (DATE | SLASHED_DATE) == DATE);
        let partly_converted = self
            .find_group(SLASHED_DATE)
            .zip(other_format_date)
            .filter(|(a, b)| a.0 == b.0 && !has_expected_type && options.date_format.is_none());
        let partly_converted = partly_converted.map(|(a, b)| {
            format!(
                "its formats are mixed: it has {}, but also {}; use one format for all values",
                describe_cell(a),
                describe_cell(b)
            )
        });
        let format_error = style.clone().err().or(unit.clone().err()).or(partly_converted);

        rule.style = default_style.unwrap_or(0);
        rule.error = format_error.clone();
        rule.has_zone = hints.model_column.is_some_and(|it| it.zone.is_some());
        rule.keeps_codes = !has_expected_type && source_column.kind == ColumnType::Text;
        rule.date_format = options.date_format.clone().or_else(|| {
            hints
                .model_column?
                .date_format
                .clone()
                .filter(|it| ![DAY_FIRST, MONTH_FIRST].contains(&&**it))
        });

        if let Some(reason) = format_error
            .or(mismatch.filter(|_| !(has_expected_type && options.drops_invalid_cells)))
        {
            if hints.is_strict {
                return Err(reason);
            }
            // Omit the note for a column that the model does not use.
            notes.extend(
                (options.model.is_none() || options.is_lenient)
                    .then(|| format!("it is text: {reason}")),
            );
            return Ok((
                Column { majority_type: Some(rule.kind), text_reason: reason, ..column },
                rule,
            ));
        }

        column.kind = rule.kind;
        column.unit = unit?;
        notes.extend(style?.1);
        let first_style = self.styles.iter().flatten().next().copied().or(default_style);
        if self.family == NUMBER {
            column.decimal = first_style.map(|style| ['.', ','][style]);
        } else if self.family == DATE {
            let order = first_style
                .filter(|_| self.find_group(SLASHED_DATE).is_some())
                .map(|style| [DAY_FIRST, MONTH_FIRST][style].into());
            column.date_format = rule.date_format.clone().or(order);
            column.zone = source_column.zone.or_else(|| {
                self.find_group(HAS_TIME_ZONE)
                    .or(self.find_group(NUMBER | CONVERTIBLE).filter(|_| rule.has_zone))
                    .map(|_| "offset".into())
            });
        }

        let model_column = hints.model_column.cloned().unwrap_or_default();
        let has_field_order =
            |format: &String| format.starts_with("%d") || format.starts_with("%m");
        let candidate_notes = [
            self.find_group(SHORT_YEAR).map(|it| format!("{} has no century, so its years are read as 1969 to 2068", describe_cell(it))),
            self.find_group(SLASHED_DATE).zip(rule.date_format.as_ref().filter(|it| !has_field_order(it))).map(|(it, format)| format!("{} is not written as {format}, and is read with the day first", describe_cell(it))),
            (column.decimal == Some(',') && self.styles.contains(&Some(1)) && model_column.decimal != Some(',')).then(|| "its numbers have a decimal comma".into()),
            column.unit.as_ref().filter(|_| model_column.unit.is_none()).map(|unit| format!("its amounts in {unit} are read as numbers")),
            model_column.date_format.zip(column.date_format.as_ref()).filter(|(a, b)| a != *b).map(|(a, b)| format!("its dates are read as {b}, although the model was trained with {a}")),
            self.value_groups().find(|it| model_column.unit.as_deref() == Some("%") && column.unit.is_none() && it.1.form & ROUND == 0 && it.1.example.starts_with('0')).map(|it| format!("the model was trained on percentages, so {} is less than 1 %", describe_cell(it))),
            self.find_group(SPREADSHEET_ERROR).map(|it| format!("{} is an error value from a spreadsheet, and is read as missing", describe_cell(it))),
            self.find_group(NUMBER | CONVERTIBLE).filter(|_| self.family == DATE && rule.date_format.is_none()).map(|it| format!("the number {} is read as a date", describe_cell(it))),
            self.value_groups().find(|it| rule.kind == ColumnType::Date && !is_whole(it)).map(|it| format!("only the day of {} is used", describe_cell(it))),
            self.value_groups().find(|it| column.zone.is_some() && model_column.zone.as_ref().is_none_or(|it| it == "offset") && it.1.form & (HAS_TIME_ZONE | NUMBER) == 0).map(|it| format!("{} has no time zone, unlike other times, and is treated as UTC", describe_cell(it))),
            collision.map(|it| format!("{it}: if they are codes, declare the column as text")),
            (is_string && !has_expected_type).then(|| "it is text in the source, and is read as numbers: if they are codes, declare the column as text".into()),
        ];

        notes.extend(candidate_notes.into_iter().flatten());
        Ok((column, rule))
    }
}
