//! Makes a cell clean: written as programs write it.

use std::collections::HashMap;

use crate::date::{MONTH_FIRST, Moment};
use crate::layout::Type;
use crate::spelling::Known;
use crate::{form, number};

/// How the cells of a column become clean.
#[derive(Clone, Default)]
pub(crate) struct Rule {
    pub(crate) name: String,
    /// For a mixed column, the usual type.
    pub(crate) kind: Type,
    /// An index of `form::STYLES`.
    pub(crate) style: usize,
    pub(crate) date_format: Option<String>,
    /// Whether `007` is a code instead of a number.
    pub(crate) keeps_codes: bool,
    /// Whether the model knows the zone of its times.
    pub(crate) has_zone: bool,
    /// Why no cell can be read as `kind`.
    pub(crate) doubt: Option<String>,
    pub(crate) spellings: HashMap<String, String>,
    pub(crate) categories: Option<Known>,
}

/// Appends a cell that is no text. None if it does not fit.
#[inline]
pub(crate) fn convert(rule: &Rule, cell: &str, style: usize, to: &mut String) -> Option<()> {
    match rule.kind {
        Type::Integer | Type::Number => match number::plain(cell.as_bytes()) {
            Some((_, decimals)) if decimals == 0 || (style == 0 && rule.kind == Type::Number) => {
                to.push_str(cell)
            }
            _ => {
                let start = to.len();
                let Some(it) = number::read(cell, ['.', ','][style], to) else {
                    to.push(if form::boolean(cell, false)? { '1' } else { '0' });
                    return Some(());
                };
                (!(it.is_code && rule.keeps_codes && cell.len() > 2)).then_some(())?;
                if rule.kind == Type::Integer {
                    to.truncate(to[start..].find('.').map_or(to.len(), |at| start + at));
                    to[start..].parse::<i64>().ok().filter(|_| it.is_round)?;
                } else if !it.is_round {
                    to[start..].parse().ok().filter(|it: &f64| it.is_finite())?;
                }
            }
        },
        Type::Boolean => to.push_str(if form::boolean(cell, true)? { "true" } else { "false" }),
        _ => {
            let format = rule.date_format.as_deref().or((style == 1).then_some(MONTH_FIRST));
            let narrowed = (!cell.is_ascii()).then(|| number::narrow(cell));
            let mut moment = Moment::read(narrowed.as_deref().unwrap_or(cell), format)
                .or_else(|| Moment::of_digits(cell, format))?;
            // Milliseconds count from 1970 in UTC.
            if rule.has_zone
                && cell.len() > 11
                && cell.bytes().all(|it| it.is_ascii_digit())
                && rule.date_format.is_none()
            {
                moment.offset = Some(0);
            }
            moment.write(rule.kind == Type::Timestamp, to);
        }
    }
    Some(())
}
