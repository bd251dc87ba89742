//! How the cells of a row become features. It is found in training and stored with the model.

use std::borrow::Cow;
use std::cmp::Ordering;

use data::excerpt;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sniff::Layout;
use sniff::spelling::Known;

use crate::collected::{CATEGORIES_MAX, Collected, Dictionary, MEANS_MAX, TEXTS_MAX};
use crate::columns::{Columns, Kind, listed};
use crate::options::{FEATURES_MAX, Options, Target};
use crate::plan::{Plan, Purpose};

/// The features of a table are its columns of numbers, and then a feature for each category, which is 0 or 1.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Preparation {
    pub(crate) target: Target,
    pub(crate) columns: Columns,
    /// The hyperparameter `label`.
    pub(crate) label: Option<String>,
    pub(crate) had_labels: bool,
    /// How the columns were saved. Vectors have none, and nor have the models of release a4043d3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) layout: Option<Layout>,
    /// What that release has stored instead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) had_decimal_commas: bool,
    pub(crate) numbers: usize,
    /// For empty cells. Empty for very wide tables.
    pub(crate) means: Vec<f32>,
    /// Those of each column, sorted as texts. An empty cell is the empty text.
    pub(crate) categories: Vec<Known>,
    pub(crate) classes: Vec<String>,
}

impl Serialize for Preparation {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for Preparation {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let it = Self::deserialize(deserializer)?;
        let count = |kind| it.columns.of_kind(kind).count();
        let fits = it.numbers <= FEATURES_MAX
            && (1..=FEATURES_MAX).contains(&it.features())
            && (it.columns.list.is_empty() || count(Kind::Number) == it.numbers)
            && count(Kind::Category) == it.categories.len()
            && it.categories.iter().all(|known| known.texts().is_sorted())
            && it.layout.as_ref().is_none_or(|read| read.columns.len() == it.columns.list.len())
            && it.means.iter().all(|mean| mean.is_finite());
        fits.then_some(it)
            .ok_or_else(|| serde::de::Error::custom("the columns of the table are damaged"))
    }
}

impl Preparation {
    /// The number of features.
    pub fn features(&self) -> usize {
        self.numbers + self.categories.iter().map(|known| known.texts().len()).sum::<usize>()
    }

    /// The classes, by their indices.
    pub fn classes(&self) -> &[String] {
        &self.classes
    }

    /// What a feature stands for, such as `age` or `sex=Male`.
    pub fn feature_name(&self, at: usize) -> String {
        let categories = self.columns.of_kind(Kind::Category).zip(&self.categories);
        let mut categories = categories
            .flat_map(|(column, known)| known.texts().iter().map(move |text| (column, text)));
        let name = match at.checked_sub(self.numbers) {
            Some(at) => categories.nth(at).map(|(column, text)| format!("{}={text}", column.name)),
            None => self.columns.of_kind(Kind::Number).nth(at).map(|column| column.name.clone()),
        };
        name.filter(|_| self.columns.has_names).unwrap_or_else(|| format!("feature {at}"))
    }

    /// The plan for rows like those of training.
    pub(crate) fn plan<'a>(&'a self, purpose: Purpose, options: &'a Options) -> Plan<'a> {
        Plan {
            columns: Some(Cow::Borrowed(&self.columns)),
            layout: self.layout.as_ref().map(Cow::Borrowed),
            categories: &self.categories,
            numbers: Some(self.numbers),
            had_labels: self.had_labels,
            is_earlier: self.layout.is_none() && !self.columns.list.is_empty(),
            had_decimal_commas: self.had_decimal_commas,
            ..Plan::new(purpose, self.target, options)
        }
    }

    /// The preparation of the training data. Columns whose texts are no categories are left out, and their dictionaries
    /// are marked as full.
    pub(crate) fn of(plan: &Plan<'_>, found: &mut Collected) -> Result<Self, String> {
        let mut columns = plan.columns.as_deref().cloned().unwrap_or_default();
        let numbers = plan.numbers.unwrap_or(found.declared.unwrap_or(0).max(found.needed));
        let rows = found.store.rows;
        let mean = |slot: usize| {
            let filled = rows - found.gaps.get(&slot).unwrap_or(&0);
            (found.sums[slot] / filled.max(1) as f64) as f32
        };
        let means = (0..if numbers <= MEANS_MAX { numbers } else { 0 }).map(mean).collect();
        let mut categories = Vec::new();
        let texts = columns.list.iter_mut().filter(|column| column.kind == Kind::Category);
        for ((column, dictionary), is_guessed) in
            texts.zip(&mut found.dictionaries[1..]).zip(&found.guessed)
        {
            let (name, count) = (excerpt(&column.name), dictionary.rows.len());
            let reason = match (dictionary.is_full, is_guessed) {
                (true, false) => {
                    return Err(format!(
                        "column `{name}` has more than {CATEGORIES_MAX} categories: name it in `ignored_columns`"
                    ));
                }
                (true, true) => format!("it has more than {TEXTS_MAX} different texts"),
                (false, true) if count >= 20 && count as u64 * 10 > rows * 9 => {
                    "nearly every row has another text".into()
                }
                _ => {
                    let texts = match is_guessed {
                        true => dictionary.usual_texts(&format!("`{name}`"), &mut found.findings),
                        false => dictionary.texts(),
                    };
                    let mut texts: Vec<String> = texts.into_iter().map(String::from).collect();
                    let count = texts.len();
                    texts.sort_unstable();
                    let is_numeric =
                        |text: &&String| text.starts_with(|c: char| c.is_ascii_digit());
                    if *is_guessed
                        && count > 20
                        && texts.iter().filter(is_numeric).count() * 2 > count
                    {
                        found.findings.warn(format!(
                            "column `{name}` is read as {count} categories: if it holds dates or numbers \
                             with units, such as `{}`, write plain numbers",
                            excerpt(&texts[count / 2])
                        ));
                    }
                    categories.push(texts.into());
                    continue;
                }
            };
            (column.kind, dictionary.is_full) = (Kind::LeftOut, true);
            found.findings.warn(format!(
                "column `{name}` is left out: {reason}; name it in `categorical_columns` to use it"
            ));
        }
        let classes = match plan.target {
            Target::Classes(count) => classes(found, count)?,
            _ => Vec::new(),
        };
        let (target, label, had_labels) =
            (plan.target, plan.options.label.clone(), found.labels > 0);
        let it = Self {
            target,
            columns,
            label,
            had_labels,
            layout: plan.layout.as_deref().cloned(),
            had_decimal_commas: false,
            numbers,
            means,
            categories,
            classes,
        };
        it.check_features(plan.options.feature_dim).map(|()| it)
    }

    fn check_features(&self, expected: Option<usize>) -> Result<(), String> {
        let (features, columns) = (self.features(), self.numbers + self.categories.len());
        let besides = if self.had_labels { " besides the label" } else { "" };
        if features == 0 {
            return Err(format!(
                "has no column of numbers or categories{besides}: are its cells separated by commas, \
                 semicolons or tabs?"
            ));
        }
        if features > FEATURES_MAX {
            return Err(format!("has {features} features, expected at most {FEATURES_MAX}"));
        }
        match expected.filter(|expected| ![features, columns].contains(expected)) {
            Some(expected) if expected + 1 == columns && !self.had_labels => Err(format!(
                "has {columns} features, but `feature_dim` is {expected}: correct or remove it, or name \
                 the column that is no feature in `label` or `ignored_columns`"
            )),
            Some(expected) => Err(format!(
                "has {columns} features{besides}, but `feature_dim` is {expected}: correct or remove it"
            )),
            None => Ok(()),
        }
    }

    /// The index of each class of a table, by its code.
    pub(crate) fn class_indices(&self, found: &Collected) -> Result<Vec<u32>, String> {
        let known = Known::from(self.classes.clone());
        let index = |(code, text): (usize, &str)| {
            known.find(text).map(|index| index as u32).ok_or_else(|| {
                let classes = listed(&self.classes);
                format!(
                    "{} is not among the classes of training: {classes}",
                    label_at(found, code, text)
                )
            })
        };
        classes_of(found)?.texts().into_iter().enumerate().map(index).collect()
    }
}

fn classes_of(found: &Collected) -> Result<&Dictionary, String> {
    let dictionary = Some(&found.dictionaries[0]).filter(|dictionary| !dictionary.is_full);
    dictionary.ok_or_else(|| {
        format!("has more than {CATEGORIES_MAX} classes: is the label the right column?")
    })
}

/// A label with the place where it first occurs.
fn label_at(found: &Collected, code: usize, text: &str) -> String {
    let place = found.class_places.get(code).map(|place| format!(" ({place})"));
    format!("the label `{}`{}", excerpt(text), place.unwrap_or_default())
}

/// Numbers by their values, and then texts.
fn order(a: &str, b: &str) -> Ordering {
    let value =
        |text: &str| text.parse().ok().filter(|it: &f64| it.is_finite()).unwrap_or(f64::INFINITY);
    value(a).total_cmp(&value(b)).then(a.cmp(b))
}

/// The sorted classes of the training data, of which the job may expect `count`.
fn classes(found: &mut Collected, count: Option<usize>) -> Result<Vec<String>, String> {
    let usual = found.dictionaries[0].usual_texts("the label", &mut found.findings);
    let mut sorted: Vec<String> = usual.into_iter().map(String::from).collect();
    let dictionary = classes_of(found)?;
    let texts = dictionary.texts();
    sorted.sort_unstable_by(|a, b| order(a, b));
    let Some(count) = count.filter(|count| *count != sorted.len()) else { return Ok(sorted) };
    // SageMaker's labels are the numbers from 0, of which some may have no row.
    let is_index = |text: &&str| text.parse::<usize>().is_ok_and(|index| index < count);
    let outside = (0..texts.len()).filter(|code| !is_index(&texts[*code]));
    let Some(rarest) = outside.min_by_key(|code| dictionary.rows[*code]) else {
        return Ok((0..count.min(CATEGORIES_MAX)).map(|index| index.to_string()).collect());
    };
    let has = format!("{} different labels ({})", sorted.len(), listed(&sorted));
    Err(match sorted.len() > count || texts.iter().any(is_index) {
        true => format!(
            "{} is outside the {count} classes that the job expects; the data have {has}",
            label_at(found, rarest, texts[rarest])
        ),
        false => format!("has {has}, but the job expects {count} classes"),
    })
}
