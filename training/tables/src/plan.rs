//! What is known about rows before they are parsed.

use std::borrow::Cow;

use data::{LABELS, excerpt};
use sniff::spelling::Known;
use sniff::{Layout, Table, Type};

use crate::columns::{Columns, Kind, Role, label_among};
use crate::options::{Options, Target, items};

/// Why rows are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Training,
    HeldOut,
    /// No row may be left out, and none needs a label.
    Request,
}

#[derive(Clone)]
pub(crate) struct Plan<'a> {
    pub(crate) purpose: Purpose,
    pub(crate) target: Target,
    pub(crate) options: &'a Options,
    /// Absent until the first file of training has begun.
    pub(crate) columns: Option<Cow<'a, Columns>>,
    /// How these columns were saved. Vectors have none.
    pub(crate) layout: Option<Cow<'a, Layout>>,
    /// Those of training, when it has ended.
    pub(crate) categories: &'a [Known],
    /// The numbers in a row. For vectors of training, only the job can tell.
    pub(crate) numbers: Option<usize>,
    /// Whether the training data had labels.
    pub(crate) had_labels: bool,
    /// Whether the model is from a release that stored no layout. Its categories are labels: `NA` is empty, and `007` is `7`.
    pub(crate) is_earlier: bool,
    /// Whether the numbers of such a model had decimal commas.
    pub(crate) had_decimal_commas: bool,
    /// Whether the first rows of a table are known not to tell how to read it.
    pub(crate) is_thorough: bool,
    /// Whether the content type is that of CSV.
    pub(crate) is_named_csv: bool,
    /// The parameters of the content type.
    pub(crate) told: sniff::Options,
    pub(crate) label_size: Option<usize>,
    pub(crate) attributes: Vec<String>,
}

impl<'a> Plan<'a> {
    /// The plan before any row is known.
    pub(crate) fn new(purpose: Purpose, target: Target, options: &'a Options) -> Self {
        Self {
            purpose,
            target,
            options,
            columns: None,
            layout: None,
            categories: &[],
            numbers: None,
            had_labels: false,
            is_earlier: false,
            had_decimal_commas: false,
            is_thorough: false,
            is_named_csv: false,
            told: sniff::Options::default(),
            label_size: None,
            attributes: Vec::new(),
        }
    }

    pub(crate) fn is_training(&self) -> bool {
        self.purpose == Purpose::Training
    }

    pub(crate) fn needs_label(&self) -> bool {
        self.target != Target::None && self.purpose != Purpose::Request
    }

    pub(crate) fn has_classes(&self) -> bool {
        self.needs_label() && self.target_has_classes()
    }

    pub(crate) fn target_has_classes(&self) -> bool {
        matches!(self.target, Target::Classes(_))
    }

    /// The names that the label's column can have. `y` is as likely to be a class.
    pub(crate) fn label_names(&self) -> Vec<String> {
        let usual = LABELS[..LABELS.len() - 1].iter().map(|name| (*name).to_owned());
        self.options.label.iter().filter(|name| !name.is_empty()).cloned().chain(usual).collect()
    }

    /// For each column of categories, whether it is one only because of its cells.
    pub(crate) fn guessed(&self) -> Vec<bool> {
        let Some(columns) = self.columns.as_ref().filter(|_| self.is_training()) else {
            return Vec::new();
        };
        let named = items(&self.options.categorical_columns);
        let named: Vec<usize> = named.iter().filter_map(|it| columns.find("", it).ok()).collect();
        let all = columns.list.iter().enumerate().filter(|(_, it)| it.kind == Kind::Category);
        all.map(|(at, _)| !named.contains(&at)).collect()
    }

    /// Whether the first of so many columns without names is a label that nothing needs. SageMaker's `text/csv` has one
    /// unless it says otherwise.
    pub(crate) fn implies_label(&self, width: usize) -> bool {
        let Options { label, feature_dim, ignored_columns, .. } = self.options;
        self.is_named_csv
            && self.target == Target::None
            && self.label_size.is_none()
            && label.as_ref().is_none_or(String::is_empty)
            && ignored_columns.is_empty()
            && feature_dim.is_some_and(|features| features + 1 == width)
    }

    pub(crate) fn count(&self, kind: Kind) -> usize {
        self.columns.as_ref().map_or(0, |columns| columns.of_kind(kind).count())
    }

    /// The name of a column, for a message.
    pub(crate) fn name(&self, kind: Kind, slot: usize) -> String {
        match self.columns.as_ref().and_then(|columns| columns.of_kind(kind).nth(slot)) {
            Some(column) => format!("column `{}`", excerpt(&column.name)),
            None => format!("feature {slot}"),
        }
    }

    /// The label among the fields of a record that holds a vector.
    pub(crate) fn label_among(&self, names: &[impl AsRef<str>]) -> Option<usize> {
        let told = self.attributes.get(1).or(self.options.label.as_ref());
        match told.filter(|name| !name.is_empty()) {
            Some(told) => names.iter().position(|name| name.as_ref() == told),
            None => label_among(names, self.target),
        }
    }

    /// Begins a file whose rows are vectors.
    pub(crate) fn begin_vectors(&mut self) -> Result<(), String> {
        let Options { ignored_columns, categorical_columns, .. } = self.options;
        if self.columns.is_none() {
            if !ignored_columns.is_empty() || !categorical_columns.is_empty() {
                return Err("holds vectors, which have no columns: remove `ignored_columns` and \
                            `categorical_columns`"
                    .into());
            }
            self.columns = Some(Cow::default());
            self.numbers = self.options.feature_dim;
        }
        Ok(())
    }

    /// Takes the columns of the first table of training, and returns their roles.
    pub(crate) fn begin(&mut self, table: &Table) -> Result<Vec<Role>, String> {
        let columns = Columns::of(table);
        let is_implied = !columns.has_names && self.implies_label(columns.list.len());
        let label_size = self.label_size.or(is_implied.then_some(1));
        let columns = columns.choose(label_size, self.options, self.target)?;
        let roles = columns.roles();
        let mut used = table.layout.columns.iter().zip(&roles).filter(|it| *it.1 != Role::Skip);
        if let Some((column, _)) = used.find(|it| it.0.usual == Some(Type::Text)) {
            return Err(format!(
                "column `{}` holds lists or structs: name it in `ignored_columns`, or make a list of numbers \
                 the only column besides the label",
                excerpt(&column.name)
            ));
        }
        self.numbers = Some(columns.of_kind(Kind::Number).count());
        (self.columns, self.layout) =
            (Some(Cow::Owned(columns)), Some(Cow::Owned(table.layout.clone())));
        Ok(roles)
    }
}
