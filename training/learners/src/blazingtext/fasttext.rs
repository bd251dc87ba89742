//! fastText's binary format, version 12: settings, dictionary, input matrix and output matrix, all little-endian.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::Path;

use super::Mode;
use super::corpus::check_vocabulary;
use super::dictionary::{Dictionary, Grams, Words};
use super::model::{Loss, Parameters, TextModel};
use crate::{LearnError, Trained};

const MAGIC: u32 = 793_712_314;
const VERSION: u32 = 12;
/// Numbered from 1 in a file.
const MODES: [Mode; 3] = [Mode::Cbow, Mode::Skipgram, Mode::Supervised];
const LOSSES: [Loss; 4] =
    [Loss::HierarchicalSoftmax, Loss::NegativeSampling, Loss::Softmax, Loss::OneVersusAll];
/// fastText's default of `lrUpdateRate`, which only its training reads.
const RATE_UPDATES: u32 = 100;
/// As the number of pruned buckets: the dictionary is whole.
const UNPRUNED: u64 = u64::MAX;

fn code<T: PartialEq>(all: &[T], one: &T) -> u32 {
    all.iter().take_while(|other| *other != one).count() as u32 + 1
}

/// Buckets without a row, and the numbers beyond a vector's width, are written as zeros.
pub(super) fn write(model: &TextModel, output: &mut dyn Write) -> io::Result<()> {
    let (it, words) = (&model.parameters, model.counts.len());
    let Grams { word_ngrams, min_char, max_char, buckets } = it.grams;
    let small = |numbers: &[u32]| Vec::from_iter(numbers.iter().flat_map(|it| it.to_le_bytes()));
    let head = [
        small(&[MAGIC, VERSION, it.vector_dim as u32, it.window_size, it.epochs, it.min_count]),
        small(&[
            it.negative_samples,
            word_ngrams as u32,
            code(&LOSSES, &it.loss),
            code(&MODES, &it.mode),
        ]),
        small(&[buckets, min_char as u32, max_char as u32, RATE_UPDATES]),
        it.sampling_threshold.to_le_bytes().into(),
        small(&[words + it.labels.len(), words, it.labels.len()].map(|count| count as u32)),
        [it.tokens, UNPRUNED].map(u64::to_le_bytes).concat(),
    ];
    output.write_all(&head.concat())?;
    let entries = model.dictionary.words.iter().zip(&model.counts);
    let entries = entries.map(|(word, &count)| (word, count as u64, 0));
    for (word, count, kind) in entries.chain(it.labels.iter().map(|it| (&*it.0, it.1, 1))) {
        output.write_all(&[word.as_bytes(), &[0], &count.to_le_bytes(), &[kind]].concat())?;
    }
    let mut bytes = vec![[0; 4]; it.vector_dim];
    let mut matrix = |count: usize, rows: &mut dyn Iterator<Item = &[f32]>| {
        // The first byte says that it is not quantized.
        output.write_all(&[0])?;
        output
            .write_all([count, it.vector_dim].map(|it| (it as u64).to_le_bytes()).as_flattened())?;
        for row in rows {
            bytes.fill([0; 4]);
            bytes.iter_mut().zip(row).for_each(|(bytes, value)| *bytes = value.to_le_bytes());
            output.write_all(bytes.as_flattened())?;
        }
        Ok(())
    };
    let features = 0..words as u32 + buckets;
    matrix(features.len(), &mut features.map(|feature| model.row(feature).unwrap_or_default()))?;
    matrix(it.outputs(words), &mut model.output.chunks(it.width))
}

/// Converts the file of fastText in a folder, if it has one.
pub(super) fn import(folder: &Path) -> Result<Option<Trained>, LearnError> {
    let unreadable = |error| format!("cannot read `{}`: {error}", folder.display());
    let mut found = Vec::new();
    for entry in folder.read_dir().map_err(unreadable)? {
        let entry = entry.map_err(unreadable)?;
        // A link could point to any file of this host.
        let is_file = entry.file_type().is_ok_and(|kind| kind.is_file());
        if is_file && entry.path().extension().is_some_and(|it| it == "bin" || it == "ftz") {
            found.push(entry);
        }
    }
    let entry = match &found[..] {
        [] => return Ok(None),
        [entry] => entry,
        _ => {
            return Err(
                format!("the model has {} files of fastText, expected one", found.len()).into()
            );
        }
    };
    let model = File::open(entry.path()).and_then(|file| read(&mut BufReader::new(file)));
    let model = model.map_err(|error| {
        let name = data::excerpt(&entry.file_name().to_string_lossy());
        match error.kind() {
            io::ErrorKind::UnexpectedEof => format!("`{name}` ends too early: copy it again"),
            _ => format!("`{name}`: {error}"),
        }
    })?;
    Ok(Some(model.stored()))
}

fn bytes<const N: usize>(file: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    file.read_exact(&mut bytes).map(|()| bytes)
}

fn numbers<const N: usize>(file: &mut impl Read) -> io::Result<[u32; N]> {
    let mut bytes = [[0; 4]; N];
    file.read_exact(bytes.as_flattened_mut()).map(|()| bytes.map(u32::from_le_bytes))
}

/// Memory grows with the real content, not with the sizes in the file.
pub(super) fn read(file: &mut impl BufRead) -> io::Result<TextModel> {
    let [magic, version] = numbers(file)?;
    if magic != MAGIC || !(11..=VERSION).contains(&version) {
        return Err(io::Error::other("is no model of fastText 0.1 or later"));
    }
    let [vector_dim, window_size, epochs, min_count, negative_samples] = numbers(file)?;
    let [word_ngrams, loss, mode, buckets, min_char, max_char, _] = numbers(file)?;
    let (Some(&loss), Some(&mode)) =
        (LOSSES.get(loss.wrapping_sub(1) as usize), MODES.get(mode.wrapping_sub(1) as usize))
    else {
        return Err(io::Error::other(format!("has the unknown loss {loss} or mode {mode}")));
    };
    let sampling_threshold = f64::from_le_bytes(bytes(file)?);
    let [_, word_count, label_count] = numbers(file)?;
    let [tokens, pruned] = [bytes(file)?, bytes(file)?].map(u64::from_le_bytes);
    let quantized = || io::Error::other("is quantized: use the model from before `quantize`");
    if pruned != UNPRUNED {
        return Err(quantized());
    }

    let (mut words, mut counts, mut labels) = (Words::default(), Vec::new(), Vec::new());
    for at in 0..u64::from(word_count) + u64::from(label_count) {
        let mut word = Vec::new();
        file.read_until(0, &mut word)?;
        word.pop();
        let (count, [_kind]) = (u64::from_le_bytes(bytes(file)?), bytes(file)?);
        let word = String::from_utf8_lossy(&word);
        if at < word_count.into() {
            words.push(&word.replace(' ', "\u{a0}"));
            counts.push(count as f32);
        } else if mode == Mode::Supervised {
            labels.push((word.into_owned(), count));
        }
    }
    check_vocabulary(&words).map_err(io::Error::other)?;
    // Classifiers of version 11 have no subwords, whatever their settings say.
    let max_char = if version == 11 && mode == Mode::Supervised { 0 } else { max_char };
    let [word_ngrams, min_char, max_char, width] =
        [word_ngrams, min_char, max_char, vector_dim].map(|it| it as usize);
    let grams = Grams { word_ngrams, min_char, max_char, buckets };
    let parameters = Parameters {
        mode,
        loss,
        vector_dim: width,
        width,
        grams,
        labels,
        evaluation: None,
        tokens,
        window_size,
        epochs,
        min_count,
        negative_samples,
        sampling_threshold: if sampling_threshold.is_finite() { sampling_threshold } else { 0.0 },
    };
    parameters.check().map_err(io::Error::other)?;

    let (dictionary, mut row) = (Dictionary { words, grams }, vec![[0; 4]; width]);
    let mut matrix = |count: usize, keeps: &mut dyn FnMut(usize, bool) -> bool| {
        if bytes(file)? != [0] {
            return Err(quantized());
        }
        let (found, mut values) =
            ([bytes(file)?, bytes(file)?].map(u64::from_le_bytes), Vec::new());
        if found != [count as u64, width as u64] {
            return Err(io::Error::other(format!(
                "has a matrix of {found:?}, expected [{count}, {width}]"
            )));
        }
        for at in 0..count {
            file.read_exact(row.as_flattened_mut())?;
            if keeps(at, row.iter().all(|bytes| *bytes == [0; 4])) {
                values.extend(row.iter().map(|&bytes| f32::from_le_bytes(bytes)));
            }
        }
        match values.iter().find(|value| !value.is_finite()) {
            Some(bad) => Err(io::Error::other(format!("holds {bad}: its training has diverged"))),
            None => Ok(values),
        }
    };
    let (mut used, words) = (dictionary.no_buckets(), counts.len());
    let input = matrix(words + buckets as usize, &mut |feature, is_zero| {
        used.add((!is_zero).then_some(feature as u32));
        feature < words || !is_zero
    })?;
    let output = matrix(parameters.outputs(words), &mut |_, _| true)?;
    Ok(TextModel { parameters, dictionary, rows: used.numbered(), counts, input, output })
}
