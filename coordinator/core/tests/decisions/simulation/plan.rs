//! Expands a seed into simulation steps, using the grammar in `steps.txt`.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use super::dice::Dice;

/// One simulation event. `World::run_step` lists the verbs.
#[derive(Clone, Debug, PartialEq)]
pub struct Step {
    /// The seed for the step's random choices, such as which process dies.
    pub dice: u64,
    pub text: String,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:03} {}", self.dice, self.text)
    }
}

/// Parses steps in their printed form.
pub fn parse(text: &str) -> Vec<Step> {
    let step = |line: &str| {
        let (dice, text) = line.split_once(' ')?;
        Some(Step { dice: dice.parse().ok()?, text: text.to_owned() })
    };
    lines(text).map(|line| step(line).unwrap_or_else(|| panic!("`{line}` is no step"))).collect()
}

fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// The alternatives of each rule. An alternative with weight `n` is listed `n` times.
pub struct Grammar(BTreeMap<String, Vec<String>>);

impl Grammar {
    pub fn read() -> Self {
        let root = std::env::var_os("CARGO_MANIFEST_DIR");
        let root = root.unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
        let text =
            std::fs::read_to_string(Path::new(&root).join("tests/decisions/simulation/steps.txt"));

        let mut rules = BTreeMap::<String, Vec<String>>::new();
        for line in lines(&text.expect("the grammar").replace("\\\n", "")) {
            let (head, body) = line.split_once(" =").unwrap_or_else(|| panic!("no rule: {line}"));
            let (name, weight) = head.split_once(' ').unwrap_or((head, "1"));
            let copies = vec![body.trim().to_owned(); weight.parse().expect("a weight")];
            rules.entry(name.to_owned()).or_default().extend(copies);
        }
        Self(rules)
    }

    pub fn themes(&self) -> u64 {
        self.0["theme"].len() as u64
    }

    /// Returns the seed's theme. Themes rotate, so a few seeds cover all of them.
    pub fn theme(&self, seed: u64) -> &str {
        &self.0["theme"][(seed % self.themes()) as usize]
    }

    pub fn plan(&self, seed: u64) -> Vec<Step> {
        let (mut dice, mut text) = (Dice::new(seed), String::new());
        self.expand(self.theme(seed), seed / self.themes(), &mut dice, &mut text);
        let steps = text.split(';').map(str::trim).filter(|text| !text.is_empty());
        steps.map(|text| Step { dice: dice.below(1_000), text: text.to_owned() }).collect()
    }

    /// Expands the rules and choices in `text` into `output`. `turn` is the number of earlier seeds
    /// with this theme.
    fn expand(&self, mut text: &str, turn: u64, dice: &mut Dice, out: &mut String) {
        while let Some(at) = text.find(['$', '<']) {
            out.push_str(&text[..at]);
            let rest = &text[at + 1..];
            if text[at..].starts_with('<') {
                let (choices, after) = rest.split_once('>').expect("a choice ends with `>`");
                let choices: Vec<&str> = choices.split('|').collect();
                self.expand(choices[dice.below(choices.len() as u64) as usize], turn, dice, out);
                text = after;
                continue;
            }

            let (name, after) = split_while(rest, |it| it.is_ascii_lowercase() || it == '-');
            let (times, after) = match after.strip_prefix('*') {
                Some(after) => split_while(after, |it| it.is_ascii_digit()),
                None => ("1", after),
            };

            let choices = self.0.get(name).unwrap_or_else(|| panic!("no rule `{name}`"));
            for time in 0..times.parse::<u32>().expect("a number") {
                out.extend((time > 0).then_some(';'));
                let all = choices.len() as u64;
                let chosen = if name.starts_with("fixed-") { turn % all } else { dice.below(all) };
                self.expand(&choices[chosen as usize], turn, dice, out);
            }
            text = after;
        }
        out.push_str(text);
    }
}

fn split_while(text: &str, goes_on: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|it| !goes_on(it)).unwrap_or(text.len()))
}
