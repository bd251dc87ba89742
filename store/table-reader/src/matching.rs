//! Matches the columns of files with each other, and with those of a model.

use std::collections::{HashMap, HashSet};

use crate::columns::ColumnHints;
use crate::layout::ModelInputs;
use crate::notes::NoteCollector;
use crate::options::ReadOptions;
use crate::part::{ColumnSource, TablePart};
use crate::source::TableFormat;
use crate::spelling::NameMatcher;
use crate::{excerpt, format_names};

/// Returns whether a name says only where its column is, as those that pandas and Spark make up.
fn is_positional_name(name: &str, index: usize) -> bool {
    let number = name.strip_prefix("_c").unwrap_or(name).parse::<usize>();
    name.is_empty()
        || name.starts_with("__index_level_")
        // An index column before it shifts the number by one.
        || number.is_ok_and(|number| matches!(index.checked_sub(number), Some(0 | 1)))
}

/// Renames a file's columns to the model's. They are matched by name if both sides have names, and
/// otherwise by position.
fn apply_model_names(
    part: &TablePart,
    names: &mut [String],
    model: &ModelInputs,
) -> Result<(), String> {
    let columns = &model.layout.columns;
    let width = part.width;
    let selection = part
        .options
        .selected_cells
        .as_ref()
        .filter(|selection| selection.iter().all(|index| *index < width));
    let is_excluded = |index: usize| selection.is_some_and(|selection| !selection.contains(&index));
    // `__index_level_N__` is pandas' name for an unnamed index column.
    let placeholder_name = |index: usize| {
        if is_excluded(index) {
            format!("(cell {})", index + 1)
        } else {
            format!("__index_level_{index}__")
        }
    };
    (0..width)
        .filter(|index| is_excluded(*index))
        .for_each(|index| names[index] = placeholder_name(index));

    let required_names =
        || format_names(model.required_columns.iter().map(|index| &columns[*index].name));
    if let Some(header) = part.header.as_ref().filter(|_| model.layout.has_header) {
        let matches = NameMatcher::new(columns.iter().map(|it| &it.name)).find_all(names);
        if matches.iter().zip(header).any(|(index, name)| index.is_some() && !name.is_empty()) {
            names.iter_mut().zip(matches).for_each(|(name, index)| {
                index.into_iter().for_each(|index| name.clone_from(&columns[index].name))
            });
            return Ok(());
        }

        // Columns with other names may hold anything, in any order.
        if !header.iter().enumerate().all(|(index, name)| is_positional_name(name, index)) {
            if part.options.is_lenient {
                return Ok(());
            }
            return Err(format!(
                "found the columns {}, expected {}: rename them, or remove the names and put the \
                 columns in that order",
                format_names(header),
                required_names()
            ));
        }
    }

    // A data frame's index does not count as a position.
    let is_index = |name: &String| name.is_empty() || name.starts_with("__index_level_");
    let cell_indices = Vec::from_iter(
        (0..width).filter(|index| part.header.as_ref().is_none_or(|it| !is_index(&it[*index]))),
    );
    let cell_indices = selection.cloned().unwrap_or(cell_indices);
    let order_without_last_cell = model
        .order_for_width(width - 1)
        .filter(|_| part.has_trailing_separator && part.header.is_none() && selection.is_none());
    let mut order = match (model.order_for_width(cell_indices.len()), order_without_last_cell) {
        (Some(full_order), Some(order_without_last_cell))
            if !full_order.starts_with(&order_without_last_cell)
                && width != model.required_columns.len() =>
        {
            return Err("its rows end with a separator, so the first cell may be a label or a feature: remove the separator, or add a header".into());
        }
        (None, None) if part.options.is_lenient => return Ok(()),
        (full_order, order_without_last_cell) => {
            full_order.or(order_without_last_cell).ok_or_else(|| {
                let names = if model.layout.has_header {
                    format!(": {}", required_names())
                } else {
                    String::new()
                };
                let header_names = part
                    .header
                    .as_ref()
                    .map(|it| format!(" ({})", format_names(it)))
                    .unwrap_or_default();
                format!(
                    "found {} columns{header_names}, expected {} columns{names}",
                    cell_indices.len(),
                    model.required_columns.len()
                )
            })?
        }
    };

    names.iter_mut().enumerate().for_each(|(index, name)| *name = placeholder_name(index));
    // For a model without column names, the header can still identify the label.
    let is_label = |index: &usize| {
        let name = part.header.as_ref().filter(|_| !model.layout.has_header).map(|it| &it[*index]);
        name.is_some_and(|name| {
            part.options.header_names.iter().any(|it| it.eq_ignore_ascii_case(name))
        })
    };
    let label_position = order.iter().position(|index| Some(*index) == model.label);
    if let Some((label_position, header_position)) =
        label_position.zip(cell_indices.iter().position(is_label))
    {
        let label = order.remove(label_position);
        order.insert(header_position, label);
    }

    cell_indices
        .into_iter()
        .zip(order)
        .for_each(|(cell_index, index)| names[cell_index].clone_from(&columns[index].name));
    Ok(())
}

/// Maps each file's cells to the table's columns, and returns hints for all columns.
pub(crate) fn match_columns<'a>(
    parts: &mut [TablePart],
    options: &'a ReadOptions,
    notes: &mut NoteCollector,
) -> Result<Vec<ColumnHints<'a>>, String> {
    // Headerless files of the same width take their column names from this file.
    let reference_part = parts
        .iter()
        .find(|part| part.header.is_some())
        .or(parts.first())
        .map(|it| (it.name.clone(), it.header.clone(), it.width));
    let mut all_names = Vec::<String>::new();
    let mut source_columns = Vec::new();
    for part in parts.iter_mut() {
        let Some((reference_name, header, width)) = &reference_part else { break };
        let header = part.header.as_ref().or(header.as_ref().filter(|_| part.width == *width));
        if header.is_none() && part.width != *width && options.model.is_none() {
            return Err(format!(
                "{reference_name} has {width} columns, but {} has {}: give all files the same columns",
                part.name, part.width
            ));
        }

        let name = |index: usize| {
            header
                .map(|it| it[index].clone())
                .filter(|it| !it.is_empty())
                .unwrap_or_else(|| format!("_c{index}"))
        };
        let mut names = Vec::from_iter((0..part.width).map(name));
        let mut part_notes = Vec::new();
        let mut seen_names = HashSet::new();
        if let Some(duplicate) = names.iter().find(|name| !seen_names.insert(*name)) {
            return Err(format!(
                "{} has two columns named `{}`: rename one",
                part.name,
                excerpt(duplicate)
            ));
        }

        if let Some(model) =
            options.model.as_ref().filter(|_| part.header.is_some() || header.is_none())
        {
            apply_model_names(part, &mut names, model)
                .map_err(|error| format!("{}: {error}", part.name))?;
        }

        let mut sources = Vec::from_iter((0..part.width).map(ColumnSource::Cell));
        // Folders named `key=value` add a column, unless the file already has one with that name.
        for (key, value) in &part.source.partitions {
            if names.iter().any(|name| name.eq_ignore_ascii_case(key)) {
            } else if options.uses_legacy_rules || header.is_none() {
                part_notes.push(format!(
                    "folder names are not read, so there is no column `{}`",
                    excerpt(key)
                ));
            } else {
                names.push(key.clone());
                sources.push(ColumnSource::Partition(value.clone()));
            }
        }

        let matches = if all_names.is_empty() {
            vec![None; names.len()]
        } else {
            NameMatcher::new(all_names.iter()).find_all(&names)
        };
        part.column_sources = vec![ColumnSource::Absent; all_names.len()];
        for (index, ((name, source), existing_index)) in
            names.into_iter().zip(sources).zip(matches).enumerate()
        {
            let declared_column = part.declared_columns.get(index).cloned();
            match existing_index {
                Some(existing_index) => {
                    part.column_sources[existing_index] = source;
                    // Ignore the declared type if files disagree on it.
                    let has_other_type = |it: &mut crate::Column| {
                        declared_column.as_ref().map(|it| it.kind) != Some(it.kind)
                    };
                    Option::take_if(&mut source_columns[existing_index], has_other_type);
                }
                None => {
                    part.column_sources.push(source);
                    all_names.push(name);
                    source_columns.push(declared_column);
                }
            }
        }
        notes.add_for_file(&part.name, part_notes);
    }

    let columns = options.model.iter().flat_map(|model| model.layout.columns.iter().enumerate());
    let columns = HashMap::<&str, _>::from_iter(columns.map(|it| (it.1.name.as_str(), it)));
    let required_columns = HashSet::<usize>::from_iter(
        options.model.iter().flat_map(|model| model.required_columns.iter().copied()),
    );

    for part in parts.iter_mut() {
        part.column_sources.resize(all_names.len(), ColumnSource::Absent);
        let present_names = HashSet::<&str>::from_iter(
            all_names
                .iter()
                .zip(&part.column_sources)
                .filter(|it| *it.1 != ColumnSource::Absent)
                .map(|it| it.0.as_str()),
        );
        let required_names = options.model.iter().flat_map(|model| {
            model.required_columns.iter().map(|index| &model.layout.columns[*index].name)
        });
        let missing_required = Vec::from_iter(
            required_names
                .filter(|name| !present_names.contains(name.as_str()) && !options.is_lenient),
        );
        let absent_names = Vec::from_iter(all_names.iter().filter(|name| {
            !present_names.contains(name.as_str())
                && name.strip_prefix("_c").is_none_or(|index| index.parse::<usize>().is_err())
                && !name.starts_with("__index_level_")
        }));

        if !missing_required.is_empty() {
            let header_names = format_names(part.header.iter().flatten());
            return Err(format!(
                "{}: these columns are missing: {}; found {header_names}",
                part.name,
                format_names(missing_required)
            ));
        } else if absent_names.is_empty() || options.model.is_some() {
        } else if options.is_lenient
            || matches!(part.format, TableFormat::Json | TableFormat::Parquet)
        {
            notes.add_for_file(
                &part.name,
                [format!(
                    "it lacks {}, so its rows have missing values there",
                    format_names(absent_names)
                )],
            );
        } else {
            return Err(format!(
                "{} lacks the columns {}, which another file has: give all files the same columns",
                part.name,
                format_names(absent_names)
            ));
        }
    }

    let build_hints = |(index, (name, source_column)): (usize, (String, _))| {
        let model_column = columns.get(name.as_str());
        let declared_type = options
            .types
            .get(&name)
            .or(options.types.get(&format!("_c{index}")).filter(|_| model_column.is_none()))
            .copied();
        let declared_type = declared_type.or(options
            .default_type
            .filter(|_| model_column.is_none() && !name.starts_with("__index_level_")));
        let is_strict = !options.is_lenient
            && (declared_type.is_some()
                || model_column.is_some_and(|it| required_columns.contains(&it.0)));
        let expected_type = declared_type.or(model_column.map(|it| it.1.kind));
        ColumnHints {
            name,
            expected_type,
            is_declared: declared_type.is_some(),
            is_strict,
            model_column: model_column.map(|it| it.1),
            source_column,
        }
    };
    Ok(all_names.into_iter().zip(source_columns).enumerate().map(build_hints).collect())
}
