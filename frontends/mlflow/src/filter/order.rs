//! Sorts what a search has found, and cuts it into pages.

use std::cmp::Ordering;

use api::tracking::Number;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use super::{Field, Searched, Value};
use crate::error::{Error, Result};

/// One entry of `order_by`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Order {
    pub(crate) field: Field,
    pub(crate) descending: bool,
}

/// A value as it is sorted. In both directions NaN follows the numbers, and an absent value comes last.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Key {
    Number(Number),
    Text(String),
    NaN,
    Absent,
}

impl Key {
    fn of(value: Value<'_>) -> Self {
        match value {
            Value::Number(number) if number.is_nan() => Self::NaN,
            Value::Number(number) => Self::Number(Number(number)),
            Value::Text(text) => Self::Text(text.into_owned()),
            Value::Several(_) | Value::Absent => Self::Absent,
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

fn compare(orders: &[Order], a: &[Key], b: &[Key]) -> Ordering {
    let mut all = orders.iter().zip(a).zip(b).map(|((it, a), b)| a.compare(b, it.descending));
    all.find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
}

/// Collects one page. Its token names a place in the order, so new things do not shift later pages.
#[derive(Debug)]
pub(crate) struct Pager<'a, T> {
    /// The last one is by a field that is unique.
    orders: &'a [Order],
    limit: usize,
    after: Option<Vec<Key>>,
    found: Vec<(Vec<Key>, T)>,
}

impl<'a, T: Searched> Pager<'a, T> {
    pub(crate) fn new(orders: &'a [Order], limit: usize, token: Option<&str>) -> Result<Self> {
        let read = |token: &str| {
            let json = URL_SAFE_NO_PAD.decode(token).unwrap_or_default();
            match serde_json::from_slice::<(Vec<Order>, Vec<Key>)>(&json) {
                Ok((own, keys)) if own == orders && keys.len() == orders.len() => Ok(keys),
                _ => Err(Error::invalid(
                    "Invalid page token: expected the one of the former page, with the same order_by.",
                )),
            }
        };
        Ok(Self { orders, limit, after: token.map(read).transpose()?, found: Vec::new() })
    }

    /// The place at which the former page has ended.
    pub(crate) fn after(&self) -> Option<&[Key]> {
        self.after.as_deref()
    }

    pub(crate) fn keys(&self, thing: &T) -> Vec<Key> {
        self.orders.iter().map(|order| Key::of(thing.value(&order.field))).collect()
    }

    pub(crate) fn add(&mut self, thing: T) {
        let keys = self.keys(&thing);
        if self.after().is_none_or(|after| compare(self.orders, &keys, after).is_gt()) {
            self.found.push((keys, thing));
        }
    }

    /// How many more it needs to fill the page, and to know that another one follows.
    pub(crate) fn lacks(&self) -> usize {
        (self.limit + 1).saturating_sub(self.found.len())
    }

    /// Whether the page is final, if nothing that is still to come is before `reached` by the first `fields` orders.
    pub(crate) fn is_final(&mut self, reached: &[Key], fields: usize) -> bool {
        if self.lacks() > 0 {
            return false;
        }
        self.sort();
        compare(&self.orders[..fields], &self.found[self.limit - 1].0, reached).is_lt()
    }

    fn sort(&mut self) {
        self.found.sort_by(|a, b| compare(self.orders, &a.0, &b.0));
        self.found.truncate(self.limit + 1);
    }

    /// The page, and the token of the next one.
    pub(crate) fn finish(mut self) -> (Vec<T>, Option<String>) {
        self.sort();
        let token = (self.lacks() == 0).then(|| {
            self.found.pop();
            let place = (self.orders, &self.found[self.limit - 1].0);
            URL_SAFE_NO_PAD.encode(serde_json::to_vec(&place).unwrap_or_default())
        });
        (self.found.into_iter().map(|(_, thing)| thing).collect(), token)
    }
}

/// One page of things that are all at hand. `limit` is at least 1.
pub(crate) fn page<T: Searched>(
    things: Vec<T>,
    orders: &[Order],
    limit: usize,
    token: Option<&str>,
) -> Result<(Vec<T>, Option<String>)> {
    let mut pager = Pager::new(orders, limit, token)?;
    things.into_iter().for_each(|thing| pager.add(thing));
    Ok(pager.finish())
}
