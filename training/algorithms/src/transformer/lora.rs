//! Jobs that train an adapter, and leave the weights of their model as they are.

use std::collections::{BTreeMap, BTreeSet};

use api_job::schema::{Hyperparameter, Value};

use super::adapter::{Adapter, RANK_MAX, Target};
use super::architecture::Architecture;
use super::blocks::{embedding, head, layer};
use super::parameters::Parameters;
use crate::base::BaseModel;
use crate::block::Model;
use crate::error::AlgorithmError;
use crate::schema::{float, integer, text};

/// PEFT's word for all targets.
pub(super) const ALL: &str = "all-linear";
/// The name of a new adapter.
const NEW: &str = "lora";

pub(super) fn hyperparameters() -> [Hyperparameter; 4] {
    [
        integer(
            "lora_rank",
            0,
            (0, RANK_MAX as i64),
            "Rank of a LoRA adapter that is trained instead of the weights of `[model] from`; 0: all \
             weights are trained.",
        ),
        float(
            "lora_alpha",
            0.0,
            (0.0, 1e6),
            false,
            "The adapter's output is multiplied by lora_alpha / lora_rank; 0: 2 · lora_rank.",
        ),
        float(
            "lora_dropout",
            0.0,
            (0.0, 0.9),
            false,
            "Share of the adapter's inputs dropped in training.",
        ),
        text(
            "lora_targets",
            ALL,
            "The linear layers that the adapter changes, by PEFT's names with commas: q_proj,v_proj.",
        ),
    ]
}

/// The adapter that a job trains.
pub(super) struct Lora {
    name: String,
    adapter: Adapter,
    dropout: f32,
}

impl Lora {
    /// None if the job trains all weights of this model. Jobs of earlier releases have none of the hyperparameters.
    pub(super) fn read(
        given: &BTreeMap<String, Value>,
        model: &Parameters,
    ) -> Result<Option<Self>, AlgorithmError> {
        let refuse = |message: String| Err(AlgorithmError::Hyperparameters(message));
        let [rank, alpha, dropout] = ["lora_rank", "lora_alpha", "lora_dropout"].map(|name| {
            match given.get(name) {
                Some(Value::Integer(number)) => *number as f64,
                Some(Value::Float(number)) => *number,
                // The schema refuses others.
                _ => 0.0,
            }
        });
        let words = given.get("lora_targets").map_or(ALL.into(), Value::to_string);
        if rank == 0.0 {
            if !model.adapters.is_empty() {
                return refuse(
                    "the model to start from has adapters, which would not fit its trained weights: set \
                     hyperparameters.lora_rank, or start from the result of `cluster adapt MODEL --merge NAME`"
                        .into(),
                );
            }
            if alpha != 0.0 || dropout != 0.0 || words != ALL {
                return refuse(
                    "lora_alpha, lora_dropout or lora_targets is set, but lora_rank = 0: set lora_rank, \
                     or leave them out to train all weights"
                        .into(),
                );
            }
            return Ok(None);
        }
        let adapter = Adapter {
            rank: rank as usize,
            alpha: if alpha == 0.0 { 2.0 * rank } else { alpha },
            rslora: model.chosen_adapter().is_some_and(|(_, own)| own.rslora),
            targets: targets(&words, &model.architecture)?,
        };
        let name = match model.chosen_adapter() {
            Some((name, own)) if *own != adapter => {
                return refuse(format!(
                    "the job trains the model's adapter `{name}` further, which has lora_rank = {}, \
                     lora_alpha = {} and lora_targets = \"{}\": leave these out, or start from the result \
                     of `cluster adapt MODEL --merge {name}`",
                    own.rank,
                    own.alpha,
                    Target::list(&own.targets)
                ));
            }
            Some((name, _)) => name,
            None if model.adapters.contains_key(NEW) => {
                return refuse(format!(
                    "a new adapter is called `{NEW}`, but the model to start from has one of that name: \
                     start from the result of `cluster adapt MODEL --default {NEW}` or `--remove {NEW}`"
                ));
            }
            None => NEW,
        };
        Ok(Some(Self { name: name.into(), adapter, dropout: dropout as f32 }))
    }

    /// Gives a job the hyperparameters of the default adapter of the model that it starts from.
    pub(super) fn adopt(
        model: &Parameters,
        given: &mut BTreeMap<String, Value>,
    ) -> Result<(), AlgorithmError> {
        if let Some((_, Adapter { rank, alpha, targets, .. })) = model.chosen_adapter() {
            for (name, value) in [
                ("lora_rank", Value::Integer(*rank as i64)),
                ("lora_alpha", Value::Float(*alpha)),
                ("lora_targets", Value::Text(Target::list(targets))),
            ] {
                given.entry(name.into()).or_insert(value);
            }
        }
        Self::read(given, model).map(drop)
    }

    /// What a job trains that starts from this model.
    pub(super) fn describe(&self, model: &Parameters) -> String {
        let which = if model.adapters.contains_key(&self.name) { "model's" } else { "new" };
        format!("only the {which} adapter `{}`, of rank {}", self.name, self.adapter.rank)
    }

    /// The model with frozen weights.
    pub(super) fn model(&self, architecture: Architecture, dropout: f32) -> Model {
        let mut blocks = vec![embedding(architecture, dropout).freeze(Vec::new())];
        blocks.extend((0..architecture.layers).map(|index| {
            let adapter = self.adapter.layer(&self.name, &architecture, index, self.dropout);
            let params = adapter.params();
            layer(architecture, index, dropout, Some(adapter)).freeze(params)
        }));
        blocks.push(head(architecture).freeze(Vec::new()));
        Model { blocks }
    }

    /// Makes it the default adapter of the job's result, which is otherwise the model to start from.
    pub(super) fn add_to(
        &self,
        model: &mut Parameters,
        base: Option<&BaseModel>,
    ) -> Result<(), AlgorithmError> {
        let Some(base) = base else {
            let message = "lora_rank is set, but there is no model to adapt: set `[model] from`";
            return Err(AlgorithmError::Hyperparameters(message.into()));
        };
        // The result gets copies of them.
        model.adapter_params().iter().try_for_each(|spec| base.weights.values(spec).map(drop))?;
        model.adapters.insert(self.name.clone(), self.adapter.clone());
        model.default_adapter = Some(self.name.clone());
        model.check_adapters().map_err(AlgorithmError::Hyperparameters)
    }

    /// Its parameters in each layer.
    pub(super) fn layer_size(&self, architecture: &Architecture) -> usize {
        let pairs = self.adapter.pairs(&self.name, architecture, 0);
        pairs.iter().map(|pair| pair.a.elements() + pair.b.elements()).sum()
    }
}

/// As in PEFT, a word names the layers whose path ends with it.
fn targets(words: &str, architecture: &Architecture) -> Result<BTreeSet<Target>, AlgorithmError> {
    let all = Target::all(architecture.family);
    let whole =
        Adapter { rank: 1, alpha: 1.0, rslora: false, targets: all.iter().copied().collect() };
    let pairs = whole.pairs(NEW, architecture, 0);
    let mut found = BTreeSet::new();
    // Lists as Python or JSON writes them are read, too.
    let words = words.split(|c: char| ",[]\"'".contains(c) || c.is_whitespace());
    for word in words.filter(|word| !word.is_empty()) {
        let ending = format!(".{word}");
        let named = pairs.iter().filter(|pair| word == ALL || pair.module.ends_with(&ending));
        let named: Vec<Target> = named.map(|pair| pair.target).collect();
        // A number would name a single layer.
        if named.is_empty() || word.contains(|c: char| c.is_ascii_digit()) {
            return Err(AlgorithmError::Hyperparameters(format!(
                "lora_targets names `{word}`, expected {ALL} or some of {}",
                Target::list(all)
            )));
        }
        found.extend(named);
    }
    if found.is_empty() {
        let message =
            format!("lora_targets is empty, expected {ALL} or some of {}", Target::list(all));
        return Err(AlgorithmError::Hyperparameters(message));
    }
    Ok(found)
}
