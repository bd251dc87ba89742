//! What is known about rows before they are parsed, and the role that follows for each cell of a file.

use std::borrow::Cow;

use crate::columns::{Columns, Kind, Role, label_among};
use crate::options::{Options, Target};

/// Why rows are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Only the first rows of training, to see which columns hold text.
    Probe,
    Training,
    HeldOut,
    /// No row may be left out, and none needs a label.
    Request,
}

pub(crate) struct Plan<'a> {
    pub(crate) purpose: Purpose,
    pub(crate) target: Target,
    pub(crate) options: &'a Options,
    /// Absent until the first file of training has begun.
    pub(crate) columns: Option<Cow<'a, Columns>>,
    /// The numbers in a row. For vectors of training, only the job can tell.
    pub(crate) numbers: Option<usize>,
    /// Whether the training data had labels.
    pub(crate) had_labels: bool,
    /// Whether their numbers had decimal commas.
    pub(crate) had_decimal_commas: bool,
    /// Whether the content type is that of CSV.
    pub(crate) is_named_csv: bool,
    /// The parameters of the content type.
    pub(crate) label_size: Option<usize>,
    pub(crate) attributes: Vec<String>,
}

impl Plan<'_> {
    pub(crate) fn is_training(&self) -> bool {
        matches!(self.purpose, Purpose::Probe | Purpose::Training)
    }

    pub(crate) fn needs_label(&self) -> bool {
        self.target != Target::None && self.purpose != Purpose::Request
    }

    pub(crate) fn has_classes(&self) -> bool {
        self.needs_label() && self.target != Target::Number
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
            Some(column) => format!("column `{}`", data::excerpt(&column.name)),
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

    /// Begins a file with columns, and returns their roles.
    pub(crate) fn begin(
        &mut self,
        names: Option<&[String]>,
        width: usize,
    ) -> Result<Vec<Role>, String> {
        let Some(columns) = &self.columns else {
            let is_implied = names.is_none() && self.implies_label(width);
            let label_size = self.label_size.or(is_implied.then_some(1));
            let columns = Columns::choose(names, width, label_size, self.options, self.target)?;
            let roles = columns.roles();
            self.numbers = Some(columns.of_kind(Kind::Number).count());
            self.columns = Some(Cow::Owned(columns));
            return Ok(roles);
        };
        match names {
            Some(names) if columns.has_names => {
                let mut roles = columns.by_name(names, self.needs_label())?;
                let is_known = |name: &&String| columns.list.iter().any(|it| it.name == **name);
                let skipped = names.iter().zip(&roles).filter(|(_, role)| **role == Role::Skip);
                let added =
                    skipped.map(|(name, _)| name).find(|it| !it.is_empty() && !is_known(it));
                if let Some(name) = added.filter(|_| self.is_training()) {
                    let name = data::excerpt(name);
                    return Err(format!("has a column `{name}`, which the files before it lack"));
                }
                // Only the channel `test` of anomalies has labels.
                let label = label_among(names, self.target).filter(|at| roles[*at] == Role::Skip);
                if let Some(at) = label.filter(|_| self.count(Kind::Label) == 0) {
                    roles[at] = Role::Label;
                }
                Ok(roles)
            }
            Some(names) => {
                // pandas puts the index of shuffled rows last, where it would turn the first feature into a label.
                let label = self.label_among(names);
                let named = |at: usize| match names[at].starts_with("__index_level_") {
                    true => Some(Role::Skip),
                    false => (Some(at) == label).then_some(Role::Label),
                };
                let count = (0..width).filter(|at| named(*at).is_none()).count();
                let mut others =
                    self.by_place(count, label.and(Some(0)).or(self.label_size))?.into_iter();
                Ok((0..width).filter_map(|at| named(at).or_else(|| others.next())).collect())
            }
            None => self.by_place(width, self.label_size),
        }
    }

    /// The roles of cells that have the order of training. Their number tells whether the label and the columns that
    /// were left out are among them.
    pub(crate) fn by_place(
        &self,
        width: usize,
        label_size: Option<usize>,
    ) -> Result<Vec<Role>, String> {
        let Some(numbers) = self.numbers else {
            return Err(
                "has columns, but the files before it hold vectors: set `feature_dim`".into()
            );
        };
        let mut all = self.columns.as_ref().map(|columns| columns.roles()).unwrap_or_default();
        if all.is_empty() {
            // More would not fit anyway, and there may be millions.
            all.extend((0..numbers.min(width + 1) as u32).map(Role::Number));
        }
        // A label that training lacked comes first, but only held-out data may have one.
        let may_have_label = self.had_labels || self.purpose == Purpose::HeldOut;
        if !all.contains(&Role::Label) && (may_have_label || self.needs_label()) {
            all.insert(0, Role::Label);
        }
        let without = |unwanted: &[Role]| -> Vec<Role> {
            all.iter().copied().filter(|role| !unwanted.contains(role)).collect()
        };
        let unlabelled = [without(&[Role::Label]), without(&[Role::Label, Role::Skip])];
        let features = unlabelled[1].len().max(numbers);
        let labelled = [without(&[]), without(&[Role::Skip])];
        let forms: Vec<Vec<Role>> = match label_size {
            Some(0) => unlabelled.into(),
            Some(size @ 2..) if size < width => {
                let labels = [vec![Role::Label], vec![Role::Skip; size - 1]].concat();
                vec![labelled[0].clone(), [&labels[..], &unlabelled[1]].concat()]
            }
            Some(_) => labelled.into(),
            None if self.needs_label() => labelled.into(),
            None => unlabelled.into_iter().chain(labelled).collect(),
        };
        let expected = match (forms[0].len() + features)
            .saturating_sub(without(&[Role::Label, Role::Skip]).len())
        {
            cells if forms[0].contains(&Role::Label) => format!("{cells} with the label"),
            cells => cells.to_string(),
        };
        let found = forms.into_iter().find(|form| form.len() == width);
        found.ok_or_else(|| format!("rows have {width} values, expected {expected} as in training"))
    }
}
