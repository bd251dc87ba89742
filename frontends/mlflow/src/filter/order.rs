//! Sorts and paginates search results.

use std::cmp::Ordering;

use api::tracking::Number;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use super::{FieldValue, SearchField, Searchable};
use crate::error::{MlflowError, Result};

/// An entry of `order_by`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SortOrder {
    pub(crate) field: SearchField,
    pub(crate) descending: bool,
}

/// A sortable value. In both directions, NaN follows the numbers and an absent value comes last.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum SortKey {
    Number(Number),
    Text(String),
    NaN,
    Absent,
}

impl SortKey {
    fn from_value(value: FieldValue<'_>) -> Self {
        match value {
            FieldValue::Number(number) if number.is_nan() => Self::NaN,
            FieldValue::Number(number) => Self::Number(Number(number)),
            FieldValue::Text(text) => Self::Text(text.into_owned()),
            FieldValue::AnyOf(_) | FieldValue::Absent => Self::Absent,
        }
    }

    fn compare(&self, other: &Self, descending: bool) -> Ordering {
        let rank = |key: &Self| match key {
            Self::Number(_) => 0,
            Self::Text(_) => 1,
            Self::NaN => 2,
            Self::Absent => 3,
        };

        let order = match (self, other) {
            (Self::Number(a), Self::Number(b)) => a.0.partial_cmp(&b.0).unwrap_or(Ordering::Equal),
            (Self::Text(a), Self::Text(b)) => a.cmp(b),
            _ => return rank(self).cmp(&rank(other)),
        };
        if descending { order.reverse() } else { order }
    }
}

fn compare_keys(orders: &[SortOrder], a: &[SortKey], b: &[SortKey]) -> Ordering {
    let mut orderings = orders.iter().zip(a).zip(b).map(|((it, a), b)| a.compare(b, it.descending));
    orderings.find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
}

/// Collects one page of results. The page token holds a position in the sort order, so new items do
/// not shift later pages.
#[derive(Debug)]
pub(crate) struct PageCollector<'a, T> {
    /// The last entry must sort by a unique field.
    orders: &'a [SortOrder],
    limit: usize,
    start_after: Option<Vec<SortKey>>,
    items: Vec<(Vec<SortKey>, T)>,
}

impl<'a, T: Searchable> PageCollector<'a, T> {
    pub(crate) fn new(orders: &'a [SortOrder], limit: usize, token: Option<&str>) -> Result<Self> {
        let decode_token = |token: &str| {
            let json = URL_SAFE_NO_PAD.decode(token).unwrap_or_default();
            match serde_json::from_slice::<(Vec<SortOrder>, Vec<SortKey>)>(&json) {
                Ok((token_orders, keys))
                    if token_orders == orders && keys.len() == orders.len() =>
                {
                    Ok(keys)
                }
                _ => Err(MlflowError::invalid(
                    "Invalid page token: expected the token from the previous page, with the same order_by.",
                )),
            }
        };

        Ok(Self {
            orders,
            limit,
            start_after: token.map(decode_token).transpose()?,
            items: Vec::new(),
        })
    }

    /// Returns the sort keys of the previous page's last item.
    pub(crate) fn start_after(&self) -> Option<&[SortKey]> {
        self.start_after.as_deref()
    }

    pub(crate) fn sort_keys(&self, item: &T) -> Vec<SortKey> {
        self.orders.iter().map(|order| SortKey::from_value(item.value(&order.field))).collect()
    }

    pub(crate) fn add(&mut self, item: T) {
        let keys = self.sort_keys(&item);
        if self
            .start_after()
            .is_none_or(|start_after| compare_keys(self.orders, &keys, start_after).is_gt())
        {
            self.items.push((keys, item));
        }
    }

    /// Returns how many more items are needed to fill the page and to know that another page
    /// follows.
    pub(crate) fn remaining_needed(&self) -> usize {
        (self.limit + 1).saturating_sub(self.items.len())
    }

    /// Returns whether the page can no longer change, given that no remaining item sorts before
    /// `last_scanned` on the first `field_count` fields.
    pub(crate) fn is_final(&mut self, last_scanned: &[SortKey], field_count: usize) -> bool {
        if self.remaining_needed() > 0 {
            return false;
        }
        self.sort_and_truncate();
        compare_keys(&self.orders[..field_count], &self.items[self.limit - 1].0, last_scanned)
            .is_lt()
    }

    fn sort_and_truncate(&mut self) {
        self.items.sort_by(|a, b| compare_keys(self.orders, &a.0, &b.0));
        self.items.truncate(self.limit + 1);
    }

    /// Returns the page and the next page's token.
    pub(crate) fn finish(mut self) -> (Vec<T>, Option<String>) {
        self.sort_and_truncate();
        let token = (self.remaining_needed() == 0).then(|| {
            self.items.pop();
            let position = (self.orders, &self.items[self.limit - 1].0);
            URL_SAFE_NO_PAD.encode(serde_json::to_vec(&position).unwrap_or_default())
        });
        (self.items.into_iter().map(|(_, item)| item).collect(), token)
    }
}

/// Returns one page of an in-memory list. `limit` must be at least 1.
pub(crate) fn paginate<T: Searchable>(
    items: Vec<T>,
    orders: &[SortOrder],
    limit: usize,
    token: Option<&str>,
) -> Result<(Vec<T>, Option<String>)> {
    let mut collector = PageCollector::new(orders, limit, token)?;
    items.into_iter().for_each(|item| collector.add(item));
    Ok(collector.finish())
}
