//! The columns of the training data, and where another file or a request has them.

use std::cell::LazyCell;
use std::collections::{HashMap, HashSet};

use data::{LABELS, excerpt, is_index};
use serde::{Deserialize, Serialize};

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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Number(u32),
    Category(u32),
    Label,
    Skip,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Columns {
    /// Empty if the rows are vectors.
    pub(crate) list: Vec<Column>,
    pub(crate) has_names: bool,
}

impl Columns {
    /// The columns of the first table of training, with the label and those that the job names. All others are numbers.
    /// `label_size` is that of the content type.
    pub(crate) fn choose(
        names: Option<&[String]>,
        width: usize,
        label_size: Option<usize>,
        options: &Options,
        target: Target,
    ) -> Result<Self, String> {
        let name = |at: usize| names.map_or_else(|| (at + 1).to_string(), |it| it[at].clone());
        let kind = |name: &str| if is_index(name) { Kind::LeftOut } else { Kind::Number };
        let list = (0..width).map(name).map(|name| Column { kind: kind(&name), name }).collect();
        let mut columns = Self { list, has_names: names.is_some() };
        if let Some(names) = names {
            places(names, |name| !name.is_empty())?;
        }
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
        let numbered = name.parse::<usize>().ok().filter(|at| (1..=self.list.len()).contains(at));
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

    /// The roles of columns with these names. A name may have another case, if only one fits.
    pub(crate) fn by_name(&self, names: &[String], needs_label: bool) -> Result<Vec<Role>, String> {
        let is_used = |column: &Column| column.kind != Kind::LeftOut;
        let places =
            places(names, |name| self.list.iter().any(|it| it.name == name && is_used(it)))?;
        let mut roles = vec![Role::Skip; names.len()];
        let others = LazyCell::new(|| {
            let known: HashSet<&String> = self.list.iter().map(|column| &column.name).collect();
            let mut others = HashMap::new();
            for (at, name) in names.iter().enumerate().filter(|(_, name)| !known.contains(name)) {
                others.entry(name.to_lowercase()).and_modify(|it| *it = None).or_insert(Some(at));
            }
            others
        });
        for (column, role) in self.list.iter().zip(self.roles()).filter(|(it, _)| is_used(it)) {
            let other = || *others.get(&column.name.to_lowercase())?;
            let place = places.get(column.name.as_str()).copied().or_else(other);
            match place.filter(|at| roles[*at] == Role::Skip) {
                Some(at) => roles[at] = role,
                None if role == Role::Label && !needs_label => {}
                None => {
                    return Err(format!(
                        "lacks the column `{}` of the training data; it has {}",
                        excerpt(&column.name),
                        listed(names)
                    ));
                }
            }
        }
        Ok(roles)
    }

    /// Whether these cells are a header with the names of training, or with most of them.
    pub(crate) fn is_header(&self, cells: &[String]) -> bool {
        if !self.has_names {
            return false;
        }
        let cells: HashSet<String> = cells.iter().map(|cell| cell.to_lowercase()).collect();
        let occurs = |column: &&Column| cells.contains(&column.name.to_lowercase());
        let used = self.list.iter().filter(|it| matches!(it.kind, Kind::Number | Kind::Category));
        let (found, lacking): (Vec<_>, Vec<_>) = used.partition(occurs);
        // Names such as 0, 1, 2 may be the values of a row.
        let has_word = found.iter().any(|column| column.name.parse::<f64>().is_err())
            || (found.len() >= 2 && found.iter().all(|column| is_year(&column.name)));
        let has_label = self.of_kind(Kind::Label).any(|it| occurs(&it));
        found.len() >= lacking.len() && (has_word || has_label)
    }
}

/// Years are the numbers that most often name columns.
pub(crate) fn is_year(cell: &str) -> bool {
    cell.parse().is_ok_and(|year: u16| (1900..=2100).contains(&year))
}

/// The column whose name says that it is the label.
pub(crate) fn label_among(names: &[impl AsRef<str>], target: Target) -> Option<usize> {
    // Where no label is needed, `y` is rather a coordinate.
    let known = &LABELS[..LABELS.len() - usize::from(target == Target::None)];
    known.iter().find_map(|it| names.iter().position(|name| name.as_ref().eq_ignore_ascii_case(it)))
}

/// The place of each name. Those that `matter` must occur once.
fn places(names: &[String], matter: impl Fn(&str) -> bool) -> Result<HashMap<&str, usize>, String> {
    let mut places = HashMap::new();
    for (at, name) in names.iter().enumerate() {
        if places.insert(name.as_str(), at).is_some() && matter(name) {
            return Err(format!("several columns are named `{}`: rename them", excerpt(name)));
        }
    }
    Ok(places)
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
