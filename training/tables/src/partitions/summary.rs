//! The statistics of one partition of a streamed table, and how they merge into the table's.

use std::collections::BTreeMap;

use data::ChannelFindings;
use serde::{Deserialize, Serialize};

use crate::collector::{
    CategoryDictionary, MAX_MEAN_COLUMNS, OVERFLOW_CODE, RowCollector, dictionary_limit,
};
use crate::packed::PackedRow;
use crate::store::RowStore;

/// What other ranks need to know about a partition. See [`RowCollector`] for the fields.
#[derive(Serialize, Deserialize)]
pub(super) struct PartitionSummary {
    /// A hash of the packed rows, and of the strings that their codes stand for.
    pub(super) digest: String,
    pub(super) last_file: String,
    rows: u64,
    findings: ChannelFindings,
    dictionaries: Vec<CategoryDictionary>,
    class_locations: Vec<String>,
    missing_counts: BTreeMap<usize, u64>,
    /// Trailing zeros are omitted.
    sums: Vec<f64>,
    nonzeros: u64,
    labelled_rows: u64,
    declared_features: Option<usize>,
    required_features: usize,
}

impl PartitionSummary {
    /// Separates a parsed partition into its summary and its rows.
    pub(super) fn from_collector(mut collector: RowCollector) -> (Self, RowStore) {
        let strings = Vec::from_iter(collector.dictionaries.iter().map(CategoryDictionary::values));
        collector.hasher.update(serde_json::json!(strings).to_string().as_bytes());
        let last_nonzero_sum = collector.sums.iter().rposition(|sum| *sum != 0.0);
        collector.sums.truncate(last_nonzero_sum.map_or(0, |slot| slot + 1));

        let summary = Self {
            digest: collector.hasher.finalize().to_hex().to_string(),
            last_file: collector.file,
            rows: collector.store.rows,
            findings: collector.findings,
            dictionaries: collector.dictionaries,
            class_locations: collector.class_locations,
            missing_counts: collector.missing_counts,
            sums: collector.sums,
            nonzeros: collector.nonzeros,
            labelled_rows: collector.labelled_rows,
            declared_features: collector.declared_features,
            required_features: collector.required_features,
        };
        (summary, collector.store)
    }

    /// Adds this partition to the statistics of all partitions before it.
    pub(super) fn merge_into(self, table: &mut RowCollector) -> Result<CodeMaps, String> {
        if let (Some(expected), Some(actual)) = (table.declared_features, self.declared_features)
            && expected != actual
        {
            return Err(format!(
                "{}: has {actual} features, expected {expected} as in the previous rows",
                self.last_file
            ));
        }

        let code_maps = self.merge_dictionaries(table);
        table.sums.resize(MAX_MEAN_COLUMNS, 0.0);
        for (total, sum) in table.sums.iter_mut().zip(self.sums) {
            *total += sum;
        }
        for (slot, count) in self.missing_counts {
            *table.missing_counts.entry(slot).or_default() += count;
        }

        table.hasher.update(self.digest.as_bytes());
        table.findings.merge(self.findings);
        table.store.rows += self.rows;
        table.nonzeros += self.nonzeros;
        table.labelled_rows += self.labelled_rows;
        table.declared_features = table.declared_features.or(self.declared_features);
        table.required_features = table.required_features.max(self.required_features);
        Ok(code_maps)
    }

    fn merge_dictionaries(&self, table: &mut RowCollector) -> CodeMaps {
        let count = table.dictionaries.len().max(self.dictionaries.len());
        table.dictionaries.resize_with(count, CategoryDictionary::default);

        let mut maps = self.dictionaries.iter().enumerate().map(|(column, dictionary)| {
            let limit = dictionary_limit(&table.is_inferred_category, column);
            table.dictionaries[column].merge(dictionary, limit)
        });
        let classes = maps.next().unwrap_or_default();
        let categories = maps.collect();

        for (code, location) in classes.iter().zip(&self.class_locations) {
            if *code as usize == table.class_locations.len() {
                table.class_locations.push(location.clone());
            }
        }
        CodeMaps { classes, categories }
    }
}

/// Translates a partition's class and category codes to those of the whole table.
#[derive(Debug)]
pub(super) struct CodeMaps {
    /// Empty if labels are numbers.
    classes: Vec<u32>,
    categories: Vec<Vec<u32>>,
}

impl CodeMaps {
    pub(super) fn category_columns(&self) -> usize {
        self.categories.len()
    }

    /// Returns the row with the table's codes, which are stored in `codes`.
    #[inline(always)]
    pub(super) fn recode<'a>(
        &self,
        row: PackedRow<'a>,
        codes: &'a mut Vec<[u8; 4]>,
    ) -> PackedRow<'a> {
        codes.clear();
        codes.extend(row.codes.iter().zip(&self.categories).map(|(code, map)| {
            map.get(u32::from_le_bytes(*code) as usize).unwrap_or(&OVERFLOW_CODE).to_le_bytes()
        }));

        let label = self.classes.get(row.label as usize).copied().unwrap_or(row.label);
        PackedRow { label, codes, ..row }
    }
}
