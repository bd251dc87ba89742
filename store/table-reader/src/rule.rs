//! Converts a cell to the canonical form of its column's type.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};

use crate::date::{MONTH_FIRST, ParsedDate};
use crate::layout::ColumnType;
use crate::spelling::KnownCategories;
use crate::{form, number};

/// How to normalize a column's cells.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct NormalizationRule {
    pub(crate) name: String,
    /// The target type. For a mixed column, the majority type.
    pub(crate) kind: ColumnType,
    /// 0 for a decimal point or day-first dates, 1 for a decimal comma or month-first dates.
    pub(crate) style: usize,
    pub(crate) date_format: Option<String>,
    /// Whether `007` is an identifier rather than a number.
    pub(crate) keeps_codes: bool,
    /// Whether the model's column has a time zone.
    pub(crate) has_zone: bool,
    /// Why no cell can be read as `kind`.
    pub(crate) error: Option<String>,
    pub(crate) spelling_fixes: HashMap<String, String>,
    pub(crate) categories: Option<KnownCategories>,
}

/// Appends a number, boolean or date in canonical form. Returns `None` if the cell does not fit the
/// type.
#[inline]
pub(crate) fn normalize_value(
    rule: &NormalizationRule,
    cell: &str,
    style: usize,
    output: &mut String,
) -> Option<()> {
    match rule.kind {
        ColumnType::Integer | ColumnType::Number => {
            match number::plain_digit_counts(cell.as_bytes()) {
                Some((_, decimals))
                    if decimals == 0 || (style == 0 && rule.kind == ColumnType::Number) =>
                {
                    output.push_str(cell)
                }
                _ => {
                    let start = output.len();
                    let Some(syntax) = number::normalize(cell, ['.', ','][style], output) else {
                        output.push(if form::parse_boolean(cell, false)? { '1' } else { '0' });
                        return Some(());
                    };

                    (!(syntax.is_code && rule.keeps_codes && cell.len() > 2)).then_some(())?;
                    if rule.kind == ColumnType::Integer {
                        output.truncate(
                            output[start..].find('.').map_or(output.len(), |offset| start + offset),
                        );
                        output[start..].parse::<i64>().ok().filter(|_| syntax.is_round)?;
                    } else if !syntax.is_round {
                        output[start..].parse().ok().filter(|it: &f64| it.is_finite())?;
                    }
                }
            }
        }
        ColumnType::Boolean => {
            output.push_str(if form::parse_boolean(cell, true)? { "true" } else { "false" })
        }
        _ => {
            let format = rule.date_format.as_deref().or((style == 1).then_some(MONTH_FIRST));
            let half_width = (!cell.is_ascii()).then(|| number::to_half_width(cell));
            let mut date = ParsedDate::parse(half_width.as_deref().unwrap_or(cell), format)
                .or_else(|| ParsedDate::from_number(cell, format))?;

            // Epoch milliseconds are in UTC.
            if rule.has_zone
                && cell.len() > 11
                && cell.bytes().all(|it| it.is_ascii_digit())
                && rule.date_format.is_none()
            {
                date.offset = Some(0);
            }
            date.write_canonical(rule.kind == ColumnType::Timestamp, output);
        }
    }
    Some(())
}
