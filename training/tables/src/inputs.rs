//! Describes the training columns to the table reader, so that held-out data and requests are
//! parsed the same way.

use std::collections::HashMap;

use serde_json::{Value, json};
use table_reader::{ColumnType, ModelInputs, TableLayout};

use crate::collector::MAX_MEAN_COLUMNS;
use crate::columns::{CellRole, ColumnKind};
use crate::options::TableOptions;
use crate::plan::{ParsePlan, ReadPurpose};
use crate::preprocessor::Preprocessor;

/// A model trained on feature vectors also accepts tables such as CSV, if it has at most this many
/// features.
const MAX_CELL_FEATURES: usize = 1_000_000;

/// The columns that a model was trained on, with their roles.
pub(crate) struct InputSchema {
    pub(crate) inputs: ModelInputs,
    roles: Vec<CellRole>,
}

impl InputSchema {
    /// Returns the roles of the named columns.
    pub(crate) fn roles_of<'a>(&self, names: impl Iterator<Item = &'a str>) -> Vec<CellRole> {
        let training_names = self.inputs.layout.columns.iter().map(|column| column.name.as_str());
        let roles: HashMap<&str, CellRole> =
            training_names.zip(self.roles.iter().copied()).collect();
        names.map(|name| roles.get(name).copied().unwrap_or_default()).collect()
    }
}

impl ParsePlan<'_> {
    /// Returns the schema of the rows read so far.
    pub(crate) fn input_schema(&self) -> Result<InputSchema, String> {
        let numeric_count = self.numeric_count.filter(|numeric_count| *numeric_count <= MAX_CELL_FEATURES).ok_or_else(|| {
            format!(
                "a table of cells follows vectors, which needs a `feature_dim` of at most {MAX_CELL_FEATURES}"
            )
        })?;

        let (roles, orders) = self.column_orders(numeric_count, self.label_size);
        let has_header = self.columns.as_ref().is_some_and(|columns| columns.has_names);
        let mut layout =
            TableLayout { has_header, ..self.layout.as_deref().cloned().unwrap_or_default() };
        layout.columns.resize_with(roles.len(), table_reader::Column::default);
        let training_columns = self.columns.as_ref().map_or(&[][..], |columns| &columns.list);
        let has_decimal_commas = self.had_decimal_commas;
        let has_saved_layout = self.layout.is_some();
        layout.separator = if has_decimal_commas { ';' } else { layout.separator };

        for (index, (column, role)) in layout.columns.iter_mut().zip(&roles).enumerate() {
            let named_column =
                training_columns.get(index).filter(|it| has_header && !it.name.is_empty());
            column.name = named_column.map_or_else(|| format!("_c{index}"), |it| it.name.clone());
            let kind = column.majority_type.take().unwrap_or(column.kind);
            column.kind = match role {
                CellRole::Label if self.target_has_classes() && kind != ColumnType::Integer => kind,
                CellRole::Number(_) | CellRole::Label => ColumnType::Number,
                CellRole::Category(_) if has_saved_layout && column.text_reason.is_empty() => kind,
                CellRole::Category(_) | CellRole::Skip => ColumnType::Text,
            };
            column.text_reason.clear();
            column.decimal = column.decimal.or(has_decimal_commas.then_some(','));
            if let CellRole::Category(slot) = role {
                column.categories = self.categories.get(*slot as usize).cloned();
            }
        }

        let is_required = |index: &usize| match roles[*index] {
            CellRole::Label => self.needs_label(),
            role => role != CellRole::Skip,
        };
        let required_columns = (0..roles.len()).filter(is_required).collect();
        let label = roles.iter().position(|role| *role == CellRole::Label);
        Ok(InputSchema {
            inputs: ModelInputs {
                layout,
                required_columns,
                label,
                headerless_orders: Some(orders),
            },
            roles,
        })
    }

    /// Returns the role of each training column, and the column orders allowed in a row without a
    /// header. The row's width shows whether it includes the label and the ignored columns. Vector
    /// data has `numeric_count` columns.
    fn column_orders(
        &self,
        numeric_count: usize,
        label_size: Option<usize>,
    ) -> (Vec<CellRole>, Vec<Vec<usize>>) {
        let mut roles = self.columns.as_ref().map(|columns| columns.roles()).unwrap_or_default();
        if roles.is_empty() {
            roles.extend((0..numeric_count as u32).map(CellRole::Number));
        }

        let mut all_columns: Vec<usize> = (0..roles.len()).collect();
        // The training data had no label column, but these rows may have a label: either the
        // training vectors were labelled, or this is held-out data. Expect it in the first column.
        let may_have_label = self.had_labels || self.purpose == ReadPurpose::HeldOut;
        if !roles.contains(&CellRole::Label) && (may_have_label || self.needs_label()) {
            all_columns.insert(0, roles.len());
            roles.push(CellRole::Label);
        }

        let without = |excluded_roles: &[CellRole]| -> Vec<usize> {
            all_columns
                .iter()
                .copied()
                .filter(|index| !excluded_roles.contains(&roles[*index]))
                .collect()
        };
        let unlabelled = [without(&[CellRole::Label]), without(&[CellRole::Label, CellRole::Skip])];
        let labelled = [without(&[]), without(&[CellRole::Skip])];
        let label = roles.iter().position(|role| *role == CellRole::Label);

        let mut orders: Vec<Vec<usize>> = match (label_size, label) {
            (Some(0), _) => unlabelled.into(),
            (Some(size @ 2..=MAX_CELL_FEATURES), Some(label)) => {
                let labels = [label].into_iter().chain(roles.len()..roles.len() + size - 1);
                let order = labels.chain(unlabelled[1].iter().copied()).collect();
                roles.resize(roles.len() + size - 1, CellRole::Skip);
                vec![labelled[0].clone(), order]
            }
            (Some(_), _) => labelled.into(),
            (None, _) if self.needs_label() => labelled.into(),
            (None, _) => unlabelled.into_iter().chain(labelled).collect(),
        };
        orders.dedup();
        (roles, orders)
    }

    /// Returns the roles of a row of `width` values in training order.
    pub(crate) fn roles_by_position(
        &self,
        width: usize,
        label_size: Option<usize>,
    ) -> Result<Vec<CellRole>, String> {
        let numeric_count = self.numeric_count.unwrap_or(0);
        // There may be millions of features, so list only `width + 1` of them. An order that is
        // wider than the row cannot match anyway.
        let (roles, orders) = self.column_orders(numeric_count.min(width + 1), label_size);
        match orders.iter().find(|order| order.len() == width) {
            Some(order) => Ok(order.iter().map(|index| roles[*index]).collect()),
            None => {
                let expected = numeric_count + self.count_columns(ColumnKind::Category);
                Err(format!("rows have {width} values, expected {expected} as in training"))
            }
        }
    }

    /// Returns whether plain comma-separated numbers can be read literally, with no header, decimal
    /// commas or percentages.
    pub(crate) fn accepts_plain_csv(&self) -> bool {
        let is_ambiguous =
            |it: &table_reader::Column| it.decimal == Some(',') || it.unit.as_deref() == Some("%");
        let named_columns = self.columns.iter().filter(|columns| columns.has_names);
        let mut names = named_columns.flat_map(|columns| &columns.list).map(|column| &column.name);
        self.reader_options.header != Some(true)
            && !(self.had_decimal_commas
                || self.layout.iter().flat_map(|it| &it.columns).any(is_ambiguous))
            && !names.any(|name| name.starts_with(|it: char| it.is_ascii_digit()))
    }
}

impl Preprocessor {
    /// Builds the response to `GET /layout`. `output_schema` describes the model's predictions.
    /// Columns are omitted for models of very long vectors.
    pub fn layout(&self, output_schema: Value) -> Value {
        let options = TableOptions::default();
        let has_columns = !self.columns.list.is_empty() || self.numbers <= MAX_MEAN_COLUMNS;
        let schema = has_columns
            .then(|| self.parse_plan(ReadPurpose::Request, &options).input_schema().ok())
            .flatten();
        let empty_inputs = || ModelInputs {
            layout: TableLayout { has_header: false, ..TableLayout::default() },
            ..ModelInputs::default()
        };

        let mut layout = json!(schema.map_or_else(empty_inputs, |schema| schema.inputs));
        layout["answers"] = output_schema;
        layout
    }
}
