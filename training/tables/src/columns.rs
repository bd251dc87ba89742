//! The columns of the training data, and what each is used for.

use data::{LABELS, excerpt, is_index};
use serde::{Deserialize, Serialize};
use sniff::{Table, Type};

use crate::options::{Options, Target, items};

/// What a column is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Kind {
    Number,
    Category,
    Label,
    LeftOut,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Column {
    /// Without a header, its number from 1.
    pub(crate) name: String,
    pub(crate) kind: Kind,
}

/// What a cell of some file is used for. Numbers and categories each have their own slots, in the order of training.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Role {
    Number(u32),
    Category(u32),
    Label,
    #[default]
    Skip,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Columns {
    /// Empty if the rows are vectors.
    pub(crate) list: Vec<Column>,
    pub(crate) has_names: bool,
}

impl Columns {
    /// The columns of a table. Texts and dates are categories, and an index is left out.
    pub(crate) fn of(table: &Table) -> Self {
        let header = table.parts.iter().find_map(|part| part.header.as_ref());
        // Data frames without names number their columns.
        let is_numbered = |names: &&Vec<String>| {
            let names = names.iter().filter(|name| !name.is_empty());
            names.clone().count() > 2 && names.zip(0..).all(|(name, at)| *name == format!("{at}"))
        };
        let is_text = table.parts.iter().all(|part| part.format == sniff::Format::Csv);
        let has_names = header.is_some() && !(is_text && header.as_ref().is_some_and(is_numbered));
        let list = table.layout.columns.iter().enumerate().map(|(at, column)| {
            let name = &column.name;
            let is_unnamed = name.starts_with("_c") && header.is_some_and(|it| !it.contains(name));
            let counts_rows = table.parts.iter().any(|part| part.counts_rows(name));
            let kind = match column.usual.unwrap_or(column.kind) {
                _ if is_unnamed || counts_rows || is_index(name) => Kind::LeftOut,
                // Nothing tells what an empty column holds.
                _ if column.is_blank => Kind::Number,
                Type::Integer | Type::Number | Type::Boolean => Kind::Number,
                Type::Text | Type::Date | Type::Timestamp => Kind::Category,
            };
            Column { name: if has_names { name.clone() } else { (at + 1).to_string() }, kind }
        });
        Self { list: list.collect(), has_names }
    }

    /// Marks the label, and the columns that the job names. `label_size` is that of the content type.
    pub(crate) fn choose(
        self,
        label_size: Option<usize>,
        options: &Options,
        target: Target,
    ) -> Result<Self, String> {
        let mut columns = self;
        let names: Vec<String> = columns.list.iter().map(|column| column.name.clone()).collect();
        let names = columns.has_names.then_some(&names[..]);
        for (key, list, kind) in [
            ("categorical_columns", &options.categorical_columns, Kind::Category),
            ("ignored_columns", &options.ignored_columns, Kind::LeftOut),
        ] {
            for name in items(list) {
                let at = columns.find(key, &name)?;
                columns.list[at].kind = kind;
            }
        }
        let is_needed = target != Target::None;
        let label = match (options.label.as_deref().filter(|it| !it.is_empty()), names) {
            (Some(name), _) => Some(columns.find("label", name)?),
            (None, Some(names)) => {
                label_among(names, target).or(label_size.filter(|size| *size > 0).map(|_| 0))
            }
            (None, None) => label_size.map_or(is_needed, |size| size > 0).then_some(0),
        };
        let labels = label_size.filter(|_| label == Some(0)).unwrap_or(0);
        columns.list.iter_mut().take(labels).for_each(|column| column.kind = Kind::LeftOut);
        match label {
            Some(at) => columns.list[at].kind = Kind::Label,
            None if !is_needed => {}
            None if names.is_none() => {
                return Err("the content type says `label_size=0`, but a label is needed".into());
            }
            None => {
                return Err(format!(
                    "no column is named `label`: set the hyperparameter `label` to one of {}",
                    listed(columns.list.iter().map(|column| &column.name))
                ));
            }
        }
        Ok(columns)
    }

    /// The place of the column that a hyperparameter names.
    pub(crate) fn find(&self, key: &str, name: &str) -> Result<usize, String> {
        let names = || self.list.iter().map(|column| &column.name);
        // The reader's messages call the first column without a name `_c0`.
        let unnamed = name.strip_prefix("_c").and_then(|at| at.parse::<u32>().ok());
        let unnamed = unnamed.filter(|_| !self.has_names).map(|at| at as usize + 1);
        let numbered =
            name.parse::<usize>().ok().or(unnamed).filter(|at| (1..=self.list.len()).contains(at));
        let found = names().position(|it| it == name).or(numbered.map(|at| at - 1));
        found.or_else(|| names().position(|it| it.eq_ignore_ascii_case(name))).ok_or_else(|| {
            let has = match self.has_names {
                true => format!("the columns are {}", listed(names())),
                false => {
                    format!("the table has no header: give a number from 1 to {}", self.list.len())
                }
            };
            format!("`{key}` names the column `{}`, but {has}", excerpt(name))
        })
    }

    pub(crate) fn of_kind(&self, kind: Kind) -> impl Iterator<Item = &Column> {
        self.list.iter().filter(move |column| column.kind == kind)
    }

    /// The role of each column of training.
    pub(crate) fn roles(&self) -> Vec<Role> {
        let (mut numbers, mut categories) = (0.., 0..);
        let roles = self.list.iter().map(|column| match column.kind {
            Kind::Number => numbers.next().map(Role::Number),
            Kind::Category => categories.next().map(Role::Category),
            Kind::Label => Some(Role::Label),
            Kind::LeftOut => Some(Role::Skip),
        });
        roles.flatten().collect()
    }
}

/// The column whose name says that it is the label.
pub(crate) fn label_among(names: &[impl AsRef<str>], target: Target) -> Option<usize> {
    // Where no label is needed, `y` is rather a coordinate.
    let known = &LABELS[..LABELS.len() - usize::from(target == Target::None)];
    known.iter().find_map(|it| names.iter().position(|name| name.as_ref().eq_ignore_ascii_case(it)))
}

/// Some of many texts, for a message.
pub(crate) fn listed(texts: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    const SHOWN: usize = 16;
    let mut texts = texts.into_iter();
    let shown = texts.by_ref().take(SHOWN).map(|text| format!("`{}`", excerpt(text.as_ref())));
    let shown = shown.collect::<Vec<_>>().join(", ");
    match texts.count() {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}
