//! Trains word vectors with negative sampling.
//!
//! In a step each lane trains on a piece of the text, with private copies of the vectors, and all changes are then added.
//! Every lane moves a frequent word most of the way to its optimum, so the plain sum would overshoot. The changes of a
//! word are therefore damped according to how often a lane is expected to update it.

use std::ops::Range;

use api_job::data_report::ChannelReport;
use api_job::picture::{Figure, Picture};
use data::{Findings, excerpt};
use ops::{prefetch, vectorized};
use rayon::prelude::*;

use super::corpus::{self, Census, Counted, Tape, digest};
use super::dictionary::{Dictionary, END, Grams, Rows, tokens};
use super::model::{Parameters, TextModel};
use super::scatter::{AHEAD, BLOCK, add_blocks, check_size, scatter, unpadded};
use super::similarity::Pairs;
use super::windows::{Touched, Windows};
use super::{Mode, Settings};
use crate::plane::{Plane, normalize};
use crate::{Job, Lanes, Layout, LearnError, Learner, Metrics, Random, Shuffle, Step, Trained};

/// Stands for the end of a line in the text.
const BREAK: u32 = u32::MAX;
/// Most words of a lane's piece.
const PIECE_MAX: u64 = 1024;
/// A negative sample serves this many windows, because copying its vector costs more than using it.
const REUSES: usize = 4;
/// The share of the way to its optimum that one update with a rate of 1 moves an input and an output vector. Found by trial.
const CURVATURES: [f32; 2] = [0.15, 0.06];
/// In a step, a subword takes at most the changes of this many words that go all the way.
const SUBWORD_MOVES: f32 = 4.0;
/// Words in the picture.
const SHOWN: usize = 150;

pub(super) struct Vectors {
    settings: Settings,
    seed: u64,
    dictionary: Dictionary,
    parameters: Parameters,
    counts: Vec<u64>,
    rows: Rows,
    /// The rows whose mean is a word's vector, word after word, and where each word's begin.
    parts: Vec<u32>,
    starts: Vec<usize>,
    /// The numbers of the known words.
    text: Tape<u32>,
    digest: String,
    report: ChannelReport,
    pairs: Option<Pairs>,
    /// The probability that an occurrence of each word is used.
    kept: Vec<f32>,
    /// Each word, about as often as the root of its count.
    negatives: Vec<u32>,
    /// How far a lane moves each word's input and output vector with a rate of 1, in distances to its optimum.
    pulls: Vec<[f32; 2]>,
    /// For each row: the share that it takes of its words' changes.
    shares: Vec<f32>,
    lanes: u64,
    piece: u64,
    stride: usize,
    layout: Layout,
    input: Range<usize>,
    output: Range<usize>,
}

impl Vectors {
    pub fn open(
        job: &Job<'_>,
        (settings, mode): (Settings, Mode),
        mut census: Census,
        mut findings: Findings,
    ) -> Result<Self, LearnError> {
        let (channel, min_count) = (job.train()?, settings.min_count.unwrap_or(5));
        let Counted { words, counts } = census.vocabulary((min_count, false), &mut findings)?;
        let (mut text, mut numbers, mut lines) = (Tape::default(), Vec::new(), 0);
        let (mut last, mut has_neighbours) = (BREAK, false);
        corpus::read(&channel, &mut findings, |piece| {
            let number = |word| if word == END { Some(BREAK) } else { words.find(word) };
            numbers.clear();
            numbers.extend(piece.starts_line.then_some(BREAK));
            numbers.extend(tokens(piece.text).filter_map(number));
            for &number in &numbers {
                has_neighbours |= last != BREAK && number != BREAK;
                last = number;
            }
            lines += u64::from(piece.starts_line);
            text.append(&numbers).map(Ok)
        })?;
        findings.check(&channel.source(), lines, channel.allow_skipped)?;
        if words.len() < 2 || !has_neighbours {
            let problem = format!(
                "has no line with two words that occur at least min_count = {min_count} times: give more \
                 text with spaces between the words, or lower min_count"
            );
            return Err(channel.source().malformed(problem).into());
        }
        if !census.labels.counts.is_empty() {
            findings.warn("the labels are left out: `mode = \"supervised\"` learns them");
        }
        let pairs = job.channel("validation").filter(|_| settings.evaluation);
        if pairs.is_none() && settings.evaluation {
            findings.note("`train:mean_rho` needs word pairs in the channel `validation`");
        }

        let dictionary = Dictionary { words, grams: Grams::new(&settings, 1) };
        let (mut used, mut parts, mut starts) = (dictionary.no_buckets(), Vec::new(), vec![0]);
        for word in dictionary.words.iter() {
            dictionary.add_word(word, &mut parts);
            starts.push(parts.len());
        }
        used.add(parts.iter().copied());
        let (rows, stride) = (used.numbered(), settings.vector_dim.next_multiple_of(BLOCK));
        check_size(rows.len() + counts.len(), stride)?;
        let (mut layout, lanes) = (Layout::default(), u64::from(job.lanes()));
        let mut vectors = Self {
            parameters: Parameters::new((&settings, mode), &dictionary, min_count, census.tokens),
            pairs: pairs.map(|channel| Pairs::read(&channel, &dictionary)).transpose()?,
            parts: parts.into_iter().filter_map(|feature| rows.of(feature)).collect(),
            input: layout.add("input", &[rows.len(), stride]),
            output: layout.add("output", &[counts.len(), stride]),
            digest: digest(&[text.flush()?.as_bytes(), dictionary.words.text().as_bytes()]),
            report: findings.described(census.tokens, "words"),
            piece: (text.len() / lanes / 32).clamp(64, PIECE_MAX),
            kept: Vec::new(),
            negatives: Vec::new(),
            pulls: Vec::new(),
            shares: Vec::new(),
            seed: job.seed(),
            settings,
            dictionary,
            counts,
            rows,
            starts,
            text,
            lanes,
            stride,
            layout,
        };
        vectors.weigh_words();
        Ok(vectors)
    }

    /// Fills the tables that follow from the counts.
    fn weigh_words(&mut self) {
        let Settings { sampling_threshold, negative_samples, window_size, .. } = self.settings;
        let (tokens, rarest) = (self.parameters.tokens as f64, self.counts[self.counts.len() - 1]);
        let (mut uses, mut copies) = (Vec::new(), Vec::new());
        for (word, &count) in self.counts.iter().enumerate() {
            let rarity = sampling_threshold * tokens / count as f64;
            let kept = (rarity.sqrt() + rarity).min(1.0);
            self.kept.push(kept as f32);
            uses.push((kept * count as f64 * self.piece as f64 / self.text.len() as f64) as f32);
            copies.push((4.0 * (count as f64 / rarest as f64).sqrt()).round() as usize);
            self.negatives.extend(std::iter::repeat_n(word as u32, copies[word]));
        }
        let draws =
            uses.iter().sum::<f32>() * negative_samples as f32 / self.negatives.len() as f32;
        // A context has this many words on average. Each updates the outputs, unless their mean does.
        let context = window_size as f32 + 1.0;
        let updates = if self.parameters.mode == Mode::Cbow { 1.0 } else { context };
        let [input, output] = [context * CURVATURES[0], updates * CURVATURES[1]];
        let pull =
            |(uses, copies): (&f32, usize)| [uses * input, (uses + draws * copies as f32) * output];
        self.pulls = uses.iter().zip(copies).map(pull).collect();

        // The changes of all words with the same subword add up, too.
        let mut moved = vec![0.0; self.rows.len()];
        for (word, [pull, _]) in self.pulls.iter().enumerate() {
            let pull = pull * self.settings.learning_rate * self.lanes as f32;
            self.parts_of(word as u32)
                .iter()
                .for_each(|&row| moved[row as usize] += pull / (1.0 + pull));
        }
        self.shares =
            moved.into_iter().map(|moved: f32| SUBWORD_MOVES / moved.max(SUBWORD_MOVES)).collect();
    }

    #[inline(always)]
    fn parts_of(&self, word: u32) -> &[u32] {
        &self.parts[self.starts[word as usize]..self.starts[word as usize + 1]]
    }

    fn pieces(&self) -> u64 {
        self.text.len().div_ceil(self.piece)
    }

    /// Makes all random choices for a piece of the text. Returns the words whose input and output vectors it needs.
    fn plan(&self, text: &[u32], random: &mut Random) -> (Windows, [Touched; 2]) {
        let Settings { negative_samples, window_size, batch_size, .. } = self.settings;
        let sharing = if self.parameters.mode == Mode::Cbow { usize::MAX } else { batch_size };
        let [mut inputs, mut outputs] =
            [1, negative_samples].map(|it| Touched::new(it * text.len()));
        let (mut windows, mut line) = (Windows::default(), Vec::new());
        let mut negatives = vec![(BREAK, 0); negative_samples];
        for words in text.split(|word| *word == BREAK) {
            line.clear();
            let kept =
                words.iter().filter(|&&word| (random.unit() as f32) < self.kept[word as usize]);
            line.extend(kept.map(|&word| (word, inputs.place(word))));
            for (at, &(word, _)) in line.iter().enumerate() {
                let (reach, mut start) =
                    (1 + random.below(window_size as u64) as usize, windows.inputs.len());
                let context = line[at.saturating_sub(reach)..at]
                    .iter()
                    .chain(line[at + 1..].iter().take(reach));
                windows.inputs.extend(context.map(|&(_, place)| place));
                while start < windows.inputs.len() {
                    let end = windows.inputs.len().min(start.saturating_add(sharing));
                    windows.contexts.push(start..end);
                    windows.outputs.push(outputs.place(word));
                    for (at, (other, place)) in negatives.iter_mut().enumerate() {
                        // They are replaced in turns.
                        let mut is_due =
                            *other == BREAK || (windows.contexts.len() + at).is_multiple_of(REUSES);
                        while is_due || *other == word {
                            *other =
                                self.negatives[random.below(self.negatives.len() as u64) as usize];
                            (*place, is_due) = (outputs.place(*other), false);
                        }
                        windows.outputs.push(*place);
                    }
                    start = end;
                }
            }
        }
        (windows, [inputs, outputs])
    }

    /// Trains on a piece. Returns the changes of the input and output vectors, their words, and a [`Trailer`].
    fn train(&self, state: &[f32], text: &[u32], mut random: Random, rate: f32) -> Vec<f32> {
        let (windows, [sources, targets]) = self.plan(text, &mut random);
        let (sources, targets, stride) = (sources.words, targets.words, self.stride);
        let input = |row: u32| &state[self.input.start + row as usize * stride..][..stride];
        let output = |word: u32| &state[self.output.start + word as usize * stride..][..stride];
        let mut list = Vec::with_capacity((sources.len() + targets.len()) * (stride + 1) + 4);
        list.resize(sources.len() * stride, 0.0);
        // Changing all parts of a word alike changes their mean alike, so the lane needs only the mean.
        vectorized!(for (at, mean) in list.chunks_exact_mut(stride).enumerate() {
            if let Some(&later) = sources.get(at + 2) {
                self.parts_of(later).iter().for_each(|&row| prefetch(input(row)));
            }
            let parts = self.parts_of(sources[at]);
            for &row in parts {
                add_blocks(mean, 1.0 / parts.len() as f32, input(row));
            }
        });
        let means = list.clone();
        for (at, &word) in targets.iter().enumerate() {
            targets.get(at + AHEAD).inspect(|&&later| prefetch(output(later)));
            list.extend_from_slice(output(word));
        }
        let (inputs, outputs) = list.split_at_mut(means.len());
        let averages = self.parameters.mode == Mode::Cbow;
        let loss = windows.train([inputs, outputs], stride, (rate, averages));

        // If a lane goes the share p / (1 + p) of the way, L lanes in turn would go L p / (1 + L p).
        let damping = |word: u32, side: usize| {
            let pull = rate * self.pulls[word as usize][side];
            (1.0 + pull) / (1.0 + pull * self.lanes as f32)
        };
        vectorized!(for (at, row) in list.chunks_exact_mut(stride).enumerate() {
            let (before, damping) = match at.checked_sub(sources.len()) {
                None => (&means[at * stride..][..stride], damping(sources[at], 0)),
                Some(at) => {
                    targets.get(at + AHEAD).inspect(|&&later| prefetch(output(later)));
                    (output(targets[at]), damping(targets[at], 1))
                }
            };
            for at in 0..stride {
                row[at] = (row[at] - before[at]) * damping;
            }
        });
        list.extend(sources.iter().chain(&targets).map(|&word| f32::from_bits(word)));
        let trailer = Trailer { counts: [sources.len(), targets.len()].map(|it| it as u32), loss };
        list.extend(trailer.counts.map(f32::from_bits).into_iter().chain(trailer.loss));
        list
    }

    /// Adds the changes of all lanes.
    fn update(&self, state: &mut [f32], lists: &[Vec<f32>]) {
        let changes = |side: usize| {
            lists.iter().flat_map(move |list| {
                let [sources, targets] = Trailer::of(list).counts.map(|count| count as usize);
                let (changes, words) = list.split_at((sources + targets) * self.stride);
                let own = [0..sources, sources..sources + targets][side].clone();
                own.map(|at| (words[at].to_bits(), &changes[at * self.stride..][..self.stride]))
            })
        };
        let to_parts = |(word, change)| self.parts_of(word).iter().map(move |&row| (row, change));
        scatter(
            (&mut state[self.input.clone()], self.stride),
            changes(0).flat_map(to_parts),
            #[inline(always)]
            |at, row, change| add_blocks(row, self.shares[at], change),
        );
        scatter(
            (&mut state[self.output.clone()], self.stride),
            changes(1),
            #[inline(always)]
            |_, row, change| add_blocks(row, 1.0, change),
        );
    }
}

/// The last four numbers of a lane's list.
struct Trailer {
    /// The numbers of input and output vectors.
    counts: [u32; 2],
    /// The sum of some losses, and their number.
    loss: [f32; 2],
}

impl Trailer {
    fn of(list: &[f32]) -> Self {
        let [sources, targets, sum, count] = list.last_chunk().copied().unwrap_or_default();
        Self { counts: [sources, targets].map(f32::to_bits), loss: [sum, count] }
    }
}

impl Learner for Vectors {
    fn reports(&self) -> Vec<ChannelReport> {
        [&self.report]
            .into_iter()
            .chain(self.pairs.as_ref().map(|it| &it.report))
            .cloned()
            .collect()
    }

    fn digest(&self) -> String {
        self.digest.clone()
    }

    fn layout(&self) -> &Layout {
        &self.layout
    }

    fn begin(&self, state: &mut [f32]) -> Result<(), LearnError> {
        let (rows, width) =
            (state[self.input.clone()].par_chunks_mut(self.stride), self.settings.vector_dim);
        // The mean of a context is shorter than its vectors. From fastText's start, `cbow` is slow to learn anything.
        let is_cbow = self.parameters.mode == Mode::Cbow;
        let divisor = if is_cbow { 2.0 * (width as f32).sqrt() } else { width as f32 };
        rows.enumerate().for_each(|(at, row)| {
            let mut random = Random::new(self.seed, "input", &[at as u64]);
            row[..width].fill_with(|| (2.0 * random.unit() as f32 - 1.0) / divisor);
        });
        Ok(())
    }

    fn steps(&self) -> u64 {
        (self.settings.epochs * self.pieces()).div_ceil(self.lanes)
    }

    fn step(
        &self,
        state: &[f32],
        step: u64,
        lanes: &mut Lanes<'_>,
    ) -> Result<Step<'_>, LearnError> {
        let (pieces, first) = (self.pieces(), step * self.lanes);
        let end = (first + self.lanes).min(self.settings.epochs * pieces);
        let rate = self.settings.learning_rate * (1.0 - step as f64 / self.steps() as f64) as f32;
        let lists = lanes.gather(|lane| {
            let (position, mut text) = (first + u64::from(lane.index), Vec::new());
            if position < end {
                let start = Shuffle::new(self.seed, position / pieces, pieces)
                    .at(position % pieces)
                    * self.piece;
                self.text.load(start..self.text.len().min(start + self.piece), &mut text)?;
            }
            Ok(self.train(state, &text, Random::new(self.seed, "windows", &[position]), rate))
        })?;
        let total =
            |at: usize| lists.iter().map(|it| f64::from(Trailer::of(it).loss[at])).sum::<f64>();
        let loss = (total(1) > 0.0).then(|| total(0) / total(1));
        let (samples, epoch) = ((end - first) * self.piece, end as f64 / pieces as f64);
        Ok(Step { loss, ..Step::new(samples, epoch, move |state| self.update(state, &lists)) })
    }

    fn finish(&self, state: &[f32], _: &mut Lanes<'_>) -> Result<Trained, LearnError> {
        let vectors = |part: &Range<usize>| {
            unpadded(&state[part.clone()], self.stride, self.settings.vector_dim)
        };
        let mut model = TextModel {
            parameters: self.parameters.clone(),
            dictionary: self.dictionary.clone(),
            rows: self.rows.clone(),
            counts: self.counts.iter().map(|&count| count as f32).collect(),
            input: vectors(&self.input),
            output: vectors(&self.output),
        };
        let evaluation = self.pairs.as_ref().map(|pairs| pairs.evaluate(&model));
        let metrics = evaluation.iter().map(|it| ("train:mean_rho".into(), it.spearmans_rho));
        let (metrics, pictures) = (Metrics::from_iter(metrics), vec![picture(&model)]);
        model.parameters.evaluation = evaluation;
        Ok(Trained { metrics, pictures, ..model.stored() })
    }
}

/// Frequent words. The most frequent ones are left out, because they mostly serve the grammar.
fn picture(model: &TextModel) -> Picture {
    let words = &model.dictionary.words;
    let shown: Vec<&str> = words.iter().skip((words.len() / 20).min(100)).take(SHOWN).collect();
    let mut vectors: Vec<f32> = shown.iter().flat_map(|word| model.vector(word)).collect();
    vectors.chunks_mut(model.parameters.width).for_each(normalize);
    let figure = Figure::Clusters {
        points: Plane::fit(&vectors, model.parameters.width).places(&vectors),
        names: shown.into_iter().map(excerpt).collect(),
        groups: Vec::new(),
        centres: Vec::new(),
    };
    Picture { title: "Vectors of frequent words".into(), figure }
}
