//! The texts of the values that meet a schema.
//!
//! With a limit on the nesting they are a regular language. Equal parts are one expression, so recursion costs only a
//! factor of that limit.

use std::collections::{HashMap, HashSet};

use derivre::ExprRef;

use crate::cases::{Case, Cases, type_of};
use crate::error::{Error, Result, clip, optional};
use crate::json::quoted;
use crate::language::{EMPTY, Languages, MANY, NEVER};
use crate::schema::{
    self, ALL, ARRAY, BOOLEAN, Counts, INTEGER, Id, NULL, NUMBER, OBJECT, ROOT, STRING, Types,
};

/// Levels of objects and arrays in an answer.
const DEPTH_MAX: usize = 20;
/// Most properties that can come in any order. The work doubles with each.
const UNORDERED_MAX: usize = 8;
/// Between two parts: nothing, a space, or a new line with an indent. A small model would write more for ever.
const SPACE: &str = r"( |\n( {0,80}|\t{1,20}))?";

/// Unless `is_ordered`, the properties of a small object can come in any order if one of them is optional.
pub(crate) fn of_schema(
    languages: &mut Languages,
    text: &str,
    is_ordered: bool,
) -> Result<ExprRef> {
    let nodes = schema::read(text, crate::formats::pattern)?;
    let space = languages.regex(SPACE)?;
    let (comma, colon) = (languages.regex(&format!(",{SPACE}"))?, languages.regex(": ?")?);
    let mut cases = Cases { nodes: &nodes, languages };
    cases.check_one_of()?;
    Values { cases, space, comma, colon, is_ordered, known: HashMap::new() }
        .value(&[ROOT], DEPTH_MAX)
}

struct Values<'a> {
    cases: Cases<'a>,
    space: ExprRef,
    comma: ExprRef,
    colon: ExprRef,
    is_ordered: bool,
    known: HashMap<(Vec<Id>, usize), Result<ExprRef>>,
}

impl<'a> Values<'a> {
    fn make(&mut self) -> &mut Languages {
        self.cases.languages
    }

    /// The values that meet all of `ids`, with at most `depth` levels. There is at least one.
    fn value(&mut self, ids: &[Id], depth: usize) -> Result<ExprRef> {
        let key = (ids.to_vec(), depth);
        if let Some(known) = self.known.get(&key) {
            return known.clone();
        }
        let cases = self.cases.of(ids)?;
        let value = self.any_of(cases, |values, case| values.case(&case, ALL, depth));
        self.known.insert(key, value.clone());
        value
    }

    /// If none of `parts` can be met, the error is that of the first.
    fn any_of<T>(
        &mut self,
        parts: Vec<T>,
        make: impl Fn(&mut Self, T) -> Result<ExprRef>,
    ) -> Result<ExprRef> {
        let (mut all, mut unmet) = (Vec::new(), None);
        for part in parts {
            let made = make(self, part);
            unmet = unmet.or(made.clone().err());
            all.push(optional(made)?);
        }
        match (self.make().any_of(&all), unmet) {
            (NEVER, Some(unmet)) => Err(unmet),
            (any, _) => Ok(any),
        }
    }

    fn case(&mut self, case: &Case<'a>, wanted: Types, depth: usize) -> Result<ExprRef> {
        self.make().spend(case.size())?;
        let types = case.types() & wanted;
        if types == 0 {
            return Err(Error::unmet(case.place(), "no type of value is allowed"));
        }
        let described = case.nodes.iter().fold(0, |all, node| all | node.described);
        let Some(mut values) = case.values() else {
            // Who lists properties means an object, also without `type`.
            return self.typed(
                case,
                if types == ALL && described != 0 { described } else { types },
                depth,
            );
        };
        self.make().spend(values.iter().map(|value| value.len()).sum::<usize>() / 4)?;
        values.retain(|value| type_of(value) & types != 0);
        let mut allowed = Vec::new();
        let others = optional(self.typed(case, types & described, depth))?;
        for value in values {
            if type_of(value) & described == 0 || self.make().contains(others, value)? {
                allowed.push(value.clone());
            }
        }
        match self.make().texts(allowed) {
            NEVER => Err(Error::unmet(case.place(), "no value of `enum` or `const` is allowed")),
            allowed => Ok(allowed),
        }
    }

    fn typed(&mut self, case: &Case<'a>, types: Types, depth: usize) -> Result<ExprRef> {
        let all = [OBJECT, ARRAY, STRING, INTEGER, BOOLEAN, NULL];
        let present = all.into_iter().filter(|one| types & one != 0).collect();
        self.any_of(present, |values, one| match one {
            OBJECT | ARRAY if depth == 0 => {
                Err(Error::unmet(case.place(), format!("it needs more than {DEPTH_MAX} levels")))
            }
            OBJECT => values.object(case, depth - 1),
            ARRAY => values.array(case, depth - 1),
            STRING => values.string(case),
            INTEGER => values.number(case, types & NUMBER == INTEGER),
            BOOLEAN => values.make().regex("true|false"),
            _ => Ok(values.make().text("null")),
        })
    }

    fn inhabited(&mut self, language: ExprRef, case: &Case<'a>, why: &str) -> Result<ExprRef> {
        match self.make().is_empty(language).map_err(|error| Error::at(case.place(), error))? {
            true => Err(Error::unmet(case.place(), why)),
            false => Ok(language),
        }
    }

    fn number(&mut self, case: &Case<'a>, is_integer: bool) -> Result<ExprRef> {
        let bounds: Vec<_> = case.nodes.iter().flat_map(|node| node.bounds.clone()).collect();
        let numbers = self.make().numbers(is_integer, &bounds, &case.all(|node| node.step))?;
        self.inhabited(numbers, case, "no allowed number is within the bounds")
    }

    fn string(&mut self, case: &Case<'a>) -> Result<ExprRef> {
        let length = case.nodes.iter().fold(Counts::default(), |all, node| all.and(node.length));
        let patterns: Vec<_> = case.nodes.iter().flat_map(|node| &node.patterns).collect();
        let strings = self.make().strings(length.min, length.max, &patterns)?;
        self.inhabited(strings, case, "no string has the length, the pattern and the format")
    }

    /// `inside` between brackets, or nothing between them if that is allowed.
    fn enclosed(
        &mut self,
        [open, close]: [&str; 2],
        inside: ExprRef,
        may_be_empty: bool,
    ) -> ExprRef {
        let (space, make) = (self.space, self.make());
        let (open, close) = (make.text(open), make.text(close));
        let full = make.sequence(&[inside, space, close]);
        let rest = make.any_of(&[full, if may_be_empty { close } else { NEVER }]);
        make.sequence(&[open, space, rest])
    }

    fn array(&mut self, case: &Case<'a>, depth: usize) -> Result<ExprRef> {
        let Counts { min, max } =
            case.nodes.iter().fold(Counts::default(), |all, node| all.and(node.count));
        if min > max {
            return Err(Error::unmet(
                case.place(),
                format!("`minItems` is {min} and `maxItems` {max}"),
            ));
        }
        let item = |values: &mut Self, index: u32| {
            let ids = case.all(|node| node.prefix.get(index as usize).copied().or(node.items));
            values.make().spend(case.nodes.len())?;
            let item = values.value(&ids, depth);
            if index < min { item } else { optional(item) }
        };
        // The first item is written on its own in any case, because it has no comma.
        let listed =
            case.nodes.iter().map(|node| node.prefix.len() as u32).fold(1, u32::max).min(max);
        let comma = self.comma;
        let further = if listed < max { item(self, listed)? } else { NEVER };
        let further = self.make().sequence(&[comma, further]);
        let most = if max == MANY { MANY } else { max - listed };
        let mut rest = self.make().repeat(further, min.saturating_sub(listed), most);
        for index in (1..listed).rev() {
            let item = item(self, index)?;
            let more = self.make().sequence(&[comma, item, rest]);
            rest = self.make().any_of(&[more, if index < min { NEVER } else { EMPTY }]);
        }
        let first = if max > 0 { item(self, 0)? } else { NEVER };
        let inside = self.make().sequence(&[first, rest]);
        Ok(self.enclosed(["[", "]"], inside, min == 0))
    }

    fn object(&mut self, case: &Case<'a>, depth: usize) -> Result<ExprRef> {
        let required: HashSet<_> = case.required().collect();
        let listed = case.all(|node| node.names.as_ref());
        let mut seen = HashSet::new();
        let names = listed.iter().copied().flatten().map(String::as_str).chain(case.required());
        let names: Vec<_> = names.filter(|name| seen.insert(*name)).collect();
        let keys = self.cases.of(&case.all(|node| node.keys))?;
        let keys = optional(self.any_of(keys, |values, case| values.case(&case, STRING, 0)))?;
        let (comma, colon) = (self.comma, self.colon);

        // `next`: one or more members from here on. `after`: what can follow a member, up to the bracket.
        let (mut next, mut may_end) = (NEVER, true);
        let after = |make: &mut Languages, next, may_end| {
            let more = make.sequence(&[comma, next]);
            make.any_of(&[more, if may_end { EMPTY } else { NEVER }])
        };
        // A model that may invent properties does so, so they need to be asked for.
        let additional = case.all(|node| node.additional);
        if listed.is_empty() || !additional.is_empty() {
            let value = optional(self.value(&additional, depth))?;
            let make = self.make();
            let free = if value == NEVER { NEVER } else { make.strings_except(&names)? };
            let key = make.all_of(&[keys, free]);
            if !make.is_empty(key)? {
                let member = make.sequence(&[key, colon, value]);
                let further = make.sequence(&[comma, member]);
                let further = make.repeat(further, 0, MANY);
                next = make.sequence(&[member, further]);
            }
        }
        let has_key_rules = case.nodes.iter().any(|node| node.keys.is_some());
        let mut members = Vec::new();
        for name in names.into_iter().rev() {
            let value = match !has_key_rules || self.make().contains(keys, &quoted(name))? {
                true => self.value(&case.property(name), depth),
                false => Err(Error::unmet(
                    case.place(),
                    format!("`propertyNames` forbids `{}`", clip(name)),
                )),
            };
            let is_required = required.contains(name);
            let value = if is_required { value? } else { optional(value)? };
            let make = self.make();
            let name_text = make.text(&quoted(name));
            members.push((make.sequence(&[name_text, colon, value]), is_required));
            make.spend(name.len())?;
        }
        let has_optional = members.iter().any(|(_, is_required)| !is_required);
        let is_unordered = !self.is_ordered && has_optional && members.len() <= UNORDERED_MAX;
        let make = self.make();
        if is_unordered {
            // For each set of members that have been written, as bits: what can follow them.
            let needed =
                (0..members.len()).filter(|at| members[*at].1).fold(0, |set, at| set | (1 << at));
            let (others, mut rests) = (next, vec![NEVER; 1 << members.len()]);
            for written in (0..rests.len()).rev() {
                may_end = written & needed == needed;
                let mut all = vec![if may_end { others } else { NEVER }];
                for at in (0..members.len()).filter(|at| written & (1 << at) == 0) {
                    all.push(make.sequence(&[members[at].0, rests[written | (1 << at)]]));
                }
                next = make.any_of(&all);
                rests[written] = after(make, next, may_end);
                make.spend(all.len())?;
            }
        } else {
            for (member, is_required) in members {
                let rest = after(make, next, may_end);
                let member = make.sequence(&[member, rest]);
                next = make.any_of(&[member, if is_required { NEVER } else { next }]);
                may_end &= !is_required;
                // The work grows with the square of the optional members.
                make.spend(0)?;
            }
        }
        Ok(self.enclosed(["{", "}"], next, may_end))
    }
}
