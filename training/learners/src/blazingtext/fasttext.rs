//! fastText's binary format, version 12: settings, dictionary, input matrix and output matrix, all little-endian.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::Path;

use super::TrainingMode;
use super::corpus::check_vocabulary_size;
use super::dictionary::{Dictionary, NgramConfig, WordTable};
use super::model::{LossKind, TextModel, TextModelConfig};
use crate::{LearnError, TrainedModel};

const MAGIC: u32 = 793_712_314;
const VERSION: u32 = 12;
/// The file stores modes and losses as 1-based indices into these arrays.
const MODES: [TrainingMode; 3] =
    [TrainingMode::Cbow, TrainingMode::Skipgram, TrainingMode::Supervised];
const LOSSES: [LossKind; 4] = [
    LossKind::HierarchicalSoftmax,
    LossKind::NegativeSampling,
    LossKind::Softmax,
    LossKind::OneVersusAll,
];
/// fastText's default for `lrUpdateRate`, which only affects its training.
const LR_UPDATE_RATE: u32 = 100;
/// The pruned-bucket count that marks an unpruned dictionary.
const UNPRUNED: u64 = u64::MAX;

fn variant_code<T: PartialEq>(variants: &[T], variant: &T) -> u32 {
    variants.iter().take_while(|other| *other != variant).count() as u32 + 1
}

/// Writes `model` in fastText's format. Buckets without a row, and dimensions beyond the stored
/// width, are written as zeros.
pub(super) fn write_model(model: &TextModel, output: &mut dyn Write) -> io::Result<()> {
    let parameters = &model.parameters;
    let word_count = model.word_counts.len();
    let NgramConfig { word_ngrams, min_char, max_char, buckets } = parameters.grams;

    let encode_u32s =
        |numbers: &[u32]| Vec::from_iter(numbers.iter().flat_map(|it| it.to_le_bytes()));
    let header = [
        encode_u32s(&[
            MAGIC,
            VERSION,
            parameters.vector_dim as u32,
            parameters.window_size,
            parameters.epochs,
            parameters.min_count,
        ]),
        encode_u32s(&[
            parameters.negative_samples,
            word_ngrams as u32,
            variant_code(&LOSSES, &parameters.loss),
            variant_code(&MODES, &parameters.mode),
        ]),
        encode_u32s(&[buckets, min_char as u32, max_char as u32, LR_UPDATE_RATE]),
        parameters.sampling_threshold.to_le_bytes().into(),
        encode_u32s(
            &[word_count + parameters.labels.len(), word_count, parameters.labels.len()]
                .map(|count| count as u32),
        ),
        [parameters.tokens, UNPRUNED].map(u64::to_le_bytes).concat(),
    ];
    output.write_all(&header.concat())?;

    // Each dictionary entry ends with a type byte: 0 for a word, 1 for a label.
    let entries = model.dictionary.words.iter().zip(&model.word_counts);
    let entries = entries.map(|(word, &count)| (word, count as u64, 0));
    for (word, count, entry_type) in
        entries.chain(parameters.labels.iter().map(|it| (&*it.0, it.1, 1)))
    {
        output.write_all(&[word.as_bytes(), &[0], &count.to_le_bytes(), &[entry_type]].concat())?;
    }

    let mut row_bytes = vec![[0; 4]; parameters.vector_dim];
    let mut write_matrix = |count: usize, rows: &mut dyn Iterator<Item = &[f32]>| {
        // A leading 0 byte marks the matrix as not quantized.
        output.write_all(&[0])?;
        output.write_all(
            [count, parameters.vector_dim].map(|it| (it as u64).to_le_bytes()).as_flattened(),
        )?;
        for row in rows {
            row_bytes.fill([0; 4]);
            row_bytes.iter_mut().zip(row).for_each(|(bytes, value)| *bytes = value.to_le_bytes());
            output.write_all(row_bytes.as_flattened())?;
        }
        Ok(())
    };

    let features = 0..word_count as u32 + buckets;
    write_matrix(
        features.len(),
        &mut features.map(|feature| model.feature_vector(feature).unwrap_or_default()),
    )?;
    write_matrix(parameters.output_rows(word_count), &mut model.output.chunks(parameters.width))
}

/// Imports the fastText model file in `folder`, if there is one.
pub(super) fn import(folder: &Path) -> Result<Option<TrainedModel>, LearnError> {
    let read_error = |error| format!("cannot read `{}`: {error}", folder.display());
    let mut model_files = Vec::new();
    for entry in folder.read_dir().map_err(read_error)? {
        let entry = entry.map_err(read_error)?;
        // Skip symlinks, which could point to any file on this host.
        let is_file = entry.file_type().is_ok_and(|kind| kind.is_file());
        if is_file && entry.path().extension().is_some_and(|it| it == "bin" || it == "ftz") {
            model_files.push(entry);
        }
    }

    let entry = match &model_files[..] {
        [] => return Ok(None),
        [entry] => entry,
        _ => {
            return Err(format!(
                "the model has {} fastText files, expected one",
                model_files.len()
            )
            .into());
        }
    };

    let model = File::open(entry.path()).and_then(|file| read_model(&mut BufReader::new(file)));
    let model = model.map_err(|error| {
        let name = data::excerpt(&entry.file_name().to_string_lossy());
        match error.kind() {
            io::ErrorKind::UnexpectedEof => format!("`{name}` is truncated: copy it again"),
            _ => format!("`{name}`: {error}"),
        }
    })?;
    Ok(Some(model.into_trained()))
}

fn read_bytes<const N: usize>(file: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    file.read_exact(&mut bytes).map(|()| bytes)
}

fn read_u32s<const N: usize>(file: &mut impl Read) -> io::Result<[u32; N]> {
    let mut bytes = [[0; 4]; N];
    file.read_exact(bytes.as_flattened_mut()).map(|()| bytes.map(u32::from_le_bytes))
}

/// Reads a fastText model. Memory use follows the actual content, not the sizes that the file
/// claims.
pub(super) fn read_model(file: &mut impl BufRead) -> io::Result<TextModel> {
    let [magic, version] = read_u32s(file)?;
    if magic != MAGIC || !(11..=VERSION).contains(&version) {
        return Err(io::Error::other("is no model of fastText 0.1 or later"));
    }

    let [vector_dim, window_size, epochs, min_count, negative_samples] = read_u32s(file)?;
    let [word_ngrams, loss, mode, buckets, min_char, max_char, _] = read_u32s(file)?;
    let (Some(&loss), Some(&mode)) =
        (LOSSES.get(loss.wrapping_sub(1) as usize), MODES.get(mode.wrapping_sub(1) as usize))
    else {
        return Err(io::Error::other(format!("has the unknown loss {loss} or mode {mode}")));
    };

    let sampling_threshold = f64::from_le_bytes(read_bytes(file)?);
    let [_, word_count, label_count] = read_u32s(file)?;
    let [tokens, pruned_count] = [read_bytes(file)?, read_bytes(file)?].map(u64::from_le_bytes);
    let quantized_error = || io::Error::other("is quantized: use the model from before `quantize`");
    if pruned_count != UNPRUNED {
        return Err(quantized_error());
    }

    let mut words = WordTable::default();
    let mut counts = Vec::new();
    let mut labels = Vec::new();
    for index in 0..u64::from(word_count) + u64::from(label_count) {
        let mut word = Vec::new();
        file.read_until(0, &mut word)?;
        word.pop();
        let count = u64::from_le_bytes(read_bytes(file)?);
        let [_kind] = read_bytes(file)?;
        let word = String::from_utf8_lossy(&word);
        if index < word_count.into() {
            // `WordTable` separates words with spaces, so use a no-break space inside a word.
            words.push(&word.replace(' ', "\u{a0}"));
            counts.push(count as f32);
        } else if mode == TrainingMode::Supervised {
            labels.push((word.into_owned(), count));
        }
    }
    check_vocabulary_size(&words).map_err(io::Error::other)?;

    // Version 11 classifiers have no subwords, whatever their settings say.
    let max_char = if version == 11 && mode == TrainingMode::Supervised { 0 } else { max_char };
    let [word_ngrams, min_char, max_char, width] =
        [word_ngrams, min_char, max_char, vector_dim].map(|it| it as usize);
    let grams = NgramConfig { word_ngrams, min_char, max_char, buckets };
    let parameters = TextModelConfig {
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

    let dictionary = Dictionary { words, grams };
    let mut row = vec![[0; 4]; width];
    let mut read_matrix = |count: usize, should_keep_row: &mut dyn FnMut(usize, bool) -> bool| {
        if read_bytes(file)? != [0] {
            return Err(quantized_error());
        }
        let shape = [read_bytes(file)?, read_bytes(file)?].map(u64::from_le_bytes);
        let mut values = Vec::new();
        if shape != [count as u64, width as u64] {
            return Err(io::Error::other(format!(
                "has a matrix of {shape:?}, expected [{count}, {width}]"
            )));
        }

        for index in 0..count {
            file.read_exact(row.as_flattened_mut())?;
            if should_keep_row(index, row.iter().all(|bytes| *bytes == [0; 4])) {
                values.extend(row.iter().map(|&bytes| f32::from_le_bytes(bytes)));
            }
        }

        match values.iter().find(|value| !value.is_finite()) {
            Some(non_finite) => {
                Err(io::Error::other(format!("contains {non_finite}: its training has diverged")))
            }
            None => Ok(values),
        }
    };

    let mut used_features = dictionary.word_feature_set();
    let vocabulary_size = counts.len();
    let input = read_matrix(vocabulary_size + buckets as usize, &mut |feature, is_zero| {
        used_features.add((!is_zero).then_some(feature as u32));
        feature < vocabulary_size || !is_zero
    })?;
    let output = read_matrix(parameters.output_rows(vocabulary_size), &mut |_, _| true)?;
    Ok(TextModel {
        parameters,
        dictionary,
        feature_rows: used_features.assign_rows(),
        word_counts: counts,
        input,
        output,
    })
}
