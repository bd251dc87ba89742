//! Expands a seed into simulation steps, using the grammar in `steps.txt`.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use super::rng::SimulationRng;

/// A single simulation event. `World::run_step` lists the verbs.
#[derive(Clone, Debug, PartialEq)]
pub struct SimulationStep {
    /// The seed for the step's random choices, such as which process dies.
    pub seed: u64,
    pub text: String,
}

impl fmt::Display for SimulationStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:03} {}", self.seed, self.text)
    }
}

/// Parses steps in their printed form.
pub fn parse(text: &str) -> Vec<SimulationStep> {
    let parse_step = |line: &str| {
        let (seed, text) = line.split_once(' ')?;
        Some(SimulationStep { seed: seed.parse().ok()?, text: text.to_owned() })
    };
    content_lines(text)
        .map(|line| parse_step(line).unwrap_or_else(|| panic!("`{line}` is no step")))
        .collect()
}

fn content_lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// The alternatives of each rule. An alternative with weight `n` is listed `n` times.
pub struct StepGrammar(BTreeMap<String, Vec<String>>);

impl StepGrammar {
    pub fn load() -> Self {
        let root = std::env::var_os("CARGO_MANIFEST_DIR");
        let root = root.unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
        let text =
            std::fs::read_to_string(Path::new(&root).join("tests/decisions/simulation/steps.txt"));

        let mut rules = BTreeMap::<String, Vec<String>>::new();
        for line in content_lines(&text.expect("the grammar").replace("\\\n", "")) {
            let (head, body) = line.split_once(" =").unwrap_or_else(|| panic!("no rule: {line}"));
            let (name, weight) = head.split_once(' ').unwrap_or((head, "1"));
            let copies = vec![body.trim().to_owned(); weight.parse().expect("a weight")];
            rules.entry(name.to_owned()).or_default().extend(copies);
        }
        Self(rules)
    }

    pub fn theme_count(&self) -> u64 {
        self.0["theme"].len() as u64
    }

    /// Returns the seed's theme, which is the top-level rule that it expands. Themes rotate, so a
    /// few seeds cover all of them.
    pub fn theme(&self, seed: u64) -> &str {
        &self.0["theme"][(seed % self.theme_count()) as usize]
    }

    pub fn generate_steps(&self, seed: u64) -> Vec<SimulationStep> {
        let mut rng = SimulationRng::new(seed);
        let mut text = String::new();
        self.expand(self.theme(seed), seed / self.theme_count(), &mut rng, &mut text);
        let steps = text.split(';').map(str::trim).filter(|text| !text.is_empty());
        steps.map(|text| SimulationStep { seed: rng.below(1_000), text: text.to_owned() }).collect()
    }

    /// Expands `text` into `output`. `<a|b>` is a random choice, `$name` is a rule, and `$name*3`
    /// repeats a rule.
    ///
    /// `theme_round` is the number of earlier seeds with this theme. Rules named `fixed-…` use it
    /// to cycle through their alternatives instead of choosing at random.
    fn expand(
        &self,
        mut text: &str,
        theme_round: u64,
        rng: &mut SimulationRng,
        output: &mut String,
    ) {
        while let Some(offset) = text.find(['$', '<']) {
            output.push_str(&text[..offset]);
            let rest = &text[offset + 1..];
            if text[offset..].starts_with('<') {
                let (choices, after) = rest.split_once('>').expect("a choice ends with `>`");
                let choices: Vec<&str> = choices.split('|').collect();
                self.expand(
                    choices[rng.below(choices.len() as u64) as usize],
                    theme_round,
                    rng,
                    output,
                );
                text = after;
                continue;
            }

            let (name, after) = split_while(rest, |it| it.is_ascii_lowercase() || it == '-');
            let (repeat_count, after) = match after.strip_prefix('*') {
                Some(after) => split_while(after, |it| it.is_ascii_digit()),
                None => ("1", after),
            };

            let choices = self.0.get(name).unwrap_or_else(|| panic!("no rule `{name}`"));
            for repetition in 0..repeat_count.parse::<u32>().expect("a number") {
                output.extend((repetition > 0).then_some(';'));
                let choice_count = choices.len() as u64;
                let choice_index = if name.starts_with("fixed-") {
                    theme_round % choice_count
                } else {
                    rng.below(choice_count)
                };
                self.expand(&choices[choice_index as usize], theme_round, rng, output);
            }
            text = after;
        }
        output.push_str(text);
    }
}

fn split_while(text: &str, predicate: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|it| !predicate(it)).unwrap_or(text.len()))
}
