//! The columns of training as the reader of tables needs them, to read held-out data and requests alike.

use std::collections::HashMap;

use serde_json::{Value, json};
use sniff::{Inputs, Layout, Type};

use crate::collected::MEANS_MAX;
use crate::columns::{Kind, Role};
use crate::options::Options;
use crate::plan::{Plan, Purpose};
use crate::preparation::Preparation;

/// Most features of a model of vectors that reads cells.
const CELLS_MAX: usize = 1_000_000;

/// What a model remembers, with the role of each of its columns.
pub(crate) struct Form {
    pub(crate) inputs: Inputs,
    roles: Vec<Role>,
}

impl Form {
    /// The roles of the columns with these names.
    pub(crate) fn roles_of<'a>(&self, names: impl Iterator<Item = &'a str>) -> Vec<Role> {
        let known = self.inputs.layout.columns.iter().map(|column| column.name.as_str());
        let roles: HashMap<&str, Role> = known.zip(self.roles.iter().copied()).collect();
        names.map(|name| roles.get(name).copied().unwrap_or_default()).collect()
    }
}

impl Plan<'_> {
    /// The form of the rows so far.
    pub(crate) fn form(&self) -> Result<Form, String> {
        let numbers = self.numbers.filter(|numbers| *numbers <= CELLS_MAX).ok_or_else(|| {
            format!(
                "a table of cells follows vectors, which needs a `feature_dim` of at most {CELLS_MAX}"
            )
        })?;
        let (roles, orders) = self.orders(numbers, self.label_size);
        let has_header = self.columns.as_ref().is_some_and(|columns| columns.has_names);
        let mut layout =
            Layout { has_header, ..self.layout.as_deref().cloned().unwrap_or_default() };
        layout.columns.resize_with(roles.len(), sniff::Column::default);
        let list = self.columns.as_ref().map_or(&[][..], |columns| &columns.list);
        let (has_commas, is_stored) = (self.had_decimal_commas, self.layout.is_some());
        layout.separator = if has_commas { ';' } else { layout.separator };
        for (at, (column, role)) in layout.columns.iter_mut().zip(&roles).enumerate() {
            let own = list.get(at).filter(|it| has_header && !it.name.is_empty());
            column.name = own.map_or_else(|| format!("_c{at}"), |it| it.name.clone());
            let kind = column.usual.take().unwrap_or(column.kind);
            column.kind = match role {
                Role::Label if self.target_has_classes() && kind != Type::Integer => kind,
                Role::Number(_) | Role::Label => Type::Number,
                Role::Category(_) if is_stored && column.doubt.is_empty() => kind,
                Role::Category(_) | Role::Skip => Type::Text,
            };
            column.doubt.clear();
            column.decimal = column.decimal.or(has_commas.then_some(','));
            if let Role::Category(slot) = role {
                column.categories = self.categories.get(*slot as usize).cloned();
            }
        }
        let is_needed = |at: &usize| match roles[*at] {
            Role::Label => self.needs_label(),
            role => role != Role::Skip,
        };
        let needed = (0..roles.len()).filter(is_needed).collect();
        let label = roles.iter().position(|role| *role == Role::Label);
        Ok(Form { inputs: Inputs { layout, needed, label, orders: Some(orders) }, roles })
    }

    /// The role of each column of training, and which of them a row without names may have. Their number tells whether the
    /// label and the columns that were left out are among them. Vectors have `numbers` columns.
    fn orders(&self, numbers: usize, label_size: Option<usize>) -> (Vec<Role>, Vec<Vec<usize>>) {
        let mut roles = self.columns.as_ref().map(|columns| columns.roles()).unwrap_or_default();
        if roles.is_empty() {
            roles.extend((0..numbers as u32).map(Role::Number));
        }
        let mut all: Vec<usize> = (0..roles.len()).collect();
        // A label that training lacked comes first, but only held-out data may have one.
        let may_have_label = self.had_labels || self.purpose == Purpose::HeldOut;
        if !roles.contains(&Role::Label) && (may_have_label || self.needs_label()) {
            all.insert(0, roles.len());
            roles.push(Role::Label);
        }
        let without = |unwanted: &[Role]| -> Vec<usize> {
            all.iter().copied().filter(|at| !unwanted.contains(&roles[*at])).collect()
        };
        let unlabelled = [without(&[Role::Label]), without(&[Role::Label, Role::Skip])];
        let labelled = [without(&[]), without(&[Role::Skip])];
        let label = roles.iter().position(|role| *role == Role::Label);
        let mut orders: Vec<Vec<usize>> = match (label_size, label) {
            (Some(0), _) => unlabelled.into(),
            (Some(size @ 2..=CELLS_MAX), Some(label)) => {
                let labels = [label].into_iter().chain(roles.len()..roles.len() + size - 1);
                let order = labels.chain(unlabelled[1].iter().copied()).collect();
                roles.resize(roles.len() + size - 1, Role::Skip);
                vec![labelled[0].clone(), order]
            }
            (Some(_), _) => labelled.into(),
            (None, _) if self.needs_label() => labelled.into(),
            (None, _) => unlabelled.into_iter().chain(labelled).collect(),
        };
        orders.dedup();
        (roles, orders)
    }

    /// The roles of so many values that have the order of training.
    pub(crate) fn by_place(
        &self,
        width: usize,
        label_size: Option<usize>,
    ) -> Result<Vec<Role>, String> {
        let numbers = self.numbers.unwrap_or(0);
        // More would not fit anyway, and there may be millions.
        let (roles, orders) = self.orders(numbers.min(width + 1), label_size);
        match orders.iter().find(|order| order.len() == width) {
            Some(order) => Ok(order.iter().map(|at| roles[*at]).collect()),
            None => {
                let expected = numbers + self.count(Kind::Category);
                Err(format!("rows have {width} values, expected {expected} as in training"))
            }
        }
    }

    /// Whether a line of plain numbers between commas is a row of these numbers.
    pub(crate) fn takes_plain_numbers(&self) -> bool {
        let is_doubtful =
            |it: &sniff::Column| it.decimal == Some(',') || it.unit.as_deref() == Some("%");
        let named = self.columns.iter().filter(|columns| columns.has_names);
        let mut names = named.flat_map(|columns| &columns.list).map(|column| &column.name);
        self.told.header != Some(true)
            && !(self.had_decimal_commas
                || self.layout.iter().flat_map(|it| &it.columns).any(is_doubtful))
            && !names.any(|name| name.starts_with(|it: char| it.is_ascii_digit()))
    }
}

impl Preparation {
    /// What a replica answers to `GET /layout`, with the meaning of the model's `answers`. A model of very long vectors has no
    /// columns there.
    pub fn layout(&self, answers: Value) -> Value {
        let options = Options::default();
        let has_columns = !self.columns.list.is_empty() || self.numbers <= MEANS_MAX;
        let form = has_columns.then(|| self.plan(Purpose::Request, &options).form().ok()).flatten();
        let none = || Inputs {
            layout: Layout { has_header: false, ..Layout::default() },
            ..Inputs::default()
        };
        let mut layout = json!(form.map_or_else(none, |form| form.inputs));
        layout["answers"] = answers;
        layout
    }
}
