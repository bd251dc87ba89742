//! What the console draws of a trained model. An algorithm stores its pictures with the model, as data.

use serde::{Deserialize, Serialize};

/// Most points, bars or cells that a picture should have.
pub const POINTS_MAX: usize = 2500;

/// One picture.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Picture {
    /// What it shows, and of which channel.
    pub title: String,
    /// Its content.
    #[serde(flatten)]
    pub figure: Figure,
}

/// The content of a picture.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub enum Figure {
    /// A confusion matrix.
    Confusion {
        /// The classes; at most 50, of which the last may stand for all others.
        labels: Vec<String>,
        /// For each true class, how often each class was predicted.
        counts: Vec<Vec<u64>>,
    },
    /// ROC curves of a classifier.
    Roc {
        /// One for the second of two classes, or one for each class against all others.
        curves: Vec<Curve>,
    },
    /// The errors of a regression.
    Residuals {
        /// The prediction and the true value of some rows.
        points: Vec<[f32; 2]>,
    },
    /// Rows or words, projected to a plane.
    Clusters {
        /// Their places.
        points: Vec<[f32; 2]>,
        /// The cluster or class of each; may be empty.
        #[serde(default)]
        groups: Vec<u32>,
        /// The name of each; may be empty.
        #[serde(default)]
        names: Vec<String>,
        /// The centre of each cluster; may be empty.
        #[serde(default)]
        centres: Vec<[f32; 2]>,
    },
    /// Named amounts, such as the variance of each component.
    Bars {
        /// Names and amounts.
        bars: Vec<(String, f32)>,
    },
    /// The end of a series, and the forecast of its last values.
    Forecast {
        /// The true values; absent where they are missing.
        values: Vec<Option<f32>>,
        /// The index in `values` of the first forecast value. The forecast may reach beyond them.
        start: usize,
        /// Levels such as 0.1, 0.5 and 0.9 in rising order, each with its values.
        quantiles: Vec<(f32, Vec<f32>)>,
    },
    /// Rows in their order, with their anomaly scores.
    Anomalies {
        /// The number of the row, the value of one feature, and the score.
        points: Vec<(u64, f32, f32)>,
        /// The feature's name.
        feature: String,
        /// Scores above it are anomalies.
        threshold: f32,
    },
    /// An image with the objects in it.
    Boxes {
        /// A JPEG file, in Base64.
        jpeg: String,
        /// Its width and height.
        size: [u32; 2],
        /// What was found, and what is true.
        boxes: Vec<Found>,
    },
}

/// The ROC curve of a class.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Curve {
    /// The class.
    pub label: String,
    /// The area under the whole curve, of which `points` may be a part.
    pub area: f32,
    /// The rates of false and of true positives, from 0 to 1.
    pub points: Vec<[f32; 2]>,
}

/// An object in an image.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Found {
    /// Its class.
    pub label: String,
    /// The model's confidence; absent: the box is from the annotations.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub score: Option<f32>,
    /// Left, top, right and bottom, from 0 to 1.
    pub corners: [f32; 4],
}
