//! Matches the columns of files with each other, and with those of a model.

use std::collections::{HashMap, HashSet};

use crate::columns::Wish;
use crate::layout::Inputs;
use crate::notes::Notes;
use crate::options::Options;
use crate::part::{Part, Place};
use crate::source::Format;
use crate::spelling::Names;
use crate::{excerpt, listed};

/// The model's names for the cells of a part.
fn as_model(
    part: &Part,
    names: &mut [String],
    like: &Inputs,
    notes: &mut Vec<String>,
) -> Result<(), String> {
    let (columns, width) = (&like.layout.columns, part.width);
    let only = part.options.only.as_ref().filter(|only| only.iter().all(|at| *at < width));
    let is_hidden = |at: usize| only.is_some_and(|only| !only.contains(&at));
    let other = |at: usize| {
        if is_hidden(at) { format!("(cell {})", at + 1) } else { format!("__index_level_{at}__") }
    };
    (0..width).filter(|at| is_hidden(*at)).for_each(|at| names[at] = other(at));
    let needed = || listed(like.needed.iter().map(|at| &columns[*at].name));
    if let Some(header) = part.header.as_ref().filter(|_| like.layout.has_header) {
        let found = Names::new(columns.iter().map(|it| &it.name)).find_all(names);
        if found.iter().zip(header).any(|(at, name)| at.is_some() && !name.is_empty()) {
            names.iter_mut().zip(found).for_each(|(name, at)| {
                at.into_iter().for_each(|at| name.clone_from(&columns[at].name))
            });
            return Ok(());
        }
    }
    // The index of a data frame has no place.
    let is_index = |name: &String| name.is_empty() || name.starts_with("__index_level_");
    let places = Vec::from_iter(
        (0..width).filter(|at| part.header.as_ref().is_none_or(|it| !is_index(&it[*at]))),
    );
    let places = only.cloned().unwrap_or(places);
    let fewer = like
        .order(width - 1)
        .filter(|_| part.ends_empty && part.header.is_none() && only.is_none());
    let mut order = match (like.order(places.len()), fewer) {
        (Some(all), Some(fewer)) if !all.starts_with(&fewer) && width != like.needed.len() => {
            return Err("its rows end with a separator, so the first cell may be a label or a feature: remove the separator, or add a header".into());
        }
        (None, None) if part.options.is_lenient => return Ok(()),
        (all, fewer) => all.or(fewer).ok_or_else(|| {
            let names =
                if like.layout.has_header { format!(": {}", needed()) } else { String::new() };
            let found =
                part.header.as_ref().map(|it| format!(" ({})", listed(it))).unwrap_or_default();
            format!(
                "found {} columns{found}, expected {} columns{names}",
                places.len(),
                like.needed.len()
            )
        })?,
    };
    if let Some(header) = part.header.as_ref().filter(|_| like.layout.has_header) {
        notes.push(format!(
            "none of the names {} is among the model's ({}), so positions count",
            listed(header),
            needed()
        ));
    }
    names.iter_mut().enumerate().for_each(|(at, name)| *name = other(at));
    // A model without names finds its label where a header names it.
    let is_label = |at: &usize| {
        let name = part.header.as_ref().filter(|_| !like.layout.has_header).map(|it| &it[*at]);
        name.is_some_and(|name| part.options.names.iter().any(|it| it.eq_ignore_ascii_case(name)))
    };
    let own = order.iter().position(|at| Some(*at) == like.label);
    if let Some((own, named)) = own.zip(places.iter().position(is_label)) {
        let label = order.remove(own);
        order.insert(named, label);
    }
    places
        .into_iter()
        .zip(order)
        .for_each(|(place, at)| names[place].clone_from(&columns[at].name));
    Ok(())
}

/// Gives each part its places, and returns the columns of all.
pub(crate) fn match_columns<'a>(
    parts: &mut [Part],
    options: &'a Options,
    notes: &mut Notes,
) -> Result<Vec<Wish<'a>>, String> {
    let model = parts
        .iter()
        .find(|part| part.header.is_some())
        .or(parts.first())
        .map(|it| (it.name.clone(), it.header.clone(), it.width));
    let (mut all, mut stored) = (Vec::<String>::new(), Vec::new());
    for part in parts.iter_mut() {
        let Some((first, header, width)) = &model else { break };
        let header = part.header.as_ref().or(header.as_ref().filter(|_| part.width == *width));
        if header.is_none() && part.width != *width && options.like.is_none() {
            return Err(format!(
                "{first} has {width} columns, but {} has {}: give all files the same ones",
                part.name, part.width
            ));
        }
        let name = |at: usize| {
            header
                .map(|it| it[at].clone())
                .filter(|it| !it.is_empty())
                .unwrap_or_else(|| format!("_c{at}"))
        };
        let (mut names, mut own) = (Vec::from_iter((0..part.width).map(name)), Vec::new());
        let mut different = HashSet::new();
        if let Some(twice) = names.iter().find(|name| !different.insert(*name)) {
            return Err(format!(
                "{} has two columns named `{}`: rename one",
                part.name,
                excerpt(twice)
            ));
        }
        if let Some(like) =
            options.like.as_ref().filter(|_| part.header.is_some() || header.is_none())
        {
            as_model(part, &mut names, like, &mut own)
                .map_err(|error| format!("{}: {error}", part.name))?;
        }
        let mut places = Vec::from_iter((0..part.width).map(Place::Cell));
        for (key, value) in &part.source.partitions {
            if names.iter().any(|name| name.eq_ignore_ascii_case(key)) {
            } else if options.is_earlier || header.is_none() {
                own.push(format!(
                    "the names of the folders are not read, so there is no column `{}`",
                    excerpt(key)
                ));
            } else {
                names.push(key.clone());
                places.push(Place::Partition(value.clone()));
            }
        }
        let found = if all.is_empty() {
            vec![None; names.len()]
        } else {
            Names::new(all.iter()).find_all(&names)
        };
        part.places = vec![Place::Absent; all.len()];
        for (index, ((name, place), at)) in names.into_iter().zip(places).zip(found).enumerate() {
            let declared = part.declared.get(index).cloned();
            match at {
                Some(at) => {
                    part.places[at] = place;
                    // Files that disagree declare nothing.
                    let is_other = |it: &mut crate::Column| {
                        declared.as_ref().map(|it| it.kind) != Some(it.kind)
                    };
                    Option::take_if(&mut stored[at], is_other);
                }
                None => {
                    part.places.push(place);
                    all.push(name);
                    stored.push(declared);
                }
            }
        }
        notes.add(&part.name, own);
    }
    let columns = options.like.iter().flat_map(|like| like.layout.columns.iter().enumerate());
    let columns = HashMap::<&str, _>::from_iter(columns.map(|it| (it.1.name.as_str(), it)));
    let needed = HashSet::<usize>::from_iter(
        options.like.iter().flat_map(|like| like.needed.iter().copied()),
    );
    for part in parts.iter_mut() {
        part.places.resize(all.len(), Place::Absent);
        let own = HashSet::<&str>::from_iter(
            all.iter()
                .zip(&part.places)
                .filter(|it| *it.1 != Place::Absent)
                .map(|it| it.0.as_str()),
        );
        let wanted = options
            .like
            .iter()
            .flat_map(|like| like.needed.iter().map(|at| &like.layout.columns[*at].name));
        let missing = Vec::from_iter(
            wanted.filter(|name| !own.contains(name.as_str()) && !options.is_lenient),
        );
        let absent = Vec::from_iter(all.iter().filter(|name| {
            !own.contains(name.as_str())
                && name.strip_prefix("_c").is_none_or(|at| at.parse::<usize>().is_err())
                && !name.starts_with("__index_level_")
        }));
        if !missing.is_empty() {
            let found = listed(part.header.iter().flatten());
            return Err(format!(
                "{}: these columns are missing: {}; found {found}",
                part.name,
                listed(missing)
            ));
        } else if absent.is_empty() || options.like.is_some() {
        } else if options.is_lenient || matches!(part.format, Format::Json | Format::Parquet) {
            notes.add(
                &part.name,
                [format!("it lacks {}, which is missing in its rows", listed(absent))],
            );
        } else {
            return Err(format!(
                "{} lacks the columns {}, which another file has: give all files the same ones",
                part.name,
                listed(absent)
            ));
        }
    }
    let wish = |(at, (name, stored)): (usize, (String, _))| {
        let like = columns.get(name.as_str());
        let declared = options
            .types
            .get(&name)
            .or(options.types.get(&format!("_c{at}")).filter(|_| like.is_none()))
            .copied();
        let declared = declared
            .or(options.rest.filter(|_| like.is_none() && !name.starts_with("__index_level_")));
        let is_strict = !options.is_lenient
            && (declared.is_some() || like.is_some_and(|it| needed.contains(&it.0)));
        let wanted = declared.or(like.map(|it| it.1.kind));
        Wish {
            name,
            wanted,
            is_declared: declared.is_some(),
            is_strict,
            like: like.map(|it| it.1),
            stored,
        }
    };
    Ok(all.into_iter().zip(stored).enumerate().map(wish).collect())
}
